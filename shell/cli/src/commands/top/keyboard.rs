//! Lets `q` end the command.

use std::io::{self, Read};

use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcgetpgrp, tcsetattr};

/// Restores the terminal when it is dropped.
struct Saved(Termios);

impl Drop for Saved {
    fn drop(&mut self) {
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.0);
    }
}

/// Returns when `q` is pressed, and never without a terminal or in the background.
pub(super) async fn quit() {
    let is_in_front = tcgetpgrp(io::stdin()) == Ok(rustix::process::getpgrp());
    if let Some(saved) = tcgetattr(io::stdin())
        .ok()
        .filter(|_| is_in_front)
        .map(Saved)
    {
        let mut unbuffered = saved.0.clone();
        unbuffered
            .local_modes
            .remove(LocalModes::ICANON | LocalModes::ECHO);
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &unbuffered);
        let (sender, pressed) = tokio::sync::oneshot::channel();
        std::thread::spawn(move || {
            sender.send(
                io::stdin()
                    .lock()
                    .bytes()
                    .map_while(Result::ok)
                    .any(|it| it == b'q'),
            )
        });
        if pressed.await == Ok(true) {
            return;
        }
    }
    std::future::pending().await
}
