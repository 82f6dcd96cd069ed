//! Reads data that the business backend owns (`webhook-protocol.md` §6): the system accounts, and the settings
//! and members of channels ([`pull`]).

mod channel_flags;
pub mod pull;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use reqwest::{Client, StatusCode};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::time::sleep;
use wk_business::dto::SystemUids;
use wk_business::node::{Node, NodeError};
use wk_business::system_accounts;
use wk_telemetry::IntGauge;

use crate::limits::{DATASOURCE_RESPONSE_BYTES_MAX, DATASOURCE_RETRY_DELAY, DATASOURCE_SYNC_INTERVAL};
use crate::webhook::sender::{SenderError, pooled_client};
use crate::webhook::signature::Signer;

/// Reason why a response was not used.
#[derive(Debug, thiserror::Error)]
enum DatasourceError {
    #[error("http")]
    Http(#[source] reqwest::Error),
    #[error("backend answered {0}")]
    Status(StatusCode),
    #[error("answer is larger than {DATASOURCE_RESPONSE_BYTES_MAX} bytes")]
    TooLarge,
    #[error("response does not have the expected format")]
    Json(#[from] serde_json::Error),
    #[error("answer to getChannelInfo is invalid")]
    InvalidFlags(#[from] channel_flags::FlagsError),
    #[error("{0}")]
    Api(wk_business::error::ApiError),
    #[error("the stored data of the channel cannot be read or written")]
    Storage(#[from] NodeError),
    #[error("no answer in time")]
    Timeout,
}

impl From<reqwest::Error> for DatasourceError {
    /// Removes the URL from the error, because the URL may contain a secret.
    fn from(err: reqwest::Error) -> Self {
        Self::Http(err.without_url())
    }
}

/// Client of the backend.
#[derive(Debug, Clone)]
struct DatasourceClient {
    http: Client,
    url: String,
}

impl DatasourceClient {
    fn new(url: &str) -> Result<Self, SenderError> {
        Ok(Self { http: pooled_client(&[url], &Signer::default())?, url: url.to_owned() })
    }

    /// Sends a request in the datasource protocol of the original server, and reads the response.
    async fn call<T: DeserializeOwned>(&self, cmd: &str, data: Value) -> Result<T, DatasourceError> {
        let mut response = self.http.post(&self.url).json(&json!({"cmd": cmd, "data": data})).send().await?;
        if response.status() != StatusCode::OK {
            return Err(DatasourceError::Status(response.status()));
        }
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await? {
            body.extend_from_slice(&chunk);
            if body.len() > DATASOURCE_RESPONSE_BYTES_MAX {
                return Err(DatasourceError::TooLarge);
            }
        }
        Ok(serde_json::from_slice(body.strip_prefix(b"\xef\xbb\xbf").unwrap_or(&body))?)
    }

    /// Reads a list of users. Empty names are dropped, and null counts as an empty list, because Go encodes an empty
    /// list as null.
    async fn fetch_uids(&self, cmd: &str, data: Value) -> Result<BTreeSet<String>, DatasourceError> {
        let uids: Option<Vec<String>> = self.call(cmd, data).await?;
        Ok(non_blank_uids(uids.unwrap_or_default()))
    }

    /// Reads the system accounts. Null is an error here. A backend that does not know this request also answers null,
    /// and such a response must not remove accounts that operators have added.
    async fn fetch_system_uids(&self) -> Result<BTreeSet<String>, DatasourceError> {
        self.call("getSystemUIDs", json!({})).await.map(non_blank_uids)
    }
}

fn non_blank_uids(uids: Vec<String>) -> BTreeSet<String> {
    uids.into_iter().filter(|uid| !uid.trim().is_empty()).collect()
}

/// Keeps the stored system accounts equal to those of the backend.
pub struct SystemAccountSync {
    client: DatasourceClient,
    node: Arc<dyn Node>,
    /// 1 if the last request failed, otherwise 0.
    down_gauge: IntGauge,
}

impl std::fmt::Debug for SystemAccountSync {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SystemAccountSync").field("client", &self.client).finish_non_exhaustive()
    }
}

impl SystemAccountSync {
    /// Creates a client for this URL.
    ///
    /// # Errors
    /// [`SenderError::Client`].
    pub fn new(url: &str, node: Arc<dyn Node>, down_gauge: IntGauge) -> Result<Self, SenderError> {
        Ok(Self { client: DatasourceClient::new(url)?, node, down_gauge })
    }

    /// Updates the stored list from the backend, forever. A failure changes nothing.
    pub async fn run(self) {
        loop {
            let result = self.refresh().await;
            self.down_gauge.set(result.is_err().into());
            let delay: Duration = match result {
                Ok(changed) => {
                    tracing::debug!(changed, "system accounts were updated from the datasource");
                    DATASOURCE_SYNC_INTERVAL
                }
                Err(err) => {
                    let cause = std::error::Error::source(&err).map(ToString::to_string);
                    tracing::warn!(%err, cause, "system accounts were not read from the datasource");
                    DATASOURCE_RETRY_DELAY
                }
            };
            sleep(delay).await;
        }
    }

    /// Returns how many accounts were added or removed.
    async fn refresh(&self) -> Result<usize, DatasourceError> {
        let remote = self.client.fetch_system_uids().await?;
        let stored: BTreeSet<String> =
            system_accounts::list(&*self.node).await.map_err(DatasourceError::Api)?.into_iter().collect();
        // An empty list removes no accounts: a backend that manages none also answers with an empty list.
        let to_add = SystemUids { uids: remote.difference(&stored).cloned().collect() };
        let to_remove = SystemUids {
            uids: if remote.is_empty() { Vec::new() } else { stored.difference(&remote).cloned().collect() },
        };
        let changed = to_add.uids.len() + to_remove.uids.len();
        if !to_add.uids.is_empty() {
            system_accounts::add(&*self.node, to_add).await.map_err(DatasourceError::Api)?;
        }
        if !to_remove.uids.is_empty() {
            system_accounts::remove(&*self.node, to_remove).await.map_err(DatasourceError::Api)?;
        }
        Ok(changed)
    }
}

#[cfg(test)]
mod tests {
    use wk_business::direct_node::DirectNode;
    use wk_testkit::fake_cluster::FakeCluster;

    use super::*;

    #[tokio::test]
    async fn null_response_is_an_error_only_for_system_accounts() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let routes = axum::Router::new()
            .route("/null", axum::routing::post(async || "null"))
            .route("/list", axum::routing::post(async || r#"["a"," "]"#));
        tokio::spawn(axum::serve(listener, routes).into_future());
        let client = |path: &str| DatasourceClient::new(&format!("http://{addr}/{path}")).unwrap();
        assert!(matches!(client("null").fetch_system_uids().await, Err(DatasourceError::Json(_))));
        assert!(client("null").fetch_uids("getSubscribers", json!({})).await.unwrap().is_empty());
        assert_eq!(client("list").fetch_system_uids().await.unwrap(), ["a".to_owned()].into());
    }

    #[tokio::test]
    async fn empty_response_removes_no_system_account() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let routes = axum::Router::new()
            .route("/empty", axum::routing::post(async || "[]"))
            .route("/two", axum::routing::post(async || r#"["a","b"]"#))
            .route("/one", axum::routing::post(async || r#"["b"]"#));
        tokio::spawn(axum::serve(listener, routes).into_future());
        let node: Arc<dyn Node> = Arc::new(DirectNode::new(FakeCluster::default(), FakeCluster::respond));
        let down_gauge = wk_telemetry::Metrics::new().gauge("wk_test_away", "For a test.");
        for (path, expected) in [("two", &["a", "b"][..]), ("empty", &["a", "b"]), ("one", &["b"]), ("empty", &["b"])] {
            let sync = SystemAccountSync::new(&format!("http://{addr}/{path}"), Arc::clone(&node), down_gauge.clone())
                .unwrap();
            sync.refresh().await.unwrap();
            assert_eq!(system_accounts::list(&*node).await.unwrap(), expected, "after {path}");
        }
    }

    #[tokio::test]
    async fn connection_error_omits_the_url_secret() {
        let addr = wk_testkit::reserved_port::ReservedPort::new().unwrap();
        let failure = DatasourceClient::new(&format!("http://{addr}/hook?key=hunter2"))
            .unwrap()
            .fetch_system_uids()
            .await
            .unwrap_err();
        let logged =
            format!("{failure} {failure:?} {:?}", std::error::Error::source(&failure).map(ToString::to_string));
        assert!(matches!(failure, DatasourceError::Http(_)), "{logged}");
        assert!(!logged.contains("hunter2"), "{logged}");
    }
}
