//! The layers of the core: a module imports from its own layer and from lower ones.

use crate::imports::named_paths;
use crate::tree::Tree;
use crate::{Finding, source};

/// From the lowest to the highest, as `core/src/lib.rs` lists them.
const LAYERS: &[&str] = &[
    "sizes",
    "api",
    "mvcc",
    "auth",
    "storage",
    "state",
    "config",
    "raft",
    "peers",
    "etcd_snapshot",
    "conversion",
    "backup",
    "watch",
    "survey",
    "member",
    "flight_recorder",
];

pub(crate) fn findings(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (file, text) in tree.rust() {
        let Some(path) = file.strip_prefix("core/src/") else {
            continue;
        };
        let name = path.split(['/', '.']).next().unwrap_or(path);
        // Tests may use higher layers.
        if name == "lib" || path.contains("/tests") {
            continue;
        }
        let Some(own) = layer(name) else {
            findings.push(Finding::at(file, 0, format!("{name} belongs to no layer")));
            continue;
        };
        let code = source::code(text);
        let code = code
            .split("#[cfg(test)]\nmod tests")
            .next()
            .unwrap_or(&code);
        for named in named_paths(code) {
            let module = named.path.strip_prefix("crate::").unwrap_or_default();
            let module = module.split("::").next().unwrap_or(module);
            if layer(module).is_some_and(|it| it > own) {
                let message = format!("{name} imports {module}, which is a higher layer");
                findings.push(Finding::at(file, named.line, message));
            }
        }
    }
    findings
}

fn layer(module: &str) -> Option<usize> {
    LAYERS.iter().position(|layer| *layer == module)
}

#[cfg(test)]
mod tests {
    use super::findings;
    use crate::tree::Tree;

    fn count(file: &str, text: &str) -> usize {
        findings(&Tree::of(&[(file, text)])).len()
    }

    #[test]
    fn an_import_from_a_higher_layer_is_found() {
        for text in [
            "use crate::member::Member;",
            "use crate::{api::key::Key, watch::Hub};",
            "fn a() { crate::raft::start(); }",
        ] {
            assert_eq!(count("core/store/src/mvcc/store.rs", text), 1, "{text}");
            assert_eq!(
                count("core/src/member/requests/lessor.rs", text),
                0,
                "{text}"
            );
            assert_eq!(
                count("core/store/src/mvcc/store/tests.rs", text),
                0,
                "{text}"
            );
        }
    }

    #[test]
    fn a_file_outside_of_the_layers_is_found() {
        assert_eq!(count("core/src/other.rs", ""), 1);
        assert_eq!(count("core/store/src/watch.rs", ""), 0);
    }
}
