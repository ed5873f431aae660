//! Parses the patches of mutants, and applies them all to one source tree behind a runtime switch.
//!
//! ```text
//! --- core/src/mvcc/write.rs
//! @@ fn commit
//! -self.store.view.revision += 1
//! +()
//! ```
//!
//! A patch replaces one expression, which may span several lines and must occur exactly once in the named function. The
//! replacement `()` deletes a statement. Patches have no line numbers or context, so they survive changes to the
//! surrounding code. An optional last line `missed: …` explains why the simulator does not find the mutant.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;

use crate::command::at_root;

const FOLDER: &str = "sim/mutants";

/// One mutant.
#[derive(Debug)]
pub(super) struct Patch {
    /// The name of the patch file, without its extension.
    pub(super) name: String,
    file: String,
    function: String,
    old: String,
    new: String,
    /// Why the simulator is known to miss it.
    pub(super) missed: Option<String>,
}

/// Reads all patches, sorted by name. The index of a patch is its number in the switch.
pub(super) fn read_all() -> Result<Vec<Patch>, String> {
    let entries = fs::read_dir(at_root(FOLDER)).map_err(|error| format!("{FOLDER}: {error}"))?;
    let mut patches = Vec::new();
    for entry in entries.flatten() {
        let file = entry.file_name().to_string_lossy().into_owned();
        if let Some(name) = file.strip_suffix(".patch") {
            let text =
                fs::read_to_string(entry.path()).map_err(|error| format!("{file}: {error}"))?;
            patches.push(Patch::parse(name, &text).ok_or(format!("{FOLDER}/{file} is no patch"))?);
        }
    }
    patches.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(patches)
}

/// Applies all patches, and returns the contents of the changed files by path.
pub(super) fn apply_all(patches: &[Patch]) -> Result<BTreeMap<String, String>, String> {
    let read =
        |file: &str| fs::read_to_string(at_root(file)).map_err(|error| format!("{file}: {error}"));
    let mut files = BTreeMap::new();
    for patch in patches {
        if !files.contains_key(&patch.file) {
            files.insert(
                patch.file.clone(),
                "#![allow(warnings)] ".to_owned()
                    + &apply(patches, &patch.file, read(&patch.file)?)?,
            );
        }
    }
    let root = "core/src/lib.rs";
    let switch = SWITCH.replace("COUNT", &patches.len().to_string());
    files.insert(root.into(), read(root)? + &switch);
    Ok(files)
}

fn apply(patches: &[Patch], file: &str, mut source: String) -> Result<String, String> {
    let mut places = Vec::new();
    for (number, patch) in patches.iter().enumerate().filter(|(_, it)| it.file == file) {
        places.push((patch.place_in(&source)?, number));
    }
    places.sort_by_key(|(place, _)| place.start);
    let mut next = source.len();
    for (place, number) in places.into_iter().rev() {
        let Patch { name, old, new, .. } = &patches[number];
        if place.end > next {
            return Err(format!("{name} overlaps another patch"));
        }
        next = place.start;
        let both = match new.as_str() {
            "()" => format!("if !metastore_core::mutant::is({number}) {{ {old}; }}"),
            _ => format!("(if metastore_core::mutant::is({number}) {{ {new} }} else {{ {old} }})"),
        };
        source.replace_range(place, &both);
    }
    Ok(source)
}

impl Patch {
    fn parse(name: &str, text: &str) -> Option<Self> {
        let mut lines = text.lines().peekable();
        let mut next = |prefix: &str| {
            let found = std::iter::from_fn(|| lines.next_if(|line| line.starts_with(prefix)));
            let found: Vec<&str> = found.map(|line| &line[prefix.len()..]).collect();
            Some(found.join("\n")).filter(|it| !it.is_empty())
        };
        Some(Self {
            name: name.into(),
            file: next("--- ")?,
            function: next("@@ fn ")?,
            old: next("-")?,
            new: next("+")?,
            missed: next("missed: "),
        })
    }

    fn place_in(&self, source: &str) -> Result<Range<usize>, String> {
        let is_in_function = |at: &usize| {
            let after_fn = source[..*at].rsplit("fn ").next().unwrap_or_default();
            after_fn.split(['(', '<']).next() == Some(&self.function)
        };
        let starts = source.match_indices(&self.old).map(|(at, _)| at);
        match starts.filter(is_in_function).collect::<Vec<_>>()[..] {
            [at] => Ok(at..at + self.old.len()),
            ref all => Err(format!(
                "{FOLDER}/{}.patch: `{}` is {} times in {} of {}; make the patch follow the code",
                self.name,
                self.old,
                all.len(),
                self.function,
                self.file
            )),
        }
    }
}

/// Code that is added to the copy of the core. The variable `MUTANT` holds the number of the active mutant. If it is
/// unset, a run prints which mutants it reaches.
const SWITCH: &str = r#"
extern crate self as metastore_core;

#[allow(missing_docs)]
pub mod mutant {
    use std::sync::LazyLock;
    use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

    static ACTIVE: LazyLock<Option<usize>> = LazyLock::new(|| std::env::var("MUTANT").ok()?.parse().ok());
    static REACHED: [AtomicBool; COUNT] = [const { AtomicBool::new(false) }; COUNT];

    pub fn is(number: usize) -> bool {
        if ACTIVE.is_none() && !REACHED[number].load(Relaxed) {
            REACHED[number].store(true, Relaxed);
            println!("reached {number}");
        }
        *ACTIVE == Some(number)
    }
}
"#;

#[cfg(test)]
mod tests {
    use super::*;

    fn applied(patches: &[&str]) -> Result<String, String> {
        let parse = |text: &&str| {
            Patch::parse("name", &format!("--- a.rs\n@@ fn {text}")).expect("a patch")
        };
        let patches: Vec<Patch> = patches.iter().map(parse).collect();
        apply(
            &patches,
            "a.rs",
            "fn one() { a < b; } fn two() { x(); a < b }".into(),
        )
    }

    #[test]
    fn patches_go_into_their_function_behind_the_switch() {
        let both = "fn one() { a < b; } fn two() { if !metastore_core::mutant::is(1) { x(); }; \
                    (if metastore_core::mutant::is(0) { a > b } else { a < b }) }";
        assert_eq!(
            applied(&["two\n-a < b\n+a > b", "two\n-x()\n+()"]),
            Ok(both.into())
        );
    }

    #[test]
    fn a_patch_without_a_place_of_its_own_is_refused() {
        assert!(applied(&["one\n-x()\n+()"]).is_err());
        assert!(applied(&["two\n- \n+()"]).is_err());
        assert!(applied(&["one\n-a < b\n+true", "one\n-< b\n+> b"]).is_err());
    }

    #[test]
    fn all_mutants_apply_to_the_tree() {
        let patches = read_all().expect("all are patches");
        assert!(patches.len() >= 60, "{}", patches.len());
        assert_eq!(apply_all(&patches).err(), None);
    }
}
