//! First check of an address: is it the HTTP API of an original WuKongIM server, and can it be read? The operator waits
//! for the result, and an error tells them what to do.

use reqwest::Url;
use serde::Deserialize;
use serde_json::Value;
use wk_config::SecretUrl;
use wk_types::{Exit, NodeId};

use super::address::wrong_address_hint;
use super::responses::{ListPage, Node};
use super::source::{Source, SourceError};

/// Largest `cluster.nodeId`.
const NODE_ID_MAX: u64 = 1023;
/// Tolerated difference between the clocks. The time in a response is only exact to the second.
const CLOCK_SKEW_MS_MAX: i64 = 2_000;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Varz {
    version: String,
}

/// Result of the first check.
#[derive(Debug)]
pub(super) struct ProbeResult {
    /// Nodes of the old cluster that are online.
    pub(super) nodes: Vec<u64>,
    /// Texts for the operator.
    pub(super) warnings: Vec<String>,
}

/// Checks a server. The error has the exit code of `wkctl` and a text for the operator.
pub(super) async fn probe(source: &Source, url: &Url, local_node: NodeId) -> Result<ProbeResult, (Exit, String)> {
    let display_url = SecretUrl::from(url.as_str());
    let nodes = match source.get::<ListPage<Node>>(&["cluster", "nodes"], &[]).await {
        Ok(nodes) if !nodes.data.is_empty() => nodes.data,
        Ok(_) => return Err((Exit::Usage, format!("{display_url} names no nodes: {}", wrong_address_hint(url)))),
        // The old server's web console has this route too, and also answers 401. Only the console serves `/metrics` as
        // plain text without a password, so that route tells them apart.
        Err(SourceError::Unauthorized) => match source.get::<Value>(&["metrics"], &[]).await {
            Err(SourceError::UnexpectedFormat(..)) => return Err(manager_port_error(url)),
            _ => {
                let text = "the old server requires its `managerToken`, which is missing or wrong: give it with \
                 --token or in WK_IMPORT_TOKEN";
                return Err((Exit::Denied, text.to_owned()));
            }
        },
        Err(err @ SourceError::Moved(_)) => return Err((Exit::Usage, err.to_string())),
        Err(SourceError::Unresponsive(text)) => {
            return Err((
                Exit::Unreachable,
                format!("{display_url} does not answer as an HTTP API ({text}): {}", wrong_address_hint(url)),
            ));
        }
        Err(err) => {
            return Err((
                Exit::Usage,
                format!("{display_url} is not an original WuKongIM 2.2 ({err}): {}", wrong_address_hint(url)),
            ));
        }
    };
    match source.get::<Option<Vec<String>>>(&["user", "systemuids"], &[]).await {
        Ok(_) => {}
        Err(SourceError::NotFound(_)) => return Err(manager_port_error(url)),
        Err(err) => {
            return Err((
                Exit::Usage,
                format!("{display_url} is not an original WuKongIM 2.2 ({err}): {}", wrong_address_hint(url)),
            ));
        }
    }
    let version = source.get::<Varz>(&["varz"], &[]).await.unwrap_or_default().version;
    if version.starts_with("0.") || version == env!("CARGO_PKG_VERSION") {
        return Err((
            Exit::Usage,
            format!("{display_url} runs this server already, release {version}: give the address of the old server"),
        ));
    }
    let ids: Vec<u64> = nodes.iter().map(|node| node.id).collect();
    let online: Vec<u64> = nodes.iter().filter(|node| node.online == 1).map(|node| node.id).collect();
    Ok(ProbeResult {
        warnings: collect_warnings(&ids, local_node, source.clock_skew_ms()),
        nodes: if online.is_empty() { ids } else { online },
    })
}

fn manager_port_error(url: &Url) -> (Exit, String) {
    let host = url.host_str().unwrap_or("old-server");
    let display_url = SecretUrl::from(url.as_str());
    let text = format!(
        "{display_url} has the pages for operators; an import reads the HTTP API, usually on port 5001: wkctl import \
         http://{host}:5001"
    );
    (Exit::Usage, text)
}

fn collect_warnings(ids: &[u64], local_node: NodeId, clock_skew_ms: i64) -> Vec<String> {
    let mut warnings = Vec::new();
    if ids.contains(&local_node.0.into()) {
        let free_id = (1..=NODE_ID_MAX).find(|id| !ids.contains(id)).unwrap_or(NODE_ID_MAX);
        warnings.push(format!(
            "both servers have cluster.nodeId {}: messages of the same millisecond could get the same id; {free_id} is \
             free, for a node that has no data yet",
            local_node.0
        ));
    }
    if clock_skew_ms > CLOCK_SKEW_MS_MAX {
        warnings.push(format!(
            "the clock of the old server is {} s ahead of this one: set both by NTP",
            clock_skew_ms / 1000
        ));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use wk_config::Secret;
    use wk_testkit::original::{FakeOriginal, NODE_ID};

    use super::super::address::parse;
    use super::super::progress::Progress;
    use super::*;

    #[test]
    fn warns_about_node_id_clash_and_clock_skew() {
        let warnings = collect_warnings(&[1, 2, 7], NodeId(7), 90_500);
        assert!(warnings[0].contains("nodeId 7"), "{warnings:?}");
        assert!(warnings[0].contains("3 is free"), "{warnings:?}");
        assert!(warnings[1].contains("90 s"), "{warnings:?}");
        assert!(collect_warnings(&[1], NodeId(7), -5_000).is_empty());
    }

    #[test]
    fn error_text_omits_the_url_password() {
        let (_, text) = manager_port_error(&parse("http://ann:hunter2@old:5300").unwrap());
        assert!(text.starts_with("http://old:5300 has the pages"), "{text}");
        assert!(!text.contains("hunter2"), "{text}");
    }

    async fn run_probe(original: &FakeOriginal, token: &str) -> Result<ProbeResult, (Exit, String)> {
        let url = parse(&original.url()).unwrap();
        probe(&Source::new(url.clone(), Secret::new(token), 1, Progress::default()).unwrap(), &url, NodeId(1)).await
    }

    #[tokio::test]
    async fn probe_succeeds_only_with_the_right_token() {
        let original = FakeOriginal::start("secret").await.unwrap();
        for token in ["", "another"] {
            let (exit, text) = run_probe(&original, token).await.unwrap_err();
            assert!(exit == Exit::Denied, "{text}");
            assert!(text.contains("WK_IMPORT_TOKEN"), "{text}");
        }
        let found = run_probe(&original, "secret").await.unwrap();
        assert_eq!((found.nodes, found.warnings), (vec![NODE_ID], Vec::new()));
    }
}
