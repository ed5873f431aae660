//! Replaces this process with a new one that has the same command line, while other threads are still running.

use std::convert::Infallible;
use std::ffi::{CString, OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::PathBuf;
use std::{env, io, panic, thread};

use anyhow::{Context, Result};
use nix::sys::signal::{SigSet, Signal};
use nix::unistd::{AccessFlags, access, execve};

/// Restarts with the environment variable `name` set to `value`.
///
/// # Errors
/// If the binary cannot be found or executed. The caller must then exit, because other threads may be parked for good.
pub(crate) fn with_variable(name: &str, value: &str) -> Result<Infallible> {
    let program = find_program()?;
    let arguments = Vec::from_iter(env::args_os().map(c_string));
    let variables: Vec<_> = env::vars_os()
        .filter(|(other, _)| other != name)
        .chain([(name.into(), value.into())])
        .map(|(name, value)| c_string([name, value].join(OsStr::new("="))))
        .collect();
    // Linux refuses new threads during `execve`. A library that panics about that must not abort the process.
    // The old hook cannot be put back afterwards, because a parked thread holds the lock on the hook.
    let (hook, caller) = (panic::take_hook(), thread::current().id());
    panic::set_hook(Box::new(move |info| {
        while thread::current().id() != caller {
            thread::park();
        }
        hook(info);
    }));
    // A reload must not kill the new process before it has its handler.
    SigSet::from(Signal::SIGHUP).thread_block()?;
    // In Rust 1.95, `CommandExt::exec` first restores the default action of SIGPIPE. A thread that then writes to a closed
    // connection kills the process.
    let Err(error) = execve(&c_string(program.clone().into()), &arguments, &variables);
    Err(io::Error::from(error)).with_context(|| program.display().to_string())
}

/// The file of this process. If an upgrade has replaced it, the name of the process is looked up. Linux can even
/// run a file that is deleted.
fn find_program() -> Result<PathBuf> {
    let name = env::args_os().next().unwrap_or_default();
    env::current_exe()
        .ok()
        .filter(|it| it.exists())
        .or_else(|| look_up(&name, env::var_os("PATH")))
        .into_iter()
        .chain(["/proc/self/exe".into()])
        .find(|it| it.exists())
        .with_context(|| format!("PATH has no executable file {name:?}"))
}

/// Resolves the name of a command as a shell would.
fn look_up(name: &OsStr, search_path: Option<OsString>) -> Option<PathBuf> {
    if name.as_bytes().contains(&b'/') {
        return Some(name.into());
    }
    env::split_paths(&search_path.unwrap_or("/bin:/usr/bin".into()))
        .map(|it| it.join(name))
        .find(|it| it.is_file() && access(it, AccessFlags::X_OK).is_ok())
}

fn c_string(text: OsString) -> CString {
    CString::new(text.into_vec()).expect("paths, arguments and variables contain no NUL")
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::process::{self, Command};
    use std::time::Duration;

    use super::*;

    const RESTARTS_LEFT: &str = "METASTORE_TEST_RESTARTS_LEFT";
    /// The exit code after the last restart. The test harness never uses it.
    const FINISHED: i32 = 42;

    /// Runs the calling test in a child process, which restarts many times while another thread repeats `work`.
    fn restart_beside(work: fn()) {
        let Ok(left) = env::var(RESTARTS_LEFT) else {
            let output = Command::new(env::current_exe().unwrap())
                .args(["--exact", thread::current().name().unwrap()])
                .env(RESTARTS_LEFT, "100")
                .output();
            let status = output.unwrap().status;
            return assert_eq!(status.code(), Some(FINISHED), "{status}");
        };
        let Some(left) = left.parse::<u32>().unwrap().checked_sub(1) else {
            process::exit(FINISHED)
        };
        // A panic ends a release build.
        panic::set_hook(Box::new(|_| process::exit(1)));
        thread::spawn(move || {
            loop {
                work();
            }
        });
        thread::sleep(Duration::from_millis(2));
        let Err(error) = with_variable(RESTARTS_LEFT, &left.to_string());
        panic!("{error}");
    }

    #[test]
    fn only_a_bare_name_is_looked_up_in_the_search_path() {
        let find = |name: &str, path: Option<&str>| look_up(name.as_ref(), path.map(Into::into));
        assert_eq!(find("./sh", Some("/bin")), Some("./sh".into()));
        assert_eq!(find("sh", Some("/missing:/bin")), Some("/bin/sh".into()));
        assert_eq!(find("sh", Some("/missing")), None);
        assert_eq!(find("sh", None), Some("/bin/sh".into()));
    }

    #[test]
    fn a_write_to_a_closed_pipe_does_not_prevent_a_restart() {
        restart_beside(|| {
            let (_, mut writer) = io::pipe().unwrap();
            writer.write_all(b"x").unwrap_err();
        });
    }

    #[test]
    fn a_refused_thread_does_not_prevent_a_restart() {
        restart_beside(|| thread::spawn(|| {}).join().unwrap());
    }
}
