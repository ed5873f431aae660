//! A `cargo test` command of a document has to find a test. With a filter that matches none, it passes all the same.

use crate::tree::Tree;
use crate::{Finding, source};

/// Filters that are part of no function's name and of no path, among the tests that their command selects.
pub(crate) fn findings(tree: &Tree) -> Vec<Finding> {
    let mut names: Vec<(&str, String)> = Vec::new();
    for (path, text) in tree.rust() {
        names.push((path, path.to_owned()));
        let functions = source::functions(&source::code(text));
        names.extend(functions.into_iter().map(|it| (path, it.name)));
    }
    let mut findings = Vec::new();
    for (path, text) in tree.markdown() {
        for (index, line) in text.lines().enumerate() {
            for command in line.split('`').filter(|it| it.starts_with("cargo test ")) {
                let arguments = command.split(" -- ").next().unwrap_or(command);
                let words: Vec<&str> = arguments.split(' ').collect();
                let [.., before, filter] = words[..] else {
                    continue;
                };
                let is_filter = !filter.starts_with('-') && !["-p", "--test"].contains(&before);
                let matches =
                    |(file, name): &(&str, String)| selects(&words, file) && name.contains(filter);
                if is_filter && !names.iter().any(matches) {
                    let message = format!("no test matches {filter}");
                    findings.push(Finding::at(path, index + 1, message));
                }
            }
        }
    }
    findings
}

/// Whether a command with these words runs the tests of `file`, as far as the suites of real processes decide that.
fn selects(words: &[&str], file: &str) -> bool {
    let suite = file
        .strip_prefix("shell/tests/")
        .and_then(|it| it.split('/').next());
    match words.windows(2).find(|it| it[0] == "--test") {
        Some(named) => file.contains(&format!("tests/{}", named[1])),
        None => suite.is_none_or(|it| it == "api"),
    }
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

#[test]
fn a_filter_for_another_suite_is_found() {
    let count = |command| {
        let test = ("shell/tests/processes/a.rs", "fn a_key_is_kept() {}");
        findings(&Tree::of(&[("a.md", command), test])).len()
    };
    assert_eq!(
        count("`cargo test --test processes is_kept -- --ignored`"),
        0
    );
    assert_eq!(count("`cargo test --test api is_kept`"), 1);
    assert_eq!(count("`cargo test is_kept`"), 1);
}
