//! Backend that decides about messages before they are sent (`hooks.beforeSend`). It can hang, stop and come back.

use std::collections::HashMap;
use std::sync::Arc;
use std::thread::JoinHandle;

use axum::Router;
use axum::routing::post;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::{oneshot, watch};

use crate::reserved_port::ReservedPort;

/// Refuses messages that begin with `bad`, and replaces `damn` with `****`.
#[derive(Debug)]
pub struct FakeModerator {
    port: ReservedPort,
    /// Number of requests for each `client_msg_no`.
    request_counts: Arc<Mutex<HashMap<String, u32>>>,
    message_count: watch::Sender<usize>,
    is_hanging: watch::Sender<bool>,
    /// Thread with its own runtime, so that all sockets close when it ends.
    server: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
}

impl FakeModerator {
    /// Listens on a free port of this machine.
    ///
    /// # Errors
    /// No socket can be opened.
    pub fn start() -> anyhow::Result<Self> {
        let mut moderator = Self {
            port: ReservedPort::new()?,
            request_counts: Arc::default(),
            message_count: watch::Sender::new(0),
            is_hanging: watch::Sender::new(false),
            server: None,
        };
        moderator.listen()?;
        Ok(moderator)
    }

    /// Starts again at the same address.
    ///
    /// # Errors
    /// Another process uses the address.
    pub fn listen(&mut self) -> anyhow::Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let request_counts = Arc::clone(&self.request_counts);
        let message_count = self.message_count.clone();
        let is_hanging = self.is_hanging.subscribe();
        let handler = async move |body: String| {
            // An error means that the test is over.
            drop(is_hanging.clone().wait_for(|is_hanging| !is_hanging).await);
            let messages: Vec<Value> = serde_json::from_str(&body).unwrap_or_default();
            let verdict = |message: &Value| {
                *request_counts
                    .lock()
                    .entry(message["client_msg_no"].as_str().unwrap_or_default().to_owned())
                    .or_default() += 1;
                let payload = STANDARD.decode(message["payload"].as_str().unwrap_or_default()).unwrap_or_default();
                match &payload[..] {
                    b"damn" => json!({"allow": true, "payload": STANDARD.encode("****")}),
                    payload => json!({"allow": !payload.starts_with(b"bad")}),
                }
            };
            let response = Value::from(messages.iter().map(verdict).collect::<Vec<_>>()).to_string();
            message_count.send_replace(request_counts.lock().len());
            response
        };
        let listener = std::net::TcpListener::bind(self.port.addr())?;
        listener.set_nonblocking(true)?;
        let (stop_tx, stop_rx) = oneshot::channel::<()>();
        let serve = async move {
            let listener = tokio::net::TcpListener::from_std(listener)?;
            // Both branches end the server.
            tokio::select! {
                result = axum::serve(listener, Router::new().route("/ask", post(handler))) => result,
                _ = stop_rx => Ok(()),
            }
        };
        let thread = std::thread::spawn(move || drop(runtime.block_on(serve)));
        self.server = Some((stop_tx, thread));
        Ok(())
    }

    /// Stops, and breaks all connections.
    pub fn stop(&mut self) {
        if let Some((stop_tx, thread)) = self.server.take() {
            drop(stop_tx);
            drop(thread.join());
        }
    }

    /// While `is_hanging` is true, requests are accepted but not answered.
    pub fn set_hanging(&self, is_hanging: bool) {
        self.is_hanging.send_replace(is_hanging);
    }

    /// Returns the value for `hooks.beforeSend.url`.
    pub fn url(&self) -> String {
        format!("http://{}/ask", self.port)
    }

    /// Watches the number of distinct `client_msg_no` values in the requests.
    #[must_use]
    pub fn watch_message_count(&self) -> watch::Receiver<usize> {
        self.message_count.subscribe()
    }

    /// Returns the number of requests for this `client_msg_no`.
    #[must_use]
    pub fn request_count(&self, client_msg_no: &str) -> u32 {
        self.request_counts.lock().get(client_msg_no).copied().unwrap_or(0)
    }
}

impl Drop for FakeModerator {
    fn drop(&mut self) {
        self.stop();
    }
}
