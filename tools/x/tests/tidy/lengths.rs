//! How long functions may be. What is longer is listed with its exact length, so that
//! it cannot grow, and has to be listed anew when it shrinks.

use crate::tree::Tree;
use crate::{Finding, source};

/// Lines a function may have, from its `fn` to its closing brace.
const FUNCTION_LINES_MAX: usize = 70;

/// `listed`: `path::function` and lines. Functions of one name in one file share an entry, that
/// of the longest.
pub(crate) fn functions(tree: &Tree, listed: &[(&str, usize)]) -> Vec<Finding> {
    let mut measured: Vec<Measured> = Vec::new();
    for (path, text) in tree.rust() {
        for function in source::functions(&source::code(text)) {
            measured.push(Measured {
                path: path.to_owned(),
                item: format!("{path}::{}", function.name),
                line: function.line,
                lines: function.lines,
            });
        }
    }
    measured.sort_by(|a, b| (&a.item, b.lines).cmp(&(&b.item, a.lines)));
    measured.dedup_by(|later, first| later.item == first.item);
    check(&measured, listed)
}

struct Measured {
    path: String,
    item: String,
    line: usize,
    lines: usize,
}

fn check(measured: &[Measured], listed: &[(&str, usize)]) -> Vec<Finding> {
    let limit = FUNCTION_LINES_MAX;
    let mut findings = Vec::new();
    for it in measured {
        let allowed = listed.iter().find(|(item, _)| *item == it.item);
        let message = match allowed {
            None if it.lines > limit => format!("{} lines, {limit} are allowed", it.lines),
            Some(_) if it.lines <= limit => {
                format!("{} lines: take it off the list of long ones", it.lines)
            }
            Some((_, lines)) if *lines != it.lines => {
                format!(
                    "{} lines, {lines} are listed; the list only goes down",
                    it.lines
                )
            }
            _ => continue,
        };
        findings.push(Finding::at(
            &it.path,
            it.line,
            format!("{}: {message}", it.item),
        ));
    }
    for (item, _) in listed {
        if !measured.iter().any(|it| it.item == *item) {
            findings.push(Finding::at(item, 0, "listed as long, but not there"));
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::{FUNCTION_LINES_MAX, functions};
    use crate::tree::Tree;

    fn function_of(lines: usize) -> Tree {
        let body = "    b();\n".repeat(lines - 2);
        Tree::of(&[("a.rs", format!("fn a() {{\n{body}}}\n").as_str())])
    }

    #[test]
    fn one_line_too_many_is_found() {
        assert_eq!(functions(&function_of(FUNCTION_LINES_MAX), &[]), []);
        assert_eq!(
            functions(&function_of(FUNCTION_LINES_MAX + 1), &[]).len(),
            1
        );
    }

    #[test]
    fn a_listed_length_is_exact() {
        let count = |lines, listed| functions(&function_of(lines), &[("a.rs::a", listed)]).len();
        assert_eq!(count(90, 90), 0);
        assert_eq!(count(91, 90), 1);
        assert_eq!(count(89, 90), 1);
    }

    #[test]
    fn an_entry_that_allows_nothing_is_found() {
        assert_eq!(functions(&function_of(10), &[("a.rs::a", 10)]).len(), 1);
        assert_eq!(functions(&function_of(10), &[("a.rs::gone", 90)]).len(), 1);
    }
}
