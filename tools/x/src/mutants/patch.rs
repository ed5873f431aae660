//! Reads the patches in `sim/mutants`, each of which describes one mutant.
//!
//! ```text
//! A commit does not raise the revision.
//! found by: answers, bank
//! seeds: 100
//! set: members=3,key_clients=1
//! --- core/store/src/mvcc/write.rs
//! @@ fn commit
//! -self.store.view.revision += 1
//! +()
//! ```
//!
//! The text after `-` must occur exactly once in the named function, and is compared without its whitespace. Patches
//! have no line numbers or context, so they survive changes to the surrounding code. A patch may have several hunks. A
//! hunk that begins with `@@ items` adds helpers to the end of the file. All other lines are optional:
//!
//! - `found by:` names checkers that must each find the mutant. Otherwise any failure counts.
//! - `seeds:` is the number of seeds within which it must be found. It takes precedence over `--seeds`.
//! - `set:` overrides parameters of the worlds.
//! - `missed:` explains why the simulator does not find the mutant.
//!
//! A constant function or one that returns an opaque type cannot be patched, because it cannot have a runtime switch.

use std::fs;
use std::ops::Range;

use super::weave::{function_at, read};
use super::{Edit, Mutant};
use crate::command::at_root;

/// The mutants that measure the whole simulator, and those that prove that a particular checker can fail.
const FOLDERS: [&str; 2] = ["sim/mutants", "sim/mutants/checkers"];

/// Reads all patches, sorted by name.
pub(super) fn read_all() -> Result<Vec<Mutant>, String> {
    let mut mutants = Vec::new();
    for folder in FOLDERS {
        let files = fs::read_dir(at_root(folder)).map_err(|error| format!("{folder}: {error}"))?;
        for file in files.flatten() {
            let file = file.file_name().to_string_lossy().into_owned();
            if let Some(name) = file.strip_suffix(".patch") {
                let path = format!("{folder}/{file}");
                let parsed = parse(name, &read(&path)?, &read);
                mutants.push(parsed.map_err(|error| format!("{path}: {error}"))?);
            }
        }
    }
    mutants.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(mutants)
}

pub(super) fn parse(
    name: &str,
    text: &str,
    source: &dyn Fn(&str) -> Result<String, String>,
) -> Result<Mutant, String> {
    let mut mutant = Mutant {
        name: name.into(),
        ..Mutant::default()
    };
    let (mut lines, mut file) = (text.lines().peekable(), "");
    while let Some(line) = lines.next() {
        let mut text_after = |sign| {
            let found = std::iter::from_fn(|| lines.next_if(|it| is_change(it, sign)));
            found.map(|it| &it[1..]).collect::<Vec<_>>().join("\n")
        };
        match line.split_once(' ').unwrap_or_default() {
            ("---", path) => file = path,
            ("@@", "items") => mutant.items.push((file.into(), text_after('+'))),
            ("@@", function) => {
                let (old, new) = (text_after('-'), text_after('+'));
                let function = function.trim_start_matches("fn ");
                let place = place_in(&source(file)?, function, &old)?;
                let file = file.into();
                mutant.edits.push(Edit { file, place, new });
            }
            ("found", checkers) => {
                let checkers = checkers.trim_start_matches("by: ").split(", ");
                mutant.checkers = checkers.map(str::to_owned).collect();
            }
            ("seeds:", seeds) => {
                mutant.seeds = Some(
                    seeds
                        .parse()
                        .map_err(|_| format!("`{line}` needs a number"))?,
                );
            }
            ("set:", parameters) => mutant.set = Some(parameters.into()),
            ("missed:", why) => mutant.missed = Some(why.into()),
            _ if file.is_empty() => {}
            _ => return Err(format!("the line `{line}` belongs to no hunk")),
        }
    }
    match mutant.edits.is_empty() {
        true => Err("the patch changes no function".into()),
        false => Ok(mutant),
    }
}

fn is_change(line: &str, sign: char) -> bool {
    line.starts_with(sign) && !line.starts_with("--- ")
}

fn place_in(source: &str, function: &str, old: &str) -> Result<Range<usize>, String> {
    let visible = |text: &str| -> (Vec<usize>, Vec<u8>) {
        let bytes = text.bytes().enumerate();
        bytes.filter(|(_, it)| !it.is_ascii_whitespace()).unzip()
    };
    let ((offsets, bytes), (_, wanted)) = (visible(source), visible(old));
    let windows = bytes.windows(wanted.len().max(1)).enumerate();
    let places: Vec<Range<usize>> = windows
        .filter(|(_, window)| *window == wanted)
        .map(|(at, _)| offsets[at]..offsets[at + wanted.len() - 1] + 1)
        .filter(|place| function_at(source, place).is_some_and(|it| it.name == function))
        .collect();
    match &places[..] {
        [place] => Ok(place.clone()),
        all => Err(format!(
            "`{old}` occurs {} times in {function}; make the patch follow the code",
            all.len()
        )),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::mutants::NO_RESULT;

    #[test]
    fn a_patch_must_match_exactly_one_place_in_its_function() {
        let source = |_: &str| Ok("fn one() {\n    a < b;\n}\nfn two() {\n    x();\n}\n".into());
        let parsed = |hunk| parse("name", &format!("--- a.rs\n@@ fn {hunk}\n+()"), &source);
        assert!(parsed("one\n-a<b").is_ok());
        for wrong in ["one\n-x()", "one\n- ", "one", "three\n-x()"] {
            assert!(parsed(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn the_proofs_name_real_checkers_and_a_bound() {
        let mut mutants = read_all().expect("all patches apply");
        mutants.retain(|it| !it.checkers.is_empty());
        for it in &mutants {
            assert!(matches!(it.seeds, Some(1..=200)), "{}", it.name);
            assert_eq!(it.missed, None, "{}", it.name);
        }
        let checkers: BTreeSet<&str> = mutants
            .iter()
            .flat_map(|it| &it.checkers)
            .map(String::as_str)
            .collect();
        // An assertion is no checker, and a run without a result proves nothing.
        assert!(!checkers.contains("invariant") && !checkers.contains(NO_RESULT));
        assert!(checkers.len() >= 15, "{checkers:?}");
    }

    #[test]
    fn all_mutants_apply_to_the_tree() {
        let mutants = read_all().expect("all patches apply");
        assert!(mutants.len() >= 200, "{}", mutants.len());
        assert_eq!(crate::mutants::weave::weave(&mutants, &read).err(), None);
    }
}
