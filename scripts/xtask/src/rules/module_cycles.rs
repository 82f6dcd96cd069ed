//! Checks that the top-level modules of a crate do not import each other in a cycle. The compiler checks this only
//! between crates.

use std::collections::{BTreeMap, BTreeSet};

use crate::rules::ensure_no_problems;
use crate::workspace::SourceFile;

const SOURCE_DIRS: [&str; 9] = [
    "supervisor/src/",
    "daemons/api/manager/src/",
    "daemons/cluster/src/",
    "daemons/cluster/control/src/",
    "daemons/cluster/peer/src/",
    "daemons/cluster/state/src/",
    "daemons/cluster/table-host/src/",
    "daemons/gateway/src/",
    "daemons/worker/src/",
];

pub(crate) fn check(sources: &[SourceFile]) -> anyhow::Result<()> {
    ensure_no_problems(SOURCE_DIRS.iter().flat_map(|dir| check_crate(dir, sources)).collect())
}

fn check_crate(dir: &str, sources: &[SourceFile]) -> Vec<String> {
    let mut imports: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
    for source in sources {
        let Some(path) = source.path.strip_prefix(dir).filter(|path| !is_test_file(path)) else { continue };
        let module = first_word(path);
        let imported = imported_names(&source.text, path.split('/').count());
        imports.entry(module).or_default().extend(imported.into_iter().filter(|name| name != module));
    }
    let mut problems = Vec::new();
    for (module, imported) in &imports {
        for name in imported {
            if !imports.contains_key(name.as_str()) {
                problems.push(format!(
                    "{dir}{module}: import {name} from its module, because a re-export can hide a cycle"
                ));
            } else if reaches(&imports, name, module) {
                problems.push(format!("{dir}{module} imports {name}, which depends on it"));
            }
        }
    }
    problems
}

fn is_test_file(path: &str) -> bool {
    path.ends_with("tests.rs") || path.contains("/tests/")
}

/// Names in the root of the crate that a file uses outside of comments and tests. `depth`: 1 for a top-level module.
fn imported_names(text: &str, depth: usize) -> Vec<String> {
    let lines = text.lines().take_while(|line| *line != "mod tests {").filter(|line| !line.trim().starts_with("//"));
    let code = lines.collect::<Vec<_>>().join(" ").replace(&"super::".repeat(depth), "crate::");
    let paths = code.split("crate::").skip(1).flat_map(|rest| match rest.strip_prefix('{') {
        Some(list) => list.split('}').take(1).flat_map(|list| list.split(',')).collect(),
        None => vec![rest],
    });
    paths.map(|path| first_word(path.trim()).to_owned()).filter(|name| !name.is_empty()).collect()
}

fn first_word(text: &str) -> &str {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap_or_default()
}

fn reaches(imports: &BTreeMap<&str, BTreeSet<String>>, from: &str, to: &str) -> bool {
    let mut visited = BTreeSet::new();
    let mut stack = vec![from];
    while let Some(module) = stack.pop() {
        if visited.insert(module) {
            stack.extend(imports.get(module).into_iter().flatten().map(String::as_str));
        }
    }
    visited.contains(to)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Number of problems if `a` imports `b`, `b` imports `c`, and `c` has this file.
    fn problem_count(path: &str, text: &str) -> usize {
        let files = [("a.rs", "use crate::b::B;"), ("b/x.rs", "use crate::{\n b,\n c,\n};"), (path, text)];
        check_crate("", &files.map(|(path, text)| SourceFile { path: path.into(), text: text.into() })).len()
    }

    #[test]
    fn reports_each_import_of_a_cycle() {
        assert_eq!(problem_count("c.rs", "fn f() { crate::a::g() }"), 3);
        assert_eq!(problem_count("c.rs", "use super::b;"), 2);
        assert_eq!(problem_count("c/x.rs", "use super::super::b;"), 2);
        assert_eq!(problem_count("c.rs", "use crate::Reexported;"), 1);
    }

    #[test]
    fn ignores_comments_tests_and_own_submodules() {
        assert_eq!(problem_count("c/x.rs", "/// [`crate::a`]\nuse super::a;\nmod tests {\nuse crate::a;\n}"), 0);
        let files = [("a.rs", "use crate::b::B;"), ("b.rs", ""), ("b/tests/x.rs", "use crate::a;")];
        let sources = files.map(|(path, text)| SourceFile { path: path.into(), text: text.into() });
        assert_eq!(check_crate("", &sources), Vec::<String>::new());
    }
}
