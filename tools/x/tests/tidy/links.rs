//! Checks that every relative link in a Markdown file leads to a file, and to a heading if it has an anchor.

use crate::Finding;
use crate::tree::Tree;

/// The links and images whose target does not exist.
pub(crate) fn findings(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (document, text) in tree.markdown() {
        for (line, prose) in prose_lines(text) {
            for link in links(prose) {
                if let Err(reason) = check(tree, document, &link) {
                    findings.push(Finding::at(document, line, format!("{link}: {reason}")));
                }
            }
        }
    }
    findings
}

fn check(tree: &Tree, document: &str, link: &str) -> Result<(), &'static str> {
    if link.contains("://") {
        return Ok(());
    }
    let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = resolve(document, path).ok_or("it leads out of the repository")?;
    let Some(text) = tree.text(&target) else {
        let folder = format!("{target}/");
        let is_folder = anchor.is_empty() && tree.paths().any(|it| it.starts_with(&folder));
        return is_folder.then_some(()).ok_or("there is no such file");
    };
    let is_found = anchor.is_empty() || anchors(text).any(|it| it == anchor);
    is_found.then_some(()).ok_or("there is no such heading")
}

/// The path from the root that `path` means in `document`. An empty path means the document itself.
fn resolve(document: &str, path: &str) -> Option<String> {
    let mut parts: Vec<&str> = document.split('/').collect();
    if !path.is_empty() {
        parts.pop();
    }
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()?),
            _ => parts.push(part),
        }
    }
    Some(parts.join("/"))
}

/// The anchors of a document's headings, by GitHub's rule: lower case, without punctuation, and with hyphens for spaces.
fn anchors(text: &str) -> impl Iterator<Item = String> {
    let headings = prose_lines(text).filter(|(_, line)| line.starts_with('#'));
    headings.map(|(_, line)| {
        let title = line.trim_start_matches('#').trim().to_lowercase();
        let is_dropped = |it: char| !it.is_alphanumeric() && !" -_".contains(it);
        title.replace(is_dropped, "").replace(' ', "-")
    })
}

/// The lines outside of fenced blocks, with their numbers.
fn prose_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut is_fenced = false;
    (1..).zip(text.lines()).filter(move |(_, line)| {
        let is_fence = line.trim_start().starts_with("```");
        is_fenced ^= is_fence;
        !is_fence && !is_fenced
    })
}

/// The targets of a line's links and images, outside of inline code.
fn links(line: &str) -> Vec<String> {
    let prose: String = line.split('`').step_by(2).collect();
    let mut targets = Vec::new();
    for (start, end) in [("](", ')'), ("src=\"", '"')] {
        let rests = prose.split(start).skip(1);
        targets.extend(rests.filter_map(|it| Some(it.split_once(end)?.0.to_owned())));
    }
    targets
}

#[cfg(test)]
mod tests {
    use super::findings;
    use crate::tree::Tree;

    fn count(text: &str) -> usize {
        let other = "# Title\n## 1. Run `a-b`, now\n```sh\n# comment\n```\n";
        let files = [
            ("docs/a/page.md", text),
            ("docs/other.md", other),
            ("top.png", ""),
        ];
        findings(&Tree::of(&files)).len()
    }

    #[test]
    fn a_link_to_a_missing_file_or_heading_is_found() {
        for text in [
            "[it](other.md)",
            "[it](docs/other.md)",
            "[`it`](../other.md#gone)",
            "[it](../other.md#comment)",
            "[it](#title)",
            "[it](../../../top.png)",
            "[![it](top.png)](../other.md)",
            "<img src=\"top.png\">",
        ] {
            assert_eq!(count(text), 1, "{text}");
        }
    }

    #[test]
    fn a_link_that_resolves_from_its_document_is_not_found() {
        for text in [
            "[it](../other.md) and [its folder](../a/)",
            "[it](./../other.md#1-run-a-b-now)",
            "# Here\n[it](#here)",
            "<img src=\"../../top.png\">",
            "[it](https://example.org/gone.md#gone)",
            "`a[0](gone)`\n```\n[it](gone.md)\n```",
        ] {
            assert_eq!(count(text), 0, "{text}");
        }
    }
}
