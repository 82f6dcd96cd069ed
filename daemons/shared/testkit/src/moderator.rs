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

use crate::place::Place;

/// Refuses messages that begin with `bad`, and replaces `damn` with `****`.
#[derive(Debug)]
pub struct Moderator {
    place: Place,
    /// Number of requests for each `client_msg_no`.
    asked: Arc<Mutex<HashMap<String, u32>>>,
    count: watch::Sender<usize>,
    held: watch::Sender<bool>,
    /// Thread with its own runtime, so that all sockets close when it ends.
    life: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
}

impl Moderator {
    /// Listens on a free port of this machine.
    ///
    /// # Errors
    /// No socket can be opened.
    pub fn start() -> anyhow::Result<Self> {
        let mut moderator =
            Self { place: Place::new()?, asked: Arc::default(), count: watch::Sender::new(0), held: watch::Sender::new(false), life: None };
        moderator.live()?;
        Ok(moderator)
    }

    /// Starts again at the same address.
    ///
    /// # Errors
    /// Another process uses the address.
    pub fn live(&mut self) -> anyhow::Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let asked = Arc::clone(&self.asked);
        let count = self.count.clone();
        let held = self.held.subscribe();
        let answer = async move |body: String| {
            // An error means that the test is over.
            drop(held.clone().wait_for(|held| !held).await);
            let messages: Vec<Value> = serde_json::from_str(&body).unwrap_or_default();
            let judge = |message: &Value| {
                *asked.lock().entry(message["client_msg_no"].as_str().unwrap_or_default().to_owned()).or_default() += 1;
                let payload = STANDARD.decode(message["payload"].as_str().unwrap_or_default()).unwrap_or_default();
                match &payload[..] {
                    b"damn" => json!({"allow": true, "payload": STANDARD.encode("****")}),
                    payload => json!({"allow": !payload.starts_with(b"bad")}),
                }
            };
            let answer = Value::from(messages.iter().map(judge).collect::<Vec<_>>()).to_string();
            count.send_replace(asked.lock().len());
            answer
        };
        let listener = std::net::TcpListener::bind(self.place.addr())?;
        listener.set_nonblocking(true)?;
        let (stop, stopped) = oneshot::channel::<()>();
        let serve = async move {
            let listener = tokio::net::TcpListener::from_std(listener)?;
            // Both branches end the server.
            tokio::select! {
                served = axum::serve(listener, Router::new().route("/ask", post(answer))) => served,
                _ = stopped => Ok(()),
            }
        };
        let thread = std::thread::spawn(move || drop(runtime.block_on(serve)));
        self.life = Some((stop, thread));
        Ok(())
    }

    /// Stops, and breaks all connections.
    pub fn die(&mut self) {
        if let Some((stop, thread)) = self.life.take() {
            drop(stop);
            drop(thread.join());
        }
    }

    /// While `held` is true, requests are accepted but not answered.
    pub fn hold(&self, held: bool) {
        self.held.send_replace(held);
    }

    /// Returns the value for `hooks.beforeSend.url`.
    pub fn url(&self) -> String {
        format!("http://{}/ask", self.place)
    }

    /// Watches the number of distinct `client_msg_no` values in the requests.
    #[must_use]
    pub fn count(&self) -> watch::Receiver<usize> {
        self.count.subscribe()
    }

    /// Returns the number of requests for this `client_msg_no`.
    #[must_use]
    pub fn asked(&self, number: &str) -> u32 {
        self.asked.lock().get(number).copied().unwrap_or(0)
    }
}

impl Drop for Moderator {
    fn drop(&mut self) {
        self.die();
    }
}
