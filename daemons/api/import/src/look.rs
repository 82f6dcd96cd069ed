//! First check of an address: is it the HTTP API of an original WuKongIM server, and can it be read? The operator waits for the result, and an error
//! tells them what to do.

use reqwest::Url;
use serde::Deserialize;
use serde_json::Value;
use wk_business::text::without_secrets;
use wk_types::{Exit, NodeId};

use super::address::hint;
use super::answers::{ListPage, Node};
use super::source::{Source, SourceError};

/// Largest `cluster.nodeId`.
const NODE_ID_MAX: u64 = 1023;
/// Tolerated difference between the clocks. The time in an answer is only exact to the second.
const AHEAD_MS_MAX: i64 = 2_000;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Varz {
    version: String,
}

/// Result of the first check.
#[derive(Debug)]
pub(super) struct SourceNodes {
    /// Nodes of the old cluster that are online.
    pub(super) nodes: Vec<u64>,
    /// Texts for the operator.
    pub(super) warnings: Vec<String>,
}

/// Checks a server. The error has the exit code of `wkctl` and a text for the operator.
pub(super) async fn look(source: &Source, url: &Url, me: NodeId) -> Result<SourceNodes, (Exit, String)> {
    let shown = without_secrets(url.as_str());
    let nodes = match source.get::<ListPage<Node>>(&["cluster", "nodes"], &[]).await {
        Ok(nodes) if !nodes.data.is_empty() => nodes.data,
        Ok(_) => return Err((Exit::Usage, format!("{shown} names no nodes: {}", hint(url)))),
        // The old server's web console has this route too, and also answers 401. Only the console serves `/metrics` as plain text without a password,
        // so that route tells them apart.
        Err(SourceError::Token) => match source.get::<Value>(&["metrics"], &[]).await {
            Err(SourceError::Strange(..)) => return Err(manager(url)),
            _ => {
                let text = "the old server wants its `managerToken`, which is missing or wrong: give it with --token or in WK_IMPORT_TOKEN";
                return Err((Exit::Denied, text.to_owned()));
            }
        },
        Err(err @ SourceError::Moved(_)) => return Err((Exit::Usage, err.to_string())),
        Err(SourceError::Silent(text)) => {
            return Err((Exit::Unreachable, format!("{shown} does not answer as an HTTP API ({text}): {}", hint(url))));
        }
        Err(err) => return Err((Exit::Usage, format!("{shown} is not an original WuKongIM 2.2 ({err}): {}", hint(url)))),
    };
    match source.get::<Option<Vec<String>>>(&["user", "systemuids"], &[]).await {
        Ok(_) => {}
        Err(SourceError::Missing(_)) => return Err(manager(url)),
        Err(err) => return Err((Exit::Usage, format!("{shown} is not an original WuKongIM 2.2 ({err}): {}", hint(url)))),
    }
    let version = source.get::<Varz>(&["varz"], &[]).await.unwrap_or_default().version;
    if version.starts_with("0.") || version == env!("CARGO_PKG_VERSION") {
        return Err((Exit::Usage, format!("{shown} runs this server already, release {version}: give the address of the old server")));
    }
    let ids: Vec<u64> = nodes.iter().map(|node| node.id).collect();
    let online: Vec<u64> = nodes.iter().filter(|node| node.online == 1).map(|node| node.id).collect();
    Ok(SourceNodes { warnings: warnings(&ids, me, source.ahead_ms()), nodes: if online.is_empty() { ids } else { online } })
}

fn manager(url: &Url) -> (Exit, String) {
    let (host, shown) = (url.host_str().unwrap_or("old-server"), without_secrets(url.as_str()));
    let text =
        format!("{shown} has the pages for operators; an import reads the HTTP API, usually on port 5001: wkctl import http://{host}:5001");
    (Exit::Usage, text)
}

fn warnings(ids: &[u64], me: NodeId, ahead_ms: i64) -> Vec<String> {
    let mut warnings = Vec::new();
    if ids.contains(&me.0.into()) {
        let free = (1..=NODE_ID_MAX).find(|id| !ids.contains(id)).unwrap_or(NODE_ID_MAX);
        warnings.push(format!(
            "both servers have cluster.nodeId {}: messages of the same millisecond could get the same id; {free} is free, for a node that has no data yet",
            me.0
        ));
    }
    if ahead_ms > AHEAD_MS_MAX {
        warnings.push(format!("the clock of the old server is {} s ahead of this one: set both by NTP", ahead_ms / 1000));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use wk_config::Secret;
    use wk_testkit::original::{NODE, Original};

    use super::super::address::read;
    use super::super::progress::Progress;
    use super::*;

    #[test]
    fn a_number_that_both_have_is_named_with_a_free_one() {
        let text = warnings(&[1, 2, 7], NodeId(7), 90_500);
        assert!(text[0].contains("nodeId 7") && text[0].contains("3 is free") && text[1].contains("90 s"), "{text:?}");
        assert!(warnings(&[1], NodeId(7), -5_000).is_empty());
    }

    #[test]
    fn a_password_in_the_address_is_not_repeated() {
        let (_, text) = manager(&read("http://ann:hunter2@old:5300").unwrap());
        assert!(text.starts_with("http://old:5300/ has the pages") && !text.contains("hunter2"), "{text}");
    }

    async fn looked(old: &Original, token: &str) -> Result<SourceNodes, (Exit, String)> {
        let url = read(&old.address()).unwrap();
        look(&Source::new(url.clone(), Secret::new(token), 1, Progress::default()).unwrap(), &url, NodeId(1)).await
    }

    #[tokio::test]
    async fn an_original_is_known_and_wants_its_token() {
        let old = Original::start("secret").await.unwrap();
        for token in ["", "another"] {
            let (exit, text) = looked(&old, token).await.unwrap_err();
            assert!(exit == Exit::Denied && text.contains("WK_IMPORT_TOKEN"), "{text}");
        }
        let found = looked(&old, "secret").await.unwrap();
        assert_eq!((found.nodes, found.warnings), (vec![NODE], Vec::new()));
    }
}
