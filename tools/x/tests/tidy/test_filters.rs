//! A `cargo test` command of a document has to find a test. With a filter that matches none, it passes all the same.

use crate::tree::Tree;
use crate::{Finding, source};

/// Filters that are part of no function's name and of no path.
pub(crate) fn findings(tree: &Tree) -> Vec<Finding> {
    let mut names: Vec<String> = Vec::new();
    for (path, text) in tree.rust() {
        names.push(path.to_owned());
        let functions = source::functions(&source::code(text));
        names.extend(functions.into_iter().map(|it| it.name));
    }
    let mut findings = Vec::new();
    for (path, text) in tree.markdown() {
        for (index, line) in text.lines().enumerate() {
            let commands = line.split('`').filter(|it| it.starts_with("cargo test -p"));
            for filter in commands.filter_map(|it| it.rsplit(' ').next()) {
                if !filter.starts_with('-') && !names.iter().any(|name| name.contains(filter)) {
                    findings.push(Finding::at(
                        path,
                        index + 1,
                        format!("no test matches {filter}"),
                    ));
                }
            }
        }
    }
    findings
}

#[test]
fn the_filter_of_a_renamed_test_is_found() {
    let count = |code| {
        findings(&Tree::of(&[
            ("a.md", "`cargo test -p a is_kept`"),
            ("a.rs", code),
        ]))
        .len()
    };
    assert_eq!(count("fn a_key_is_kept() {}"), 0);
    assert_eq!(count("fn a_key_stays() {}"), 1);
}
