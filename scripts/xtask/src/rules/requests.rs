//! Finds code that keeps the URL in errors of HTTP requests. The URL must be removed, because its query often has a secret key, and errors
//! end up in logs.

use crate::rules::verdict;
use crate::workspace::Source;

/// Code that sends a request with `reqwest`.
const SENDS: &str = ".send().await";

fn is_program(path: &str) -> bool {
    path.contains("/src/") && !path.contains("test") && !path.starts_with("scripts/")
}

/// Checks all programs that send requests. Tests are not checked.
pub(crate) fn check(sources: &[Source]) -> anyhow::Result<()> {
    let mut problems = Vec::new();
    for Source { path, text } in sources.iter().filter(|source| is_program(&source.path)) {
        let text = text.split("#[cfg(test)]").next().unwrap_or_default();
        if text.contains("#[from] reqwest::Error") {
            problems.push(format!("{path}: write From<reqwest::Error> yourself, with err.without_url(): the address may hold a key"));
        }
        if text.contains("reqwest") && text.contains(SENDS) && !text.contains("without_url()") {
            problems.push(format!("{path}: take the address out of errors with err.without_url(): it may hold a key"));
        }
    }
    verdict(problems)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_with_its_address_is_found() {
        let is_fine = |text: &str| check(&[Source { path: "daemons/a/src/b.rs".to_owned(), text: text.to_owned() }]).is_ok();
        assert!(!is_fine("use reqwest::Client; client.get(url).send().await?"));
        assert!(!is_fine("Http(#[from] reqwest::Error)"));
        assert!(is_fine("use reqwest::Client; client.get(url).send().await.map_err(|err| err.without_url())?"));
        assert!(is_fine("#[cfg(test)] mod tests { use reqwest; client.send().await }"));
    }
}
