//! Client of the HTTP API, as a business backend uses it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::Context;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use reqwest::header::AUTHORIZATION;
use reqwest::{RequestBuilder, Response};
use serde_json::{Value, json};

/// Client for the API of one or several nodes. When a node fails to answer or returns 503, later requests go to the next node.
#[derive(Debug, Clone)]
pub struct Api {
    /// `http://host:port` of each node.
    bases: Arc<[String]>,
    /// Counter that selects the current node. Clones share it.
    asked: Arc<AtomicUsize>,
    http: reqwest::Client,
}

/// Largest answer that is read. Unit: bytes.
const ANSWER_BYTES_MAX: usize = 64 << 20;

async fn text(mut answer: Response) -> anyhow::Result<String> {
    let mut bytes = Vec::new();
    while let Some(chunk) = answer.chunk().await? {
        bytes.extend_from_slice(&chunk);
        anyhow::ensure!(bytes.len() <= ANSWER_BYTES_MAX, "answer is over {ANSWER_BYTES_MAX} bytes");
    }
    Ok(String::from_utf8(bytes)?)
}

impl Api {
    /// Creates a client for `http://host:port`.
    ///
    /// # Errors
    /// The HTTP client cannot be built.
    pub fn new(base: impl Into<String>) -> anyhow::Result<Self> {
        Self::any([base.into()], crate::PATIENCE)
    }

    /// Creates a client for several nodes. `patience`: timeout of each request.
    ///
    /// # Errors
    /// See [`Api::new`].
    pub fn any(bases: impl IntoIterator<Item = String>, patience: Duration) -> anyhow::Result<Self> {
        // An error means that another test of this process has installed it.
        drop(rustls::crypto::ring::default_provider().install_default());
        Ok(Self::over(bases.into_iter().collect(), reqwest::Client::builder().timeout(patience).build()?))
    }

    fn over(bases: Arc<[String]>, http: reqwest::Client) -> Self {
        Self { bases, asked: Arc::default(), http }
    }

    /// Creates a client for `https://host:port` that trusts this authority (PEM).
    ///
    /// # Errors
    /// See [`Api::new`].
    pub fn sealed(base: impl Into<String>, trusted: &str) -> anyhow::Result<Self> {
        drop(rustls::crypto::ring::default_provider().install_default());
        let trusted = reqwest::Certificate::from_pem(trusted.as_bytes())?;
        let http = reqwest::Client::builder().timeout(crate::PATIENCE).tls_certs_only([trusted]).build()?;
        Ok(Self::over([base.into()].into(), http))
    }

    /// Creates a client for the `clients.addr` port at `http://host:port`. It authenticates with the token of this user.
    ///
    /// # Errors
    /// See [`Api::new`].
    pub fn of_user(base: impl Into<String>, uid: &str, token: &str) -> anyhow::Result<Self> {
        drop(rustls::crypto::ring::default_provider().install_default());
        let shown = format!("Basic {}", STANDARD.encode(format!("{uid}:{token}")));
        let headers = [(AUTHORIZATION, shown.parse()?)].into_iter().collect();
        let http = reqwest::Client::builder().timeout(crate::PATIENCE).default_headers(headers).build()?;
        Ok(Self::over([base.into()].into(), http))
    }

    /// Returns `http://host:port` of the current node.
    pub fn address(&self) -> &str {
        &self.bases[self.asked.load(Ordering::Relaxed) % self.bases.len()]
    }

    /// Sends a request. If the node does not answer or does not serve (503), the next request goes to another node.
    async fn send(&self, path: &str, request: impl FnOnce(String) -> RequestBuilder) -> anyhow::Result<Response> {
        let asked = self.asked.load(Ordering::Relaxed);
        let answer = request(format!("{}{path}", self.bases[asked % self.bases.len()])).send().await;
        if answer.as_ref().map_or(true, |answer| answer.status().as_u16() == 503) {
            // Switch to the next node, unless a concurrent request has already done so.
            self.asked.compare_exchange(asked, asked + 1, Ordering::Relaxed, Ordering::Relaxed).ok();
        }
        Ok(answer?)
    }

    /// Sends a POST with a JSON body. Returns the status and the JSON answer (`null` if the answer is not JSON).
    ///
    /// # Errors
    /// The request failed without an answer.
    pub async fn post(&self, path: &str, body: &Value) -> anyhow::Result<(u16, Value)> {
        let answer = self.send(path, |url| self.http.post(url).json(body)).await.with_context(|| format!("POST {path}"))?;
        let status = answer.status().as_u16();
        Ok((status, serde_json::from_str(&text(answer).await?).unwrap_or(Value::Null)))
    }

    /// Sends a GET. Returns the status and the text.
    ///
    /// # Errors
    /// The request failed without an answer.
    pub async fn get(&self, path: &str) -> anyhow::Result<(u16, String)> {
        let answer = self.send(path, |url| self.http.get(url)).await.with_context(|| format!("GET {path}"))?;
        let status = answer.status().as_u16();
        Ok((status, text(answer).await?))
    }

    /// Sends a POST that must be answered with 200.
    ///
    /// # Errors
    /// No answer, or another status. The error has the answer.
    pub async fn must(&self, path: &str, body: &Value) -> anyhow::Result<Value> {
        let (status, answer) = self.post(path, body).await?;
        anyhow::ensure!(status == 200, "POST {path} {body} answered {status}: {answer}");
        Ok(answer)
    }

    /// Sets a user's token, with device level slave.
    ///
    /// # Errors
    /// See [`Api::must`].
    pub async fn token(&self, uid: &str, token: &str, device_flag: u8) -> anyhow::Result<()> {
        let body = json!({"uid": uid, "token": token, "device_flag": device_flag, "device_level": 0});
        self.must("/user/token", &body).await.map(drop)
    }

    /// Creates a group with these members.
    ///
    /// # Errors
    /// See [`Api::must`].
    pub async fn group(&self, id: &str, members: &[&str]) -> anyhow::Result<()> {
        let body = json!({"channel_id": id, "channel_type": 2, "subscribers": members});
        self.must("/channel", &body).await.map(drop)
    }

    /// Returns all messages of a channel as `login_uid` sees it, ascending.
    ///
    /// # Errors
    /// See [`Api::must`].
    pub async fn history(&self, login_uid: &str, channel_id: &str, channel_type: u8) -> anyhow::Result<Vec<Value>> {
        self.history_from(login_uid, (channel_id, channel_type), 1).await
    }

    /// Like [`Api::history`], from the sequence `first` on.
    ///
    /// # Errors
    /// See [`Api::must`].
    pub async fn history_from(&self, login_uid: &str, (channel_id, channel_type): (&str, u8), first: u64) -> anyhow::Result<Vec<Value>> {
        let mut all: Vec<Value> = Vec::new();
        loop {
            let start = all.last().map_or(first, |m| m["message_seq"].as_u64().unwrap_or(0) + 1);
            let body = json!({
                "login_uid": login_uid, "channel_id": channel_id, "channel_type": channel_type,
                "start_message_seq": start, "end_message_seq": 0, "limit": 1000, "pull_mode": 1,
            });
            let answer = self.must("/channel/messagesync", &body).await?;
            let page = answer["messages"].as_array().cloned().unwrap_or_default();
            let full = page.len() == 1000;
            all.extend(page);
            if !full {
                return Ok(all);
            }
        }
    }
}
