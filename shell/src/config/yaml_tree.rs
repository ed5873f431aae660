//! Parses YAML as leniently as etcd's parser does, which yaml-rust2's own loader does not.
//!
//! A repeated key replaces the earlier one, `<<` merges mappings, a byte order mark is skipped, and nothing after the first
//! document is parsed. A tab may follow a colon, and the later lines of a list in brackets need no indentation.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, bail, ensure};
use yaml_rust2::Yaml;
use yaml_rust2::parser::{Event, Parser};
use yaml_rust2::scanner::{ScanError, TScalarStyle};
use yaml_rust2::yaml::Hash;

/// No setting is nested deeper than three levels. Other keys are ignored, but have to be parsed.
const DEPTH_MAX: usize = 100;

/// The first document of a file.
pub(super) struct Document {
    pub(super) root: Yaml,
    /// Whether another document follows.
    pub(super) is_followed: bool,
    /// The keys that occur more than once in their mapping.
    pub(super) repeated_keys: Vec<Yaml>,
}

struct Loader<'a> {
    parser: Parser<std::str::Chars<'a>>,
    anchors: BTreeMap<usize, Yaml>,
    repeated_keys: Vec<Yaml>,
}

pub(super) fn parse(text: &str) -> Result<Document> {
    let mut lines: Vec<String> = text.split('\n').map(str::to_owned).collect();
    let mut repaired = BTreeSet::new();
    loop {
        let parsed = parse_strictly(&lines.join("\n"));
        let Some(error) = parsed
            .as_ref()
            .err()
            .and_then(|it| it.downcast_ref::<ScanError>())
        else {
            return parsed;
        };
        // White space has no meaning at these two places, so it can be changed to what YAML 1.2 requires.
        let at = error.marker().line().saturating_sub(1);
        match lines.get_mut(at).filter(|_| repaired.insert(at)) {
            Some(line) if error.info().starts_with("':' must be followed") => {
                *line = line.replacen(":\t", ": ", 1)
            }
            Some(line)
                if [
                    "invalid indentation",
                    "invalid indentation in flow construct",
                ]
                .contains(&error.info()) =>
            {
                line.insert_str(0, &" ".repeat(DEPTH_MAX))
            }
            _ => return parsed,
        }
    }
}

fn parse_strictly(text: &str) -> Result<Document> {
    let mut loader = Loader {
        parser: Parser::new_from_str(text.trim_start_matches('\u{feff}')),
        anchors: BTreeMap::new(),
        repeated_keys: Vec::new(),
    };
    let root = loader.node(0)?.unwrap_or(Yaml::Null);
    let mut rest = std::iter::repeat_with(|| loader.parser.next_token().map(|it| it.0));
    let next = rest.find(|it| !matches!(it, Ok(Event::DocumentEnd)));
    Ok(Document {
        root,
        is_followed: !matches!(next, Some(Ok(Event::StreamEnd))),
        repeated_keys: loader.repeated_keys,
    })
}

impl Loader<'_> {
    /// Returns the next node, or `None` at the end of a sequence, a mapping or the file.
    fn node(&mut self, depth: usize) -> Result<Option<Yaml>> {
        ensure!(depth < DEPTH_MAX, "it is nested too deeply");
        let (node, anchor) = match self.parser.next_token()?.0 {
            Event::StreamStart | Event::DocumentStart | Event::Nothing => return self.node(depth),
            Event::StreamEnd | Event::DocumentEnd | Event::SequenceEnd | Event::MappingEnd => {
                return Ok(None);
            }
            Event::Alias(id) => (
                self.anchors
                    .get(&id)
                    .context("an anchor contains itself")?
                    .clone(),
                0,
            ),
            Event::Scalar(text, TScalarStyle::Plain, anchor, _) => (plain(&text), anchor),
            Event::Scalar(text, _, anchor, _) => (Yaml::String(text), anchor),
            Event::SequenceStart(anchor, _) => {
                let items = std::iter::from_fn(|| self.node(depth + 1).transpose());
                (Yaml::Array(items.collect::<Result<_>>()?), anchor)
            }
            Event::MappingStart(anchor, _) => (Yaml::Hash(self.mapping(depth + 1)?), anchor),
        };
        if anchor > 0 {
            self.anchors.insert(anchor, node.clone());
        }
        Ok(Some(node))
    }

    fn mapping(&mut self, depth: usize) -> Result<Hash> {
        let (mut entries, mut own_keys) = (Hash::new(), Vec::new());
        while let Some(key) = self.node(depth)? {
            let value = self.node(depth)?.unwrap_or(Yaml::Null);
            if key.as_str() == Some("<<") {
                // Of several mappings, the first one wins.
                for merged in value
                    .as_vec()
                    .map_or(std::slice::from_ref(&value), Vec::as_slice)
                    .iter()
                    .rev()
                {
                    let Yaml::Hash(merged) = merged else {
                        bail!("<< needs a mapping or a list of mappings");
                    };
                    entries.extend(merged.clone());
                }
            } else {
                self.repeated_keys
                    .extend(own_keys.contains(&key).then(|| key.clone()));
                own_keys.push(key.clone());
                entries.insert(key, value);
            }
        }
        Ok(entries)
    }
}

/// Resolves an unquoted scalar. In YAML 1.1 a leading zero makes a number octal, as it does on the command line.
fn plain(text: &str) -> Yaml {
    match Yaml::from_str(text) {
        _ if ["Null", "NULL"].contains(&text) => Yaml::Null,
        Yaml::Integer(_) if text.len() > 1 && text.starts_with('0') => {
            Yaml::String(text.to_owned())
        }
        node => node,
    }
}
