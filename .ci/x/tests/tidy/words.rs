//! Words that have a standard term in raft, etcd, gRPC or Rust. Only that term is used, so that a reader needs no glossary.

use crate::Finding;
use crate::tree::Tree;

/// The word, and the term to use.
const OLD_WORDS: &[(&str, &str)] = &[
    ("rider", "client"),
    ("asker", "client"),
    ("chronicle", "revision history"),
    ("ears", "watch client"),
    ("dice", "rng"),
    ("parcel", "frame"),
    ("basket", "outbound batch"),
    ("convict", "mark corrupt"),
    ("acquit", "clear corrupt"),
    ("acquitted", "cleared"),
    ("tenure", "lock ownership"),
    ("rover", "failover client"),
    ("ingredients", "parameters"),
    ("knobs", "parameters"),
    ("imitation", "fake server"),
    ("spoilt", "corrupted"),
    ("planted", "injected"),
    ("plant", "failpoint"),
    ("contenders", "lock clients"),
    ("resumers", "watch-resume clients"),
    ("breathing", "yielding"),
    ("coalesced", "buffered"),
    ("seldom", "rate limit"),
    ("spelt", "encoded"),
    ("vigil", "require leader"),
    ("audience", "watch streams"),
    ("doomed", "deleted"),
    ("trimmer", "log compaction"),
    ("ills", "active faults"),
    ("healing", "recovery"),
    ("barriers", "read indexes"),
    ("unswept", "not compacted"),
    ("untold", "without response"),
    ("unheard", "without response"),
    ("founders", "initial members"),
    ("movers", "transfer clients"),
    ("holders", "lease clients"),
    ("changers", "membership clients"),
    ("assembly", "incoming snapshot"),
    ("roster", "membership"),
    ("patience", "timeout"),
    ("sift", "reject"),
    ("replica", "state machine data"),
    ("swept", "compacted"),
    ("sweep", "background compaction"),
    ("boundary", "compact revision"),
    ("barrier", "read index"),
    ("refusal", "error"),
    ("judge", "checker"),
    ("stranger", "non-member"),
    ("ledger", "event log"),
    ("mailbox", "queue"),
];

/// Names and comments of Rust that contain an old word, alone or as a part of a name.
pub(crate) fn findings(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (path, text) in tree.rust() {
        if path.ends_with("tidy/words.rs") {
            continue;
        }
        for (index, line) in text.lines().enumerate() {
            for word in parts(line) {
                if let Some((_, term)) = OLD_WORDS.iter().find(|(old, _)| *old == word) {
                    let message = format!("{word:?} is called {term:?} here");
                    findings.push(Finding::at(path, index + 1, message));
                }
            }
        }
    }
    findings
}

/// The words of a line in lower case; names are taken apart at underscores and capitals.
fn parts(line: &str) -> Vec<String> {
    let mut parts = vec![String::new()];
    let mut after_lower = false;
    for letter in line.chars() {
        if !letter.is_ascii_alphabetic() || letter.is_ascii_uppercase() && after_lower {
            parts.push(String::new());
        }
        if letter.is_ascii_alphabetic() {
            let part = parts.last_mut().expect("there is one from the start");
            part.push(letter.to_ascii_lowercase());
        }
        after_lower = letter.is_ascii_lowercase();
    }
    parts.retain(|part| !part.is_empty());
    parts
}

#[cfg(test)]
mod tests {
    use super::findings;
    use crate::tree::Tree;

    #[test]
    fn an_old_word_is_found_alone_and_inside_of_names() {
        let count = |text| findings(&Tree::of(&[("a.rs", text)])).len();
        for text in [
            "// a rider",
            "struct Rider;",
            "let first_rider = 1;",
            "OldRider::new()",
        ] {
            assert_eq!(count(text), 1, "{text}");
        }
        for text in ["// the overrider", "let outriders = 1;"] {
            assert_eq!(count(text), 0, "{text}");
        }
    }
}
