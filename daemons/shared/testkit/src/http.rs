//! Client of the HTTP API, as a business backend uses it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::Context;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use reqwest::header::{AUTHORIZATION, HeaderName};
use reqwest::{RequestBuilder, Response};
use serde_json::{Value, json};

/// Client for the API of one or several nodes. When a node fails to answer or returns 503, later requests go to the
/// next node.
#[derive(Debug, Clone)]
pub struct Api {
    /// `http://host:port` of each node.
    base_urls: Arc<[String]>,
    /// Counter that selects the current node. Clones share it.
    node_index: Arc<AtomicUsize>,
    http: reqwest::Client,
}

/// Largest answer that is read. Unit: bytes.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

pub(crate) async fn read_body(mut response: Response) -> anyhow::Result<String> {
    let mut bytes = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        bytes.extend_from_slice(&chunk);
        anyhow::ensure!(bytes.len() <= RESPONSE_BYTES_MAX, "answer is over {RESPONSE_BYTES_MAX} bytes");
    }
    Ok(String::from_utf8(bytes)?)
}

pub(crate) fn client_builder() -> reqwest::ClientBuilder {
    // An error means that another test of this process has installed it.
    wk_tls::install_crypto_provider();
    reqwest::Client::builder().timeout(crate::TEST_TIMEOUT)
}

/// A response of `/conversation/sync` without the `version` of its conversations, which is the time of the request.
pub fn without_versions(mut conversations: Value) -> Value {
    for conversation in conversations.as_array_mut().into_iter().flatten() {
        conversation["version"].take();
    }
    conversations
}

impl Api {
    /// Creates a client for `http://host:port`.
    ///
    /// # Errors
    /// The HTTP client cannot be built.
    pub fn new(base_url: impl Into<String>) -> anyhow::Result<Self> {
        Self::with_failover([base_url.into()], crate::TEST_TIMEOUT)
    }

    /// Creates a client for several nodes. `timeout`: timeout of each request.
    ///
    /// # Errors
    /// See [`Api::new`].
    pub fn with_failover(base_urls: impl IntoIterator<Item = String>, timeout: Duration) -> anyhow::Result<Self> {
        Ok(Self::from_parts(base_urls.into_iter().collect(), client_builder().timeout(timeout).build()?))
    }

    fn from_parts(base_urls: Arc<[String]>, http: reqwest::Client) -> Self {
        Self { base_urls, node_index: Arc::default(), http }
    }

    /// Creates a client for `https://host:port` that trusts this authority (PEM).
    ///
    /// # Errors
    /// See [`Api::new`].
    pub fn with_tls(base_url: impl Into<String>, ca_pem: &str) -> anyhow::Result<Self> {
        let ca_cert = reqwest::Certificate::from_pem(ca_pem.as_bytes())?;
        let http = client_builder().tls_certs_only([ca_cert]).build()?;
        Ok(Self::from_parts([base_url.into()].into(), http))
    }

    /// Creates a client for a balancer at `http://host:port`. Each request has the API token, and a new connection.
    ///
    /// # Errors
    /// See [`Api::new`].
    pub fn through_balancer(base_url: impl Into<String>, token: &str) -> anyhow::Result<Self> {
        let headers = [(HeaderName::from_static("token"), token.parse()?)].into_iter().collect();
        let builder = client_builder().default_headers(headers).pool_max_idle_per_host(0);
        // The balancer may choose a node that is gone.
        let http = builder.connect_timeout(Duration::from_secs(1)).timeout(Duration::from_secs(15)).build()?;
        Ok(Self::from_parts([base_url.into()].into(), http))
    }

    /// Creates a client for the `clients.addr` port at `http://host:port`. It authenticates with the token of this
    /// user.
    ///
    /// # Errors
    /// See [`Api::new`].
    pub fn for_user(base_url: impl Into<String>, uid: &str, token: &str) -> anyhow::Result<Self> {
        wk_tls::install_crypto_provider();
        let authorization = format!("Basic {}", STANDARD.encode(format!("{uid}:{token}")));
        let headers = [(AUTHORIZATION, authorization.parse()?)].into_iter().collect();
        let http = reqwest::Client::builder().timeout(crate::TEST_TIMEOUT).default_headers(headers).build()?;
        Ok(Self::from_parts([base_url.into()].into(), http))
    }

    /// Returns `http://host:port` of the current node.
    pub fn base_url(&self) -> &str {
        &self.base_urls[self.node_index.load(Ordering::Relaxed) % self.base_urls.len()]
    }

    /// Sends a request. If the node does not answer or does not serve (503), the next request goes to another node.
    async fn send(&self, path: &str, build_request: impl FnOnce(String) -> RequestBuilder) -> anyhow::Result<Response> {
        let node_index = self.node_index.load(Ordering::Relaxed);
        let response =
            build_request(format!("{}{path}", self.base_urls[node_index % self.base_urls.len()])).send().await;
        if response.as_ref().map_or(true, |response| response.status().as_u16() == 503) {
            // Switch to the next node, unless a concurrent request has already done so.
            self.node_index.compare_exchange(node_index, node_index + 1, Ordering::Relaxed, Ordering::Relaxed).ok();
        }
        Ok(response?)
    }

    /// Sends a POST with a JSON body. Returns the status and the JSON answer (`null` if the answer is not JSON).
    ///
    /// # Errors
    /// The request failed without an answer.
    pub async fn post(&self, path: &str, body: &Value) -> anyhow::Result<(u16, Value)> {
        let (status, answer, _) = self.post_and_read_truncation(path, body).await?;
        Ok((status, answer))
    }

    /// Like [`Api::post`]. Also returns whether the answer has the header `X-WK-Truncated`.
    ///
    /// # Errors
    /// The request failed without an answer.
    pub async fn post_and_read_truncation(&self, path: &str, body: &Value) -> anyhow::Result<(u16, Value, bool)> {
        let response =
            self.send(path, |url| self.http.post(url).json(body)).await.with_context(|| format!("POST {path}"))?;
        let status = response.status().as_u16();
        let is_truncated = response.headers().contains_key("x-wk-truncated");
        Ok((status, serde_json::from_str(&read_body(response).await?).unwrap_or(Value::Null), is_truncated))
    }

    /// Like [`Api::post_ok`]. Also returns whether the answer has the header `X-WK-Truncated`.
    ///
    /// # Errors
    /// No answer, or one that is no success.
    pub async fn post_and_check_truncation(&self, path: &str, body: &Value) -> anyhow::Result<(Value, bool)> {
        let response = self.send(path, |url| self.http.post(url).json(body)).await?.error_for_status()?;
        let is_truncated = response.headers().contains_key("x-wk-truncated");
        Ok((serde_json::from_str(&read_body(response).await?)?, is_truncated))
    }

    /// Sends a GET. Returns the status and the text.
    ///
    /// # Errors
    /// The request failed without an answer.
    pub async fn get(&self, path: &str) -> anyhow::Result<(u16, String)> {
        let response = self.send(path, |url| self.http.get(url)).await.with_context(|| format!("GET {path}"))?;
        let status = response.status().as_u16();
        Ok((status, read_body(response).await?))
    }

    /// Returns the header `X-WK-Content-Epoch` of the answer to a read.
    ///
    /// # Errors
    /// No answer, or one without this header.
    pub async fn content_epoch(&self) -> anyhow::Result<u64> {
        let response = self.send("/channel/messagesync", |url| self.http.post(url).json(&json!({}))).await?;
        Ok(response.headers().get("x-wk-content-epoch").context("no content epoch")?.to_str()?.parse()?)
    }

    /// Sends a POST that must be answered with 200.
    ///
    /// # Errors
    /// No answer, or another status. The error has the answer.
    pub async fn post_ok(&self, path: &str, body: &Value) -> anyhow::Result<Value> {
        let (status, response) = self.post(path, body).await?;
        anyhow::ensure!(status == 200, "POST {path} {body} answered {status}: {response}");
        Ok(response)
    }

    /// Sets a user's token, with device level slave.
    ///
    /// # Errors
    /// See [`Api::post_ok`].
    pub async fn set_token(&self, uid: &str, token: &str, device_flag: u8) -> anyhow::Result<()> {
        let body = json!({"uid": uid, "token": token, "device_flag": device_flag, "device_level": 0});
        self.post_ok("/user/token", &body).await.map(drop)
    }

    /// Creates a group with these members.
    ///
    /// # Errors
    /// See [`Api::post_ok`].
    pub async fn create_group(&self, id: &str, members: &[&str]) -> anyhow::Result<()> {
        let body = json!({"channel_id": id, "channel_type": 2, "subscribers": members});
        self.post_ok("/channel", &body).await.map(drop)
    }

    /// Returns all messages of a channel as `login_uid` sees it, ascending.
    ///
    /// # Errors
    /// See [`Api::post_ok`].
    pub async fn history(&self, login_uid: &str, channel_id: &str, channel_type: u8) -> anyhow::Result<Vec<Value>> {
        self.history_from(login_uid, (channel_id, channel_type), 1).await
    }

    /// Like [`Api::post_ok`], for a response that is compared with a later one: see [`without_versions`].
    ///
    /// # Errors
    /// See [`Api::post_ok`].
    pub async fn post_for_comparison(&self, path: &str, body: &Value) -> anyhow::Result<Value> {
        let response = self.post_ok(path, body).await?;
        Ok(if path == "/conversation/sync" { without_versions(response) } else { response })
    }

    /// Like [`Api::history`], from the sequence `first_seq` on.
    ///
    /// # Errors
    /// See [`Api::post_ok`].
    pub async fn history_from(
        &self,
        login_uid: &str,
        (channel_id, channel_type): (&str, u8),
        first_seq: u64,
    ) -> anyhow::Result<Vec<Value>> {
        let mut messages: Vec<Value> = Vec::new();
        loop {
            let start = messages.last().map_or(first_seq, |m| m["message_seq"].as_u64().unwrap_or(0) + 1);
            let body = json!({
                "login_uid": login_uid, "channel_id": channel_id, "channel_type": channel_type,
                "start_message_seq": start, "end_message_seq": 0, "limit": 1000, "pull_mode": 1,
            });
            let response = self.post_ok("/channel/messagesync", &body).await?;
            let page = response["messages"].as_array().cloned().unwrap_or_default();
            let is_full_page = page.len() == 1000;
            messages.extend(page);
            if !is_full_page {
                return Ok(messages);
            }
        }
    }
}
