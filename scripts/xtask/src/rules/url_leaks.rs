//! Finds code that keeps the URL in errors of HTTP requests. The URL must be removed, because its query often has a
//! secret key, and errors end up in logs.

use crate::rules::ensure_no_problems;
use crate::workspace::SourceFile;

/// Code that sends a request with `reqwest`.
const SEND_CALL: &str = ".send().await";

fn is_production_code(path: &str) -> bool {
    path.contains("/src/") && !path.contains("test") && !path.starts_with("scripts/")
}

/// Checks all programs that send requests. Tests are not checked.
pub(crate) fn check(sources: &[SourceFile]) -> anyhow::Result<()> {
    let mut problems = Vec::new();
    for SourceFile { path, text } in sources.iter().filter(|source_file| is_production_code(&source_file.path)) {
        let text = text.split("#[cfg(test)]").next().unwrap_or_default();
        if text.contains("#[from] reqwest::Error") {
            problems.push(format!(
                "{path}: write From<reqwest::Error> yourself, with err.without_url(): the address may hold a key"
            ));
        }
        if text.contains("reqwest") && text.contains(SEND_CALL) && !text.contains("without_url()") {
            problems.push(format!("{path}: take the address out of errors with err.without_url(): it may hold a key"));
        }
    }
    ensure_no_problems(problems)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_errors_that_keep_the_url() {
        let passes =
            |text: &str| check(&[SourceFile { path: "daemons/a/src/b.rs".to_owned(), text: text.to_owned() }]).is_ok();
        assert!(!passes("use reqwest::Client; client.get(url).send().await?"));
        assert!(!passes("Http(#[from] reqwest::Error)"));
        assert!(passes("use reqwest::Client; client.get(url).send().await.map_err(|err| err.without_url())?"));
        assert!(passes("#[cfg(test)] mod tests { use reqwest; client.send().await }"));
    }
}
