//! Reads data that the business backend owns (`docs/protocol/webhooks.md` §6): the system accounts, and the settings and members of
//! channels ([`pull`]).

mod info;
pub mod pull;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use reqwest::{Client, StatusCode};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::time::sleep;
use wk_business::accounts;
use wk_business::dto::SystemUids;
use wk_business::node::{Node, NodeError};
use wk_telemetry::IntGauge;

use crate::limits::{DATASOURCE_BYTES_MAX, DATASOURCE_EVERY, DATASOURCE_RETRY};
use crate::webhook::sender::{SenderError, client};
use crate::webhook::signature::Signer;

/// Reason why an answer was not used.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error("http")]
    Http(#[source] reqwest::Error),
    #[error("backend answered {0}")]
    Status(StatusCode),
    #[error("answer is larger than {DATASOURCE_BYTES_MAX} bytes")]
    Large,
    #[error("answer is not what was asked for")]
    Json(#[from] serde_json::Error),
    #[error("answer to getChannelInfo is invalid")]
    Info(#[from] info::InfoError),
    #[error("{0}")]
    Change(wk_business::error::ApiError),
    #[error("the stored data of the channel cannot be read or written")]
    Rows(#[from] NodeError),
    #[error("no answer in time")]
    Late,
}

impl From<reqwest::Error> for Failure {
    /// Removes the URL from the error, because the URL may contain a secret.
    fn from(err: reqwest::Error) -> Self {
        Self::Http(err.without_url())
    }
}

/// Client of the backend.
#[derive(Debug, Clone)]
struct Source {
    client: Client,
    url: String,
}

impl Source {
    fn new(url: &str) -> Result<Self, SenderError> {
        Ok(Self { client: client(&[url], &Signer::default())?, url: url.to_owned() })
    }

    /// Sends a request in the datasource protocol of the original server, and reads the answer.
    async fn ask<T: DeserializeOwned>(&self, cmd: &str, data: Value) -> Result<T, Failure> {
        let mut answer = self.client.post(&self.url).json(&json!({"cmd": cmd, "data": data})).send().await?;
        if answer.status() != StatusCode::OK {
            return Err(Failure::Status(answer.status()));
        }
        let mut body = Vec::new();
        while let Some(chunk) = answer.chunk().await? {
            body.extend_from_slice(&chunk);
            if body.len() > DATASOURCE_BYTES_MAX {
                return Err(Failure::Large);
            }
        }
        Ok(serde_json::from_slice(body.strip_prefix(b"\xef\xbb\xbf").unwrap_or(&body))?)
    }

    /// Reads a list of users. Empty names are dropped, and null counts as an empty list, because Go encodes an empty list as null.
    async fn uids(&self, cmd: &str, data: Value) -> Result<BTreeSet<String>, Failure> {
        let uids: Option<Vec<String>> = self.ask(cmd, data).await?;
        Ok(named(uids.unwrap_or_default()))
    }

    /// Reads the system accounts. Null is an error here. A backend that does not know this request also answers null, and such an answer
    /// must not remove accounts that operators have added.
    async fn accounts(&self) -> Result<BTreeSet<String>, Failure> {
        self.ask("getSystemUIDs", json!({})).await.map(named)
    }
}

fn named(uids: Vec<String>) -> BTreeSet<String> {
    uids.into_iter().filter(|uid| !uid.trim().is_empty()).collect()
}

/// Keeps the stored system accounts equal to those of the backend.
pub struct Datasource {
    source: Source,
    node: Arc<dyn Node>,
    /// 1 if the last request failed, otherwise 0.
    away: IntGauge,
}

impl std::fmt::Debug for Datasource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Datasource").field("source", &self.source).finish_non_exhaustive()
    }
}

impl Datasource {
    /// Creates a client for this URL.
    ///
    /// # Errors
    /// [`SenderError::Client`].
    pub fn new(url: &str, node: Arc<dyn Node>, away: IntGauge) -> Result<Self, SenderError> {
        Ok(Self { source: Source::new(url)?, node, away })
    }

    /// Updates the stored list from the backend, forever. A failure changes nothing.
    pub async fn follow(self) {
        loop {
            let refreshed = self.refresh().await;
            self.away.set(refreshed.is_err().into());
            let pause: Duration = match refreshed {
                Ok(changed) => {
                    tracing::debug!(changed, "system accounts were updated from the datasource");
                    DATASOURCE_EVERY
                }
                Err(err) => {
                    let cause = std::error::Error::source(&err).map(ToString::to_string);
                    tracing::warn!(%err, cause, "system accounts were not read from the datasource");
                    DATASOURCE_RETRY
                }
            };
            sleep(pause).await;
        }
    }

    /// Returns how many accounts were added or removed.
    async fn refresh(&self) -> Result<usize, Failure> {
        let named = self.source.accounts().await?;
        let stored: BTreeSet<String> = accounts::list(&*self.node).await.map_err(Failure::Change)?.into_iter().collect();
        let only = |a: &BTreeSet<String>, b: &BTreeSet<String>| SystemUids { uids: a.difference(b).cloned().collect() };
        // An empty list removes no accounts: a backend that manages none also answers with an empty list.
        let (new, gone) = (only(&named, &stored), only(if named.is_empty() { &named } else { &stored }, &named));
        let changed = new.uids.len() + gone.uids.len();
        if !new.uids.is_empty() {
            accounts::add(&*self.node, new).await.map_err(Failure::Change)?;
        }
        if !gone.uids.is_empty() {
            accounts::remove(&*self.node, gone).await.map_err(Failure::Change)?;
        }
        Ok(changed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn null_is_no_list_of_accounts() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let routes = axum::Router::new()
            .route("/null", axum::routing::post(async || "null"))
            .route("/list", axum::routing::post(async || r#"["a"," "]"#));
        tokio::spawn(axum::serve(listener, routes).into_future());
        let source = |path: &str| Source::new(&format!("http://{addr}/{path}")).unwrap();
        assert!(matches!(source("null").accounts().await, Err(Failure::Json(_))));
        assert!(source("null").uids("getSubscribers", json!({})).await.unwrap().is_empty());
        assert_eq!(source("list").accounts().await.unwrap(), ["a".to_owned()].into());
    }

    #[tokio::test]
    async fn an_empty_list_removes_no_account() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let routes = axum::Router::new()
            .route("/empty", axum::routing::post(async || "[]"))
            .route("/two", axum::routing::post(async || r#"["a","b"]"#))
            .route("/one", axum::routing::post(async || r#"["b"]"#));
        tokio::spawn(axum::serve(listener, routes).into_future());
        let node: Arc<dyn Node> = Arc::new(crate::world::World::default());
        let away = wk_telemetry::Metrics::new().gauge("wk_test_away", "For a test.");
        for (path, accounts) in [("two", &["a", "b"][..]), ("empty", &["a", "b"]), ("one", &["b"]), ("empty", &["b"])] {
            let datasource = Datasource::new(&format!("http://{addr}/{path}"), Arc::clone(&node), away.clone()).unwrap();
            datasource.refresh().await.unwrap();
            assert_eq!(accounts::list(&*node).await.unwrap(), accounts, "after {path}");
        }
    }

    #[tokio::test]
    async fn the_log_has_no_key_of_a_backend_that_is_away() {
        let place = wk_testkit::place::Place::new().unwrap();
        let failure = Source::new(&format!("http://{place}/hook?key=hunter2")).unwrap().accounts().await.unwrap_err();
        let told = format!("{failure} {failure:?} {:?}", std::error::Error::source(&failure).map(ToString::to_string));
        assert!(matches!(failure, Failure::Http(_)) && !told.contains("hunter2"), "{told}");
    }
}
