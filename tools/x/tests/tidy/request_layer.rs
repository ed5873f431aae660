//! The request layer of the shell: its folders import only lower ones, and its modules form no import cycle.

use std::collections::{BTreeMap, BTreeSet};

use crate::imports::named_paths;
use crate::tree::Tree;
use crate::{Finding, source};

/// From the lowest to the highest. Every other folder of the shell lies below all of them.
const LAYERS: &[&str] = &[
    "rpc",
    "admission",
    "services",
    "admin",
    "dispatch",
    "http",
    "tooling",
    "server",
];

/// The folders whose modules are checked for cycles among themselves.
const ACYCLIC: &[&str] = &["rpc", "admission", "services", "admin"];

/// The modules that each module imports. A module is named by its path, such as `["services", "kv"]`.
type Imports<'a> = BTreeMap<Vec<&'a str>, BTreeSet<Vec<&'a str>>>;

pub(crate) fn findings(tree: &Tree) -> Vec<Finding> {
    let (imports, mut findings) = (imports(tree), Vec::new());
    let layer = |module: &[&str]| LAYERS.iter().position(|it| *it == module[0]);
    for (module, imported) in &imports {
        let mut report = |message| {
            findings.push(Finding::at(
                &format!("shell/src/{}.rs", module.join("/")),
                0,
                message,
            ))
        };
        for higher in imported.iter().filter(|it| layer(it) > layer(module)) {
            report(format!(
                "imports {}, which is a higher layer",
                higher.join("::")
            ));
        }
        if ACYCLIC.contains(&module[0]) && imports_itself(&imports, module) {
            report("is part of an import cycle".to_owned());
        }
    }
    findings
}

fn imports(tree: &Tree) -> Imports<'_> {
    let files = tree.rust().filter_map(|(file, text)| {
        let path = file.strip_prefix("shell/src/")?.strip_suffix(".rs")?;
        let is_test = path.contains("/tests") || path.ends_with("/interleavings");
        (!is_test && path != "lib" && path != "main")
            .then(|| (Vec::from_iter(path.split('/')), text))
    });
    let files: BTreeMap<Vec<&str>, &str> = files.collect();
    let imported_by = |module: &Vec<&str>, text: &str| {
        let code = source::code(text);
        let named = named_paths(
            code.split("#[cfg(test)]\nmod tests")
                .next()
                .unwrap_or(&code),
        );
        let found = named.iter().filter_map(|named| {
            let path = absolute(module, &named.path)?;
            // The longest module that the path begins with defines the item.
            files.keys().rfind(|it| path.starts_with(it)).cloned()
        });
        found.filter(|it| it != module).collect()
    };
    files
        .iter()
        .map(|(module, text)| (module.clone(), imported_by(module, text)))
        .collect()
}

/// Resolves a path that begins with `crate`, `self` or `super`.
fn absolute<'a>(module: &[&'a str], path: &'a str) -> Option<Vec<&'a str>> {
    let mut parts = path.split("::").peekable();
    let mut resolved = match parts.next()? {
        "crate" => Vec::new(),
        "self" => module.to_vec(),
        "super" => module.split_last()?.1.to_vec(),
        _ => return None,
    };
    while parts.next_if_eq(&"super").is_some() {
        resolved.pop();
    }
    resolved.extend(parts);
    Some(resolved)
}

fn imports_itself(imports: &Imports<'_>, module: &[&str]) -> bool {
    let direct = imports.iter().find(|(it, _)| *it == module);
    let mut open = Vec::from_iter(direct.into_iter().flat_map(|(_, imported)| imported));
    let mut seen = BTreeSet::new();
    while let Some(next) = open.pop() {
        if seen.insert(next) {
            open.extend(&imports[next]);
        }
    }
    seen.iter().any(|it| *it == module)
}

#[cfg(test)]
mod tests {
    use super::findings;
    use crate::tree::Tree;

    fn count(files: &[(&str, &str)]) -> usize {
        findings(&Tree::of(files)).len()
    }

    #[test]
    fn an_import_from_a_higher_layer_is_found() {
        let kv = ("shell/src/services/kv.rs", "");
        let import = "use crate::services::kv::KvService;";
        assert_eq!(count(&[kv, ("shell/src/rpc/status.rs", import)]), 1);
        assert_eq!(count(&[kv, ("shell/src/member.rs", import)]), 1);
        assert_eq!(count(&[kv, ("shell/src/admin.rs", import)]), 0);
    }

    #[test]
    fn a_cycle_through_a_parent_is_found() {
        let parent = ("shell/src/admin.rs", "use self::a::A;");
        let first = ("shell/src/admin/a.rs", "use super::b;");
        assert_eq!(count(&[parent, first, ("shell/src/admin/b.rs", "")]), 0);
        let second = ("shell/src/admin/b.rs", "use super::{Item, c};");
        assert_eq!(count(&[parent, first, second]), 3);
    }
}
