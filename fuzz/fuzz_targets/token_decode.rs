//! Parses arbitrary bytes as the metadata of a call, as a simple token, and as a JWT.

#![no_main]

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use libfuzzer_sys::fuzz_target;
use metastore_core::auth::token::{Claims, JWT_BYTES_MAX, SimpleToken, from_metadata, sign_jwt};

fuzz_target!(|input: (Option<&[u8]>, Option<&[u8]>, &str, u64)| {
    let (first, second, name, number) = input;
    let Some(token) = from_metadata(first, second) else {
        return;
    };
    assert!(first.or(second).is_some_and(|it| it.ends_with(token)));
    if let Some(simple) = SimpleToken::parse(token) {
        assert_eq!(simple.encode().as_bytes(), token);
    }
    assert_eq!(Claims::verify(token, "HS256", |_, _| false), None);

    // The issuer may sign anything.
    for header in [name, r#"{"alg":"HS256"}"#] {
        let signed = format!("{}.{}.", BASE64.encode(header), BASE64.encode(token));
        let accepts =
            |algorithm| Claims::verify(signed.as_bytes(), algorithm, |_, _| true).is_some();
        assert!(!(accepts("HS256") && accepts("RS256")));
    }

    // Here the signature of a message is the message.
    let verify =
        |token: &[u8]| Claims::verify(token, "HS256", |message, signature| message == signature);
    let issued = sign_jwt((name, number), number, "HS256", |it| {
        Ok::<_, ()>(it.to_vec())
    });
    let mut issued = issued.expect("a signature").into_bytes();
    let expected = (issued.len() <= JWT_BYTES_MAX).then(|| (name.to_owned(), number));
    assert_eq!(
        verify(&issued).map(|it| (it.username, it.revision)),
        expected
    );
    let at = number as usize % issued.len();
    issued[at] ^= token.first().map_or(1, |it| *it.max(&1));
    assert_eq!(verify(&issued), None);
});
