//! Finds English phrases in the manager's catalog of translations that no program produces any more. After a rewording,
//! such a sentence would silently stay in English on Chinese pages.
//!
//! Programs assemble many sentences from clauses. So a phrase counts as present if one file has all of its clauses.

use anyhow::Context;

use crate::rules::ensure_no_problems;
use crate::workspace::SourceFile;

const CATALOG: &str = "daemons/api/manager/src/pages/phrases.rs";
/// Part of the phrases that come from the operating system.
const OS_ERROR: &str = "(os error ";

pub(crate) fn check(sources: &[SourceFile]) -> anyhow::Result<()> {
    let catalog = sources.iter().find(|source| source.path == CATALOG).map(|source| production_code(&source.text));
    let table = catalog.as_deref().and_then(|code| code.split_once("const PHRASES")?.1.split_once("\n];"));
    let (table, _) = table.with_context(|| format!("find PHRASES in {CATALOG}"))?;
    let is_producer = |path: &str| {
        path.contains("/src/") && !path.contains("test") && !path.starts_with("scripts/") && path != CATALOG
    };
    let producers: Vec<String> =
        sources.iter().filter(|source| is_producer(&source.path)).map(|source| production_code(&source.text)).collect();
    let is_produced = |phrase: &str| {
        let clauses = || phrase.split("{}").flat_map(|part| part.split([';', ':', ','])).map(str::trim);
        producers.iter().any(|code| clauses().all(|clause| code.contains(clause)))
    };
    // The catalog has no quotes inside its strings, and no translation is all ASCII.
    let phrases = table.split('"').skip(1).step_by(2).filter(|literal| literal.is_ascii());
    let stale = phrases.filter(|phrase| !phrase.contains(OS_ERROR) && !is_produced(phrase));
    ensure_no_problems(stale.map(|phrase| format!("{CATALOG}: no file has {phrase:?}: reword or delete it")).collect())
}

/// Code without its tests and comment lines. Strings that are continued with a backslash are joined.
fn production_code(text: &str) -> String {
    let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    let joined: String = code.split("\\\n").map(str::trim_start).collect();
    joined.lines().filter(|line| !line.trim_start().starts_with("//")).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_reworded_phrase() {
        let passes = |code: &str| {
            let catalog = "const PHRASES = &[\n(\"{}; next try in {} s\", \"{}；{} 秒后重试\"),\n];";
            let file = |path: &str, text: &str| SourceFile { path: path.to_owned(), text: text.to_owned() };
            check(&[file(CATALOG, catalog), file("supervisor/src/a.rs", code)]).is_ok()
        };
        assert!(passes("format!(\"{cause}; next try \\\n    in {delay} s\")"));
        assert!(!passes("format!(\"{cause}; retry in {delay} s\")"));
        assert!(!passes("// next try in 1 s"));
        assert!(!passes("#[cfg(test)]\nmod tests { \"next try in 1 s\" }"));
    }
}
