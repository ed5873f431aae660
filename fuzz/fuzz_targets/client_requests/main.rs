//! Sends requests with arbitrary headers and bodies to real members in this process, over their sockets.
//!
//! No thread of a member may panic, and the member must go on serving. On the member with auth, no request may add to
//! the raft log, since none has valid credentials.

#![no_main]

mod member;
mod request;

use libfuzzer_sys::fuzz_target;

use self::member::Member;
use self::request::Request;

thread_local! {
    // Unlike a static, this is dropped when libFuzzer exits, which removes the directories.
    static MEMBERS: [Member; 2] = [Member::open(), Member::guarded()];
}

/// The members run on between inputs, so LeakSanitizer would search their heap after nearly every input.
#[unsafe(no_mangle)]
extern "C" fn __lsan_is_turned_off() -> std::ffi::c_int {
    1
}

fuzz_target!(init: MEMBERS.with(|_| ()), |input: (bool, Request)| {
    let (has_auth, request) = input;
    MEMBERS.with(|[open, guarded]| {
        if has_auth || !request.is_safe_without_auth() {
            let before = guarded.raft_index();
            guarded.send(&request);
            assert_eq!(guarded.raft_index(), before, "a request without credentials had an effect");
        } else {
            open.send(&request);
            open.raft_index();
        }
    });
});
