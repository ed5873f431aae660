//! Threads that use `shuttle` in a model, and the standard library otherwise.

use std::cell::RefCell;
use std::io;
pub(crate) use std::thread::panicking;
use std::time::Duration;

use super::model;
use super::mpsc::{Receiver, SyncSender, sync_channel};

#[derive(Default)]
pub(crate) struct Builder {
    name: String,
}

#[derive(Debug)]
pub(crate) enum JoinHandle<T> {
    Real(std::thread::JoinHandle<T>),
    Scheduled(shuttle::thread::JoinHandle<T>),
}

pub(crate) enum Thread {
    Real(std::thread::Thread),
    Scheduled(SyncSender<()>),
}

shuttle::thread_local! {
    /// Holds the token of `unpark`. The scheduler's own `park` never times out, and returns without a reason so often
    /// that it would hide most lost wake-ups.
    static TOKEN: (SyncSender<()>, Receiver<()>) = sync_channel(1);
}

impl Builder {
    pub(crate) fn new() -> Self {
        Self::default()
    }

    pub(crate) fn name(self, name: String) -> Self {
        Self { name }
    }

    pub(crate) fn spawn<T: Send + 'static>(
        self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<JoinHandle<T>> {
        if model::is_running() {
            let builder = shuttle::thread::Builder::new().name(self.name);
            return builder.spawn(work).map(JoinHandle::Scheduled);
        }
        let builder = std::thread::Builder::new().name(self.name);
        builder.spawn(work).map(JoinHandle::Real)
    }
}

impl<T> JoinHandle<T> {
    pub(crate) fn join(self) -> std::thread::Result<T> {
        match self {
            Self::Real(thread) => thread.join(),
            Self::Scheduled(thread) => thread.join(),
        }
    }

    pub(crate) fn is_finished(&self) -> bool {
        match self {
            Self::Real(thread) => thread.is_finished(),
            Self::Scheduled(_) => unreachable!("a model joins its threads"),
        }
    }
}

impl Thread {
    pub(crate) fn unpark(&self) {
        match self {
            Self::Real(thread) => thread.unpark(),
            // An error means that the thread has a token already, or has ended.
            Self::Scheduled(token) => drop(token.try_send(())),
        }
    }
}

pub(crate) fn spawn<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    let builder = Builder::new().name("test".into());
    builder.spawn(work).expect("a thread")
}

pub(crate) fn current() -> Thread {
    if !model::is_running() {
        return Thread::Real(std::thread::current());
    }
    let token = TOKEN.with(|(token, _)| token.clone());
    Thread::Scheduled(token)
}

pub(crate) fn park() {
    match model::is_running() {
        true => TOKEN.with(|(_, token)| token.recv().expect("the thread has a sender")),
        false => std::thread::park(),
    }
}

pub(crate) fn park_timeout(timeout: Duration) {
    match model::is_running() {
        true => TOKEN.with(|(_, token)| token.recv_timeout(timeout).unwrap_or_default()),
        false => std::thread::park_timeout(timeout),
    }
}

pub(crate) fn sleep(time: Duration) {
    match model::is_running() {
        true => model::switch(),
        false => std::thread::sleep(time),
    }
}

/// A thread-local `RefCell` that also works in a model.
pub(crate) struct LocalKey<T: 'static> {
    pub(crate) real: &'static std::thread::LocalKey<RefCell<T>>,
    pub(crate) scheduled: &'static shuttle::thread::LocalKey<RefCell<T>>,
}

impl<T> LocalKey<T> {
    pub(crate) fn with_borrow_mut<R>(&self, act: impl FnOnce(&mut T) -> R) -> R {
        match model::is_running() {
            true => self.scheduled.with(|value| act(&mut value.borrow_mut())),
            false => self.real.with_borrow_mut(act),
        }
    }

    pub(crate) fn with_borrow<R>(&self, act: impl FnOnce(&T) -> R) -> R {
        self.with_borrow_mut(|value| act(value))
    }

    pub(crate) fn set(&self, new: T) {
        self.with_borrow_mut(|value| *value = new);
    }
}

/// Declares a [`LocalKey`], as `thread_local!` does.
macro_rules! local {
    (static $name:ident: RefCell<$value:ty> = $initial:expr;) => {
        static $name: $crate::sync::thread::LocalKey<$value> = {
    std::thread_local!(static REAL: RefCell<$value> = $initial);
    shuttle::thread_local!(static SCHEDULED: RefCell<$value> = $initial);
            $crate::sync::thread::LocalKey {
                real: &REAL,
                scheduled: &SCHEDULED,
            }
        };
    };
}

pub(crate) use local;
