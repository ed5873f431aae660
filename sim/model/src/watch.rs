//! Defines what watchers must receive. [`hub`] predicts the responses, and [`guarantees`] checks recorded responses.

pub mod guarantees;
pub mod hub;
