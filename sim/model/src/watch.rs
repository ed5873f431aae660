//! What watchers must receive. [`hub`] predicts the responses. [`guarantees`] checks recorded responses.

pub mod guarantees;
pub mod hub;
