//! Safe bindings to the parts of AWS-LC that aws-lc-rs does not expose: the validation of X.509 certification paths,
//! and RSA with keys of fewer than 2048 bits.
//!
//! This crate has unsafe code, and holds no policy. Which certificates are acceptable is
//! decided in `shell/src/tls/`.

#![deny(clippy::undocumented_unsafe_blocks)]

mod path;
mod rsa;

use std::ffi::c_int;

pub use self::path::{Extension, PathCertificate, PathError, validate_path};
pub use self::rsa::{Hash, Padding, RsaKey};

/// An object of AWS-LC that is freed when this value is dropped. The pointer is never null.
struct Owned<T> {
    pointer: *mut T,
    free: unsafe extern "C" fn(*mut T),
}

impl<T> Owned<T> {
    /// Takes the result of a constructor. Returns `None` if the constructor has failed.
    ///
    /// # Safety
    /// `pointer` must be null, or point to an object that the caller owns and that `free` releases.
    unsafe fn new(pointer: *mut T, free: unsafe extern "C" fn(*mut T)) -> Option<Self> {
        succeeded((!pointer.is_null()).into()).map(|()| Self { pointer, free })
    }
}

impl<T> Drop for Owned<T> {
    fn drop(&mut self) {
        // SAFETY: `new` has taken ownership of the object, and `free` belongs to it.
        unsafe { (self.free)(self.pointer) }
    }
}

/// Converts the result of a function that returns 1 on success. A failure also leaves entries in the error queue of the
/// thread, where they would be attributed to later calls, so the queue is cleared.
fn succeeded(result: c_int) -> Option<()> {
    if result != 1 {
        // SAFETY: The function has no preconditions.
        unsafe { aws_lc_sys::ERR_clear_error() };
    }
    (result == 1).then_some(())
}
