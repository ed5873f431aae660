//! Requests, responses, keys and errors of the client API. This layer does not depend on the store.

pub mod alarm;
pub mod auth;
pub mod command;
pub mod condition;
pub mod error;
pub mod history;
pub mod join;
pub mod key;
pub mod lease;
pub mod lock;
pub mod membership;
pub mod request;
pub mod response;
pub mod standing;
pub mod trouble;
pub mod validate;
