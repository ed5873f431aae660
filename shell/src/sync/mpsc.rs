//! Channels that use `shuttle` if they are created in a model, and the standard library otherwise.

use std::sync::mpsc::{self as real, RecvError, SendError, TryRecvError};
pub(crate) use std::sync::mpsc::{RecvTimeoutError, TrySendError};
use std::time::Duration;

use shuttle::sync::mpsc as scheduled;

use super::model;

pub(crate) enum Sender<T> {
    Real(real::Sender<T>),
    Scheduled(scheduled::Sender<T>),
}

/// The sender of a bounded channel.
#[derive(Debug)]
pub(crate) enum SyncSender<T> {
    /// Made outside a model.
    Real(real::SyncSender<T>),
    /// Made in a model.
    Scheduled(scheduled::SyncSender<T>),
}

pub(crate) enum Receiver<T> {
    Real(real::Receiver<T>),
    Scheduled(scheduled::Receiver<T>),
}

pub(crate) fn channel<T>() -> (Sender<T>, Receiver<T>) {
    if model::is_running() {
        let (sender, receiver) = scheduled::channel();
        return (Sender::Scheduled(sender), Receiver::Scheduled(receiver));
    }
    let (sender, receiver) = real::channel();
    (Sender::Real(sender), Receiver::Real(receiver))
}

pub(crate) fn sync_channel<T>(bound: usize) -> (SyncSender<T>, Receiver<T>) {
    if model::is_running() {
        let (sender, receiver) = scheduled::sync_channel(bound);
        return (SyncSender::Scheduled(sender), Receiver::Scheduled(receiver));
    }
    let (sender, receiver) = real::sync_channel(bound);
    (SyncSender::Real(sender), Receiver::Real(receiver))
}

/// Calls a method that both kinds have. The scheduler switches threads before it, and this after it.
macro_rules! forward {
    ($end:ident.$method:ident($($argument:ident)?)) => {
        match $end {
            Self::Real(end) => end.$method($($argument)?),
            Self::Scheduled(end) => {
                let result = end.$method($($argument)?);
                model::switch();
                result
            }
        }
    };
}

impl<T> Sender<T> {
    pub(crate) fn send(&self, value: T) -> Result<(), SendError<T>> {
        forward!(self.send(value))
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        match self {
            Self::Real(sender) => Self::Real(sender.clone()),
            Self::Scheduled(sender) => Self::Scheduled(sender.clone()),
        }
    }
}

impl<T> SyncSender<T> {
    pub(crate) fn send(&self, value: T) -> Result<(), SendError<T>> {
        forward!(self.send(value))
    }

    pub(crate) fn try_send(&self, value: T) -> Result<(), TrySendError<T>> {
        forward!(self.try_send(value))
    }
}

impl<T> Clone for SyncSender<T> {
    fn clone(&self) -> Self {
        match self {
            Self::Real(sender) => Self::Real(sender.clone()),
            Self::Scheduled(sender) => Self::Scheduled(sender.clone()),
        }
    }
}

impl<T> Receiver<T> {
    pub(crate) fn recv(&self) -> Result<T, RecvError> {
        forward!(self.recv())
    }

    pub(crate) fn try_recv(&self) -> Result<T, TryRecvError> {
        forward!(self.try_recv())
    }

    /// The scheduler's own never times out.
    pub(crate) fn recv_timeout(&self, timeout: Duration) -> Result<T, RecvTimeoutError> {
        if let Self::Real(receiver) = self {
            return receiver.recv_timeout(timeout);
        }
        match self.try_recv() {
            Ok(value) => Ok(value),
            Err(TryRecvError::Empty) if model::expires(timeout) => Err(RecvTimeoutError::Timeout),
            Err(_) => Ok(self.recv()?),
        }
    }

    pub(crate) fn try_iter(&self) -> impl Iterator<Item = T> {
        std::iter::from_fn(|| self.try_recv().ok())
    }
}

impl<T: 'static> IntoIterator for Receiver<T> {
    type Item = T;
    type IntoIter = Box<dyn Iterator<Item = T>>;

    fn into_iter(self) -> Self::IntoIter {
        Box::new(std::iter::from_fn(move || self.recv().ok()))
    }
}
