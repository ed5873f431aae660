//! Finds the few fields that the server looks for in the headers of a call.

use http::{HeaderMap, HeaderValue};

/// The values of a name in lower case. A call has so few headers that comparing all costs less than hashing one name.
#[inline]
pub(super) fn get_all<'a>(
    headers: &'a HeaderMap,
    name: &'static str,
) -> impl Iterator<Item = &'a HeaderValue> {
    headers
        .iter()
        .filter(move |(it, _)| it.as_str() == name)
        .map(|(_, value)| value)
}

/// The first of them.
#[inline]
pub(super) fn get<'a>(headers: &'a HeaderMap, name: &'static str) -> Option<&'a HeaderValue> {
    get_all(headers, name).next()
}
