//! Formats tables and keys for a terminal. Keys and names come from clients, so control characters are escaped.

use metastore_core::api::key::{KeyRange, prefix_end};
use metastore_proto::metastorepb::Client;

/// Returns the lines of a table, starting with the header. A column whose header ends in a space is right-aligned.
pub(super) fn table<const N: usize>(
    head: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> Vec<String> {
    let all = Vec::from_iter(std::iter::once(head.map(|it| it.trim_end().into())).chain(rows));
    let widths: [_; N] = std::array::from_fn(|column| {
        all.iter()
            .map(|it| it[column].chars().count())
            .max()
            .unwrap_or(0)
    });
    let line = |row: &[String; N]| {
        let cells = row
            .iter()
            .zip(widths)
            .zip(head)
            .map(|((cell, width), head)| match head.ends_with(' ') {
                true => format!("{cell:>width$}"),
                false => format!("{cell:width$}"),
            });
        Vec::from_iter(cells).join("  ").trim_end().into()
    };
    all.iter().map(line).collect()
}

/// Escapes control characters and invalid UTF-8, and leaves other text readable.
pub(super) fn key(bytes: &[u8]) -> String {
    let piece = |it: std::str::Utf8Chunk<'_>| {
        format!("{}{}", name(it.valid()), it.invalid().escape_ascii())
    };
    bytes.utf8_chunks().map(piece).collect()
}

pub(super) fn name(text: &str) -> String {
    let letter = |it: char| match it {
        '\'' | '"' => it.into(),
        _ => it.escape_debug().to_string(),
    };
    text.chars().map(letter).collect()
}

pub(super) fn range(start: &[u8], end: &[u8]) -> String {
    match KeyRange::new(start, end) {
        KeyRange::One(_) => key(start),
        KeyRange::From([] | [0]) => "*".into(),
        _ if prefix_end(start) == end => format!("{}*", key(start)),
        KeyRange::From(_) => format!("{} ..", key(start)),
        KeyRange::Between(..) => format!("{} .. {}", key(start), key(end)),
    }
}

/// Returns the user, the address and the member of a client, with `-` for each that is unknown.
pub(super) fn client(client: Option<&Client>) -> [String; 3] {
    let fields = client.map_or([""; 3], |it| [&it.user, &it.address, &it.member]);
    fields.map(|it| if it.is_empty() { "-".into() } else { name(it) })
}

pub(super) fn seconds(seconds: f64) -> String {
    match seconds * 1000.0 {
        millis @ ..10.0 => format!("{millis:.1} ms"),
        millis @ ..1000.0 => format!("{millis:.0} ms"),
        _ => format!("{seconds:.1} s"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_byte_of_a_key_controls_the_terminal() {
        assert_eq!(key(b"/caf\xc3\xa9/\x07\n\xff"), r"/café/\u{7}\n\xff");
        let ranges = [
            ("a", ""),
            ("a/", "a0"),
            ("a", "c"),
            ("a", "\0"),
            ("\0", "\0"),
        ];
        let texts = ranges.map(|(start, end)| range(start.as_bytes(), end.as_bytes()));
        assert_eq!(texts, ["a", "a/*", "a .. c", "a ..", "*"]);
    }
}
