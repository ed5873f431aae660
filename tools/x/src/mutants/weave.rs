//! Puts all mutants into one copy of the source, so that one build is enough.
//!
//! A mutated function begins with a runtime switch, which runs a mutated copy of its body instead of the original. Any
//! number of mutants can therefore change the same code.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;

use super::{Edit, Mutant};
use crate::command::at_root;

/// A function in a source file that rustfmt has formatted.
pub(super) struct Function<'a> {
    pub(super) name: &'a str,
    pub(super) signature: &'a str,
    /// The byte offsets of the text between its braces.
    body: Range<usize>,
}

/// Reads a file of the repository.
pub(super) fn read(path: &str) -> Result<String, String> {
    fs::read_to_string(at_root(path)).map_err(|error| format!("{path}: {error}"))
}

/// The innermost function whose body contains `place`.
pub(super) fn function_at<'a>(source: &'a str, place: &Range<usize>) -> Option<Function<'a>> {
    source[..place.start]
        .rmatch_indices("fn ")
        .find_map(|(at, _)| {
            let line = source[..at].rfind('\n').map_or(0, |it| it + 1);
            let qualifiers = source[line..at].trim_start();
            let indentation = &source[line..at - qualifiers.len()];
            let start = at + source[at..].find("{\n")? + 1;
            let end = start + source[start..].find(&format!("\n{indentation}}}"))? + 1;
            let is_around =
                !qualifiers.starts_with("//") && start <= place.start && place.end <= end;
            is_around.then(|| Function {
                name: source[at + 3..]
                    .split(['(', '<'])
                    .next()
                    .unwrap_or_default(),
                signature: &source[line..start],
                body: start..end,
            })
        })
}

/// Returns the contents of the changed files by path. The index of a mutant is its number in the switch.
pub(super) fn weave(
    mutants: &[Mutant],
    read: &dyn Fn(&str) -> Result<String, String>,
) -> Result<BTreeMap<String, String>, String> {
    let mut files = BTreeMap::new();
    for Edit { file, .. } in mutants.iter().flat_map(|it| &it.edits) {
        if !files.contains_key(file) {
            files.insert(file.clone(), weave_file(mutants, file, read(file)?)?);
        }
    }
    let names: Vec<&str> = mutants.iter().map(|it| &*it.name).collect();
    let switch = SWITCH.replace("ALL", &format!("{names:?}"));
    let roots = [
        ("core/store/src/lib.rs", &*switch),
        ("core/raft/src/lib.rs", RAFT_IMPORT),
        ("core/src/lib.rs", CORE_IMPORT),
    ]
    .map(|(file, items)| (file.to_owned(), items.to_owned()));
    for (file, items) in mutants.iter().flat_map(|it| &it.items).chain(&roots) {
        let source = files.remove(file).map_or_else(|| read(file), Ok)?;
        files.insert(file.clone(), source + items);
    }
    Ok(files)
}

fn weave_file(mutants: &[Mutant], file: &str, mut source: String) -> Result<String, String> {
    let mut copies = BTreeMap::new();
    for (number, mutant) in mutants.iter().enumerate() {
        let mut edits: Vec<&Edit> = mutant.edits.iter().filter(|it| it.file == file).collect();
        edits.sort_by_key(|it| it.place.start);
        for Edit { place, new, .. } in edits.into_iter().rev() {
            let function = function_at(&source, place);
            let body = function
                .ok_or(format!("{} is in no function", mutant.name))?
                .body;
            let copy = copies.entry((body.start, number));
            let copy = copy.or_insert_with(|| source[body.clone()].to_owned());
            copy.replace_range(place.start - body.start..place.end - body.start, new);
        }
    }
    for ((start, number), body) in copies.into_iter().rev() {
        source.insert_str(
            start,
            &format!("\n{BEGIN}{number}) {{ return {{{body}}}; }}"),
        );
    }
    Ok(format!("#![allow(warnings)] {source}"))
}

/// The number of the mutant whose copy of a body is the last to begin at or before this line of a woven file.
pub(super) fn mutant_at(woven: &str, line: usize) -> Option<usize> {
    let switches = woven
        .lines()
        .take(line)
        .filter_map(|it| it.strip_prefix(BEGIN));
    switches.last()?.split(')').next()?.parse().ok()
}

const BEGIN: &str = "if metastore_core::mutant::is(";
/// These give the switch the same path in all crates, and let mutants of the member look into entries.
const RAFT_IMPORT: &str = "extern crate metastore_store as metastore_core;\npub use openraft;\n";
const CORE_IMPORT: &str =
    "extern crate self as metastore_core;\npub use metastore_store::mutant;\n";

/// Code that is added to the copy of the store. The variable `MUTANT` holds the names of the active mutants, one per
/// line. If it is empty, a run prints which mutants it reaches. If it is not set, the copy behaves like the original.
const SWITCH: &str = r#"
extern crate self as metastore_core;

#[allow(missing_docs)]
pub mod mutant {
    use std::sync::LazyLock;
    use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

    const NAMES: &[&str] = &ALL;
    static ACTIVE: LazyLock<Option<Vec<bool>>> = LazyLock::new(|| {
        let Ok(names) = std::env::var("MUTANT") else { return Some(vec![false; NAMES.len()]) };
        (!names.is_empty()).then(|| NAMES.iter().map(|it| names.lines().any(|name| name == *it)).collect())
    });
    static REACHED: [AtomicBool; NAMES.len()] = [const { AtomicBool::new(false) }; NAMES.len()];

    pub fn is(number: usize) -> bool {
        if ACTIVE.is_none() && !REACHED[number].load(Relaxed) {
            REACHED[number].store(true, Relaxed);
            println!("reached {}", NAMES[number]);
        }
        ACTIVE.as_ref().is_some_and(|it| it[number])
    }
}
"#;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mutants::patch::parse;

    #[test]
    fn each_mutant_gets_its_own_copy_of_the_body() {
        let source = |_: &str| Ok("fn one() {\n    x();\n    a < b\n}\n".into());
        let mutants = ["-x()\n+()\n@@ fn one\n-<\n+>", "-a < b\n+true"]
            .map(|hunks| parse("name", &format!("--- a.rs\n@@ fn one\n{hunks}"), &source));
        let mutants = mutants.map(|it| it.expect("a patch"));
        let woven = &weave(&mutants, &source).expect("they apply")["a.rs"];
        let expected = "#![allow(warnings)] fn one() {\n\
            if metastore_core::mutant::is(0) { return {\n    ();\n    a > b\n}; }\n\
            if metastore_core::mutant::is(1) { return {\n    x();\n    true\n}; }\n    \
            x();\n    a < b\n}\n";
        assert_eq!(woven, expected);
        let owners = [1, 2, 5, 6].map(|line| mutant_at(woven, line));
        assert_eq!(owners, [None, Some(0), Some(0), Some(1)]);
    }
}
