//! Draws mutants at random from those that `cargo-mutants` generates. Nobody has seen them before, so no check was
//! written to find them.

use std::hash::{DefaultHasher, Hash, Hasher};

use super::weave::{function_at, read};
use super::{Edit, Mutant, tree};
use crate::command::{Child, Failure};
use crate::tools::CARGO_MUTANTS;

/// The replicated state, the member and the WAL.
const SCOPE: &str = "-f core/store/src/state.rs -f core/store/src/state/** -f core/store/src/mvcc/** -f core/store/src/auth/** \
    -e core/store/src/auth/token.rs -f core/raft/src/state_machine.rs -f core/src/member.rs -f core/src/member/** \
    -f core/store/src/storage/wal.rs -f core/store/src/storage/wal/** -f shell/disk/src/wal_* -f shell/disk/src/wal_file/**";

/// Returns up to `count` mutants that compile, in an order that depends on `seed`.
pub(super) fn draw(seed: u64, count: usize) -> Result<Vec<Mutant>, Failure> {
    let arguments = format!("mutants --list --diff --workspace {SCOPE}");
    let listed = Child::new(CARGO_MUTANTS.path()?.display().to_string(), &arguments).output()?;
    let mut mutants = parse(&listed, &read);
    println!("drawing {count} of {} mutants", mutants.len());
    mutants.sort_by_cached_key(|mutant| {
        let mut hasher = DefaultHasher::new();
        (seed, &mutant.name).hash(&mut hasher);
        hasher.finish()
    });
    // Some do not compile, for example because a type has no default value.
    mutants.truncate(count.saturating_mul(2));
    loop {
        let unviable = tree::unviable(&mutants)?;
        if unviable.is_empty() {
            mutants.truncate(count);
            return Ok(mutants);
        }
        unviable
            .into_iter()
            .rev()
            .for_each(|at| drop(mutants.remove(at)));
    }
}

/// Parses a list in which each name is followed by a unified diff. Constants, constant functions and functions that
/// return an opaque type are skipped, because they cannot have a runtime switch.
fn parse(listed: &str, read: &dyn Fn(&str) -> Result<String, String>) -> Vec<Mutant> {
    let parts: Vec<&str> = listed.split("\n--- ").collect();
    let mutant = |parts: &[&str]| {
        let (file, diff) = parts[1].split_once('\n')?;
        let source = read(file).ok()?;
        let edit = edit(file, &source, diff)?;
        let signature = function_at(&source, &edit.place)?.signature;
        let is_opaque = signature
            .rsplit_once(") -> ")
            .is_some_and(|it| it.1.contains("impl "));
        (!is_opaque && !signature.contains("const fn")).then(|| Mutant {
            name: parts[0].lines().last().unwrap_or_default().into(),
            edits: vec![edit],
            function: Some(format!("{file}: {signature}")),
            ..Mutant::default()
        })
    };
    parts.windows(2).filter_map(mutant).collect()
}

/// The edit that replaces all lines from the first change of a diff to its last.
fn edit(file: &str, source: &str, diff: &str) -> Option<Edit> {
    let (first, hunk) = diff.split_once("\n@@ -")?.1.split_once(',')?;
    let lines: Vec<&str> = hunk.split_inclusive('\n').skip(1).collect();
    let is_change = |line: &&str| line.starts_with(['-', '+']);
    let (from, to) = (
        lines.iter().position(is_change)?,
        lines.iter().rposition(is_change)?,
    );
    let without = |sign| -> String {
        let kept = lines[from..=to]
            .iter()
            .filter(|line| !line.starts_with(sign));
        kept.map(|line| &line[1..]).collect()
    };
    let before = first.parse::<usize>().ok()? - 1 + from;
    let start = source
        .split_inclusive('\n')
        .take(before)
        .map(str::len)
        .sum();
    let old = without('+');
    source[start..].starts_with(&old).then(|| Edit {
        file: file.into(),
        place: start..start + old.len(),
        new: without('-'),
    })
}

#[cfg(test)]
mod tests {
    use super::parse;

    #[test]
    fn a_diff_becomes_an_edit() {
        let source = "// A.\nfn a() {\n    x();\n    y()\n}\n";
        let listed = "a.rs:4:5: first\n--- a.rs\n+++ first\n@@ -2,4 +2,4 @@\n fn a() {\n     x();\n-    y()\n+    z()\n }\n\n\
                      a.rs:1:1: outside\n--- a.rs\n+++ outside\n@@ -1,2 +1,2 @@\n-// A.\n+// B.\n fn a() {";
        let [mutant] = &parse(listed, &|_| Ok(source.into()))[..] else {
            panic!("one mutant is in a function");
        };
        let edit = &mutant.edits[0];
        assert_eq!(mutant.name, "a.rs:4:5: first");
        assert_eq!(
            (&source[edit.place.clone()], &*edit.new),
            ("    y()\n", "    z()\n")
        );
    }
}
