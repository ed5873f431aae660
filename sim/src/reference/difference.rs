//! Names the fields in which two values differ, and prints values briefly.
//!
//! Both work on the output of `Debug`, so they cover every field of any type without code of its own. Values are
//! formatted only after a comparison has failed, or for a story.

use std::fmt::Debug;

/// A field whose value is not the expected one.
pub(crate) struct Difference {
    /// The names of the fields, map keys and list positions that lead to it, separated by dots.
    pub(crate) path: String,
    found: String,
    expected: String,
}

/// Compares two values.
///
/// # Errors
/// Describes the first fields that differ, one per line. Their paths begin with `name`.
pub(crate) fn same<T: Debug + PartialEq + ?Sized>(
    name: &str,
    found: &T,
    expected: &T,
) -> Result<(), String> {
    if found == expected {
        return Ok(());
    }
    Err(lines(differences(name, found, expected)))
}

/// All fields in which two values differ.
pub(crate) fn differences<T: Debug + ?Sized>(
    name: &str,
    found: &T,
    expected: &T,
) -> Vec<Difference> {
    let mut all = Vec::new();
    compare(
        name,
        &format!("{found:?}"),
        &format!("{expected:?}"),
        &mut all,
    );
    all
}

/// A value without the fields that have their default, and with bytes as text.
pub(crate) fn brief(value: &(impl Debug + ?Sized)) -> String {
    let mut text = shorten(&format!("{value:?}"));
    if text.len() > BRIEF_BYTES_MAX {
        text.replace_range(text.floor_char_boundary(BRIEF_BYTES_MAX).., "…");
    }
    text
}

/// The fields that differ between the two sides in the message of a failed `assert_eq!`.
pub(crate) fn in_assertion(message: &str) -> Option<String> {
    let (left, right) = message
        .split_once("\n  left: ")?
        .1
        .split_once("\n right: ")?;
    let mut all = Vec::new();
    compare("left", left, right.trim_end(), &mut all);
    Some(lines(all))
}

fn lines(all: Vec<Difference>) -> String {
    let line =
        |it: Difference| format!("{} is {}, and should be {}", it.path, it.found, it.expected);
    all.into_iter()
        .take(LINES_MAX)
        .map(line)
        .collect::<Vec<_>>()
        .join("\n")
}

fn compare(path: &str, found: &str, expected: &str, all: &mut Vec<Difference>) {
    if found == expected {
        return;
    }
    let before = all.len();
    if let (Some(one), Some(other)) = (Compound::parse(found), Compound::parse(expected))
        && one.name == other.name
        && one.as_text().or(other.as_text()).is_none()
    {
        let mut labels = one.labels();
        labels.extend(
            other
                .labels()
                .into_iter()
                .filter(|it| one.get(it).is_none()),
        );
        for label in labels {
            // `Some(…)` and similar wrappers add nothing to a path.
            let is_wrapper = one.brackets.0 == '(' && one.items.len() == 1;
            let path = if is_wrapper {
                path.to_owned()
            } else {
                format!("{path}.{}", shorten(&label))
            };
            let [found, expected] = [&one, &other].map(|it| it.get(&label).unwrap_or("absent"));
            compare(&path, found, expected, all);
        }
    }
    if all.len() == before {
        let [found, expected] = [found, expected].map(|it| brief(&format_args!("{it}")));
        all.push(Difference {
            path: path.into(),
            found,
            expected,
        });
    }
}

fn shorten(text: &str) -> String {
    let Some(compound) = Compound::parse(text) else {
        return text.to_owned();
    };
    let is_default = |value| ["0", "false", "None", "[]", "\"\""].contains(&value);
    let items = compound.items.iter().filter_map(|item| match item {
        (None, value) => Some(shorten(value)),
        (Some(_), value) if is_default(*value) => None,
        (Some(label), value) => Some(format!("{}: {}", shorten(label), shorten(value))),
    });
    let (items, (open, close)) = (items.collect::<Vec<_>>().join(", "), compound.brackets);
    match (compound.as_text(), compound.name) {
        (Some(text), _) => text,
        (None, "Some") => items,
        // The variant around a struct already says what it is.
        (None, _) if open == '{' => format!("{{{items}}}"),
        (None, name) => format!("{name}{open}{items}{close}"),
    }
}

/// A struct, tuple, list or map as `Debug` prints it.
struct Compound<'a> {
    name: &'a str,
    brackets: (char, char),
    /// The values, with their field names or map keys.
    items: Vec<(Option<&'a str>, &'a str)>,
}

impl<'a> Compound<'a> {
    fn parse(text: &'a str) -> Option<Self> {
        let (at, open) = text.char_indices().find(|(_, it)| "([{\"".contains(*it))?;
        let close = text
            .chars()
            .last()
            .filter(|it| open != '"' && ")]}".contains(*it))?;
        let item = |item: &'a str| match split(item, ':')[..] {
            [label, value] => (Some(label), value),
            _ => (None, item),
        };
        let items = split(&text[at + 1..text.len() - 1], ',').into_iter();
        Some(Self {
            name: text[..at].trim(),
            brackets: (open, close),
            items: items.filter(|it| !it.is_empty()).map(item).collect(),
        })
    }

    fn labels(&self) -> Vec<String> {
        let items = self.items.iter().enumerate();
        items
            .map(|(at, (label, _))| label.map_or(at.to_string(), str::to_owned))
            .collect()
    }

    fn get(&self, label: &str) -> Option<&'a str> {
        let by_position = || {
            self.items
                .get(label.parse::<usize>().ok()?)
                .filter(|it| it.0.is_none())
        };
        let item = self
            .items
            .iter()
            .find(|it| it.0 == Some(label))
            .or_else(by_position);
        item.map(|it| it.1)
    }

    /// A list of bytes as a string. The dots with which clients pad their values are replaced by the length.
    fn as_text(&self) -> Option<String> {
        let bytes = self.items.iter().map(|it| it.1.parse().ok());
        let bytes = bytes
            .collect::<Option<Vec<u8>>>()
            .filter(|it| !it.is_empty() && self.brackets.0 == '[')?;
        let text = bytes.escape_ascii().to_string();
        Some(match text.trim_end_matches('.') {
            short if short.len() < text.len() => format!("\"{short}…\" ({} bytes)", bytes.len()),
            _ => format!("\"{text}\""),
        })
    }
}

/// Splits at the separators that are outside of all brackets and strings.
fn split(text: &str, separator: char) -> Vec<&str> {
    let (mut depth, mut is_quoted, mut is_escaped) = (0, false, false);
    let parts = text.split(|it| {
        match it {
            _ if is_escaped => is_escaped = false,
            '\\' => is_escaped = true,
            '"' => is_quoted = !is_quoted,
            _ if is_quoted => {}
            '(' | '[' | '{' => depth += 1,
            ')' | ']' | '}' => depth -= 1,
            _ => return it == separator && depth == 0,
        }
        false
    });
    parts.map(str::trim).collect()
}

const LINES_MAX: usize = 3;
const BRIEF_BYTES_MAX: usize = 400;

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use metastore_proto::etcdserverpb::PutRequest;

    use super::*;

    fn put(key: &str, lease: i64) -> PutRequest {
        PutRequest {
            key: key.into(),
            lease,
            ..PutRequest::default()
        }
    }

    #[test]
    fn a_difference_is_named_by_its_path() {
        let found = BTreeMap::from([("a, (", vec![Some(put("k", 1))]), ("b", vec![])]);
        let expected = BTreeMap::from([("a, (", vec![Some(put("l", 2)), None]), ("b", vec![])]);
        let lines = [
            r#"puts."a, (".0.key is "k", and should be "l""#,
            r#"puts."a, (".0.lease is 1, and should be 2"#,
            r#"puts."a, (".1 is absent, and should be None"#,
        ];
        assert_eq!(same("puts", &found, &expected), Err(lines.join("\n")));
        assert_eq!(same("puts", &found, &found), Ok(()));
    }

    #[test]
    fn a_brief_value_has_no_defaults_and_no_padding() {
        assert_eq!(
            brief(&Some(put("k....", 7))),
            r#"{key: "k…" (5 bytes), lease: 7}"#
        );
    }
}
