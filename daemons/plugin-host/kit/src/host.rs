//! Requests of a plugin to the server, such as sending a message.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{sleep, timeout};

use crate::frame;
use crate::messages::{
    Header, LockRequest, LockResponse, MessageIdResponse, ProblemRequest, RecvPacket, Request, Response, Sending,
    StreamRef, StreamWriteRequest, UnlockRequest,
};

/// Timeout of a request to the server.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The request has failed.
#[derive(Debug)]
pub enum Error {
    /// The server refused it.
    Refused(String),
    /// The server did not answer in time. It may have carried out the request.
    Silent,
    /// There is no connection, or it was lost. The server may have carried out the request.
    Disconnected,
}

impl std::fmt::Display for Error {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Refused(reason) => f.write_str(reason),
            Self::Silent => f.write_str("the server does not answer"),
            Self::Disconnected => f.write_str("there is no connection to the server"),
        }
    }
}

impl std::error::Error for Error {}

type PendingCalls = HashMap<u64, oneshot::Sender<Result<Bytes, Error>>>;

/// Handle to the server. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Host(Arc<State>);

#[derive(Debug)]
struct State {
    next_request_id: AtomicU64,
    /// Queue of frames for the current connection; `None`: there is no connection.
    frame_tx: Mutex<Option<mpsc::Sender<Bytes>>>,
    pending_calls: Mutex<PendingCalls>,
    config: Mutex<Value>,
    folder: Mutex<PathBuf>,
    /// Empty: there is none.
    problem: Mutex<String>,
    problem_changed: Notify,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Host {
    pub(crate) fn new(config: Value, folder: PathBuf) -> Self {
        let frame_tx = Mutex::default();
        let pending_calls = Mutex::default();
        Self(Arc::new(State {
            next_request_id: AtomicU64::new(1),
            frame_tx,
            pending_calls,
            config: Mutex::new(config),
            folder: Mutex::new(folder),
            problem: Mutex::default(),
            problem_changed: Notify::new(),
        }))
    }

    /// Sends any request of the protocol to the server.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn call<A: Message + Default>(&self, path: &str, request: &impl Message) -> Result<A, Error> {
        let frame_tx = lock(&self.0.frame_tx).clone().ok_or(Error::Disconnected)?;
        let id = self.next_id();
        let (response_tx, response_rx) = oneshot::channel();
        lock(&self.0.pending_calls).insert(id, response_tx);
        frame_tx
            .send(frame::encode_request(id, path, &request.encode_to_vec()))
            .await
            .map_err(|_| Error::Disconnected)?;
        let response = timeout(RESPONSE_TIMEOUT, response_rx).await;
        lock(&self.0.pending_calls).remove(&id);
        let body = response.map_err(|_| Error::Silent)?.map_err(|_| Error::Disconnected)??;
        A::decode(body).map_err(|err| Error::Refused(format!("an answer that cannot be read: {err}")))
    }

    /// Calls the HTTP API as a backend does, and returns the JSON of the response. `target` is the path, with a query
    /// if there is one. A `body` of [`Value::Null`] sends none. The routes of plugins cannot be called in this way, and
    /// the original server lacks this request.
    ///
    /// # Errors
    /// [`Error`]. A status other than 200 is [`Error::Refused`], with the status and the body as its text.
    pub async fn api<T: DeserializeOwned>(&self, method: &str, target: &str, body: &Value) -> Result<T, Error> {
        let body = if body.is_null() { Vec::new() } else { body.to_string().into() };
        let request = Request { method: method.to_owned(), path: target.to_owned(), body, ..Request::default() };
        let Response { status, body, .. } = self.call("/api", &request).await?;
        if status != 200 {
            return Err(Error::Refused(format!("status {status}: {}", String::from_utf8_lossy(&body).trim())));
        }
        serde_json::from_slice(&body).map_err(|err| Error::Refused(format!("an answer that cannot be read: {err}")))
    }

    /// Sends a message; returns its id.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn send(&self, message: &Sending) -> Result<i64, Error> {
        Ok(self.call::<MessageIdResponse>("/message/send", message).await?.message_id)
    }

    /// Answers a message with a text, which counts as unread. Returns the id of the answer.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn reply(&self, message: &RecvPacket, text: &str) -> Result<i64, Error> {
        self.send(&answer(message, text)).await
    }

    /// Answers a message with a text that is sent in pieces, and counts as unread.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn open_stream(&self, message: &RecvPacket) -> Result<Stream, Error> {
        let first_message = answer(message, "");
        let response: StreamRef = self.call("/stream/open", &first_message).await?;
        let template = StreamWriteRequest {
            stream_no: response.stream_no,
            from_uid: first_message.from_uid,
            channel_id: first_message.channel_id,
            channel_type: first_message.channel_type,
            payload: Vec::new(),
        };
        Ok(Stream { host: self.clone(), template, is_open: true })
    }

    /// Acquires a lock of the cluster, or renews it if `holder` has it. Returns its fencing number. `None`: the lock
    /// has another holder.
    ///
    /// `holder` is a text that nobody else uses, such as a random one. `duration` is from 5 s to 24 hours, and is
    /// rounded up to whole seconds. Count it from before this call.
    ///
    /// # Errors
    /// [`Error`]. The lock may have been granted, so repeat the call with the same holder.
    pub async fn lock(&self, name: &str, holder: &str, duration: Duration) -> Result<Option<u64>, Error> {
        let seconds = duration.as_secs().saturating_add(u64::from(duration.subsec_nanos() > 0));
        let request = LockRequest { name: name.to_owned(), holder: holder.to_owned(), seconds };
        Ok(self.call::<LockResponse>("/lock/acquire", &request).await?.number)
    }

    /// Releases a lock if it still has the `number` that [`Host::lock`] has returned. Use another holder afterwards.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn unlock(&self, name: &str, number: u64) -> Result<(), Error> {
        self.call::<()>("/lock/release", &UnlockRequest { name: name.to_owned(), number }).await
    }

    /// Returns the current configuration. `None`: it cannot be deserialized as `T`, which should be the type that was
    /// given to [`crate::Plugin::config`].
    #[must_use]
    pub fn config<T: DeserializeOwned>(&self) -> Option<T> {
        serde_json::from_value(lock(&self.0.config).clone()).ok()
    }

    /// Returns the folder for the plugin's data. The plugin can write only there.
    #[must_use]
    pub fn folder(&self) -> PathBuf {
        lock(&self.0.folder).clone()
    }

    /// Tells operators why the plugin cannot do its work, or with `None` that it works again. `wkctl plugins`, the
    /// manager and the alerts show the text, so it must contain no secret and no text of a user. The plugin still gets
    /// its calls. The original server shows nothing.
    pub fn set_problem(&self, problem: Option<&str>) {
        problem.unwrap_or_default().clone_into(&mut lock(&self.0.problem));
        self.0.problem_changed.notify_one();
    }

    /// Sends the current problem, and then each change. The host forgets it when the connection ends.
    pub(crate) async fn report_problems(&self) {
        // `None`: the outcome of the last request is unknown.
        let mut reported = Some(String::new());
        loop {
            let request = ProblemRequest { text: lock(&self.0.problem).clone() };
            if reported.as_ref() == Some(&request.text) {
                self.0.problem_changed.notified().await;
                continue;
            }
            reported = self.call::<()>("/plugin/problem", &request).await.ok().map(|()| request.text);
            if reported.is_none() {
                sleep(RESPONSE_TIMEOUT).await;
            }
        }
    }

    pub(crate) fn next_id(&self) -> u64 {
        self.0.next_request_id.fetch_add(1, Ordering::Relaxed)
    }

    /// Sets the queue of a new connection, or `None` when the connection has ended. All requests in flight fail.
    pub(crate) fn set_connection(&self, frame_tx: Option<mpsc::Sender<Bytes>>) {
        *lock(&self.0.frame_tx) = frame_tx;
        lock(&self.0.pending_calls).clear();
    }

    pub(crate) fn complete_call(&self, id: u64, status: u8, body: Bytes) {
        let response =
            if status == 0 { Ok(body) } else { Err(Error::Refused(String::from_utf8_lossy(&body).into_owned())) };
        if let Some(response_tx) = lock(&self.0.pending_calls).remove(&id) {
            // The error is ignored: the caller may have given up.
            response_tx.send(response).ok();
        }
    }

    pub(crate) fn set_config(&self, config: Value) {
        *lock(&self.0.config) = config;
    }

    pub(crate) fn set_folder(&self, folder: PathBuf) {
        *lock(&self.0.folder) = folder;
    }
}

/// A text from the bound user to the channel of `message`.
fn answer(message: &RecvPacket, text: &str) -> Sending {
    Sending {
        header: Some(Header { red_dot: true, ..Header::default() }),
        from_uid: message.to_uid.clone(),
        channel_id: message.reply_channel_id(),
        channel_type: message.channel_type,
        payload: text_payload(text),
        ..Sending::default()
    }
}

/// The payload of a text message.
fn text_payload(text: &str) -> Vec<u8> {
    json!({ "type": 1, "content": text }).to_string().into()
}

/// A text message that is sent in pieces. Dropping this value ends the message.
#[derive(Debug)]
pub struct Stream {
    host: Host,
    template: StreamWriteRequest,
    is_open: bool,
}

impl Stream {
    /// Appends a piece to the text.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn write(&self, text: &str) -> Result<(), Error> {
        let piece = StreamWriteRequest { payload: text_payload(text), ..self.template.clone() };
        self.host.call::<MessageIdResponse>("/stream/write", &piece).await.map(drop)
    }

    /// Ends the text.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn close(mut self) -> Result<(), Error> {
        self.is_open = false;
        self.host.call::<()>("/stream/close", &StreamRef { stream_no: self.template.stream_no.clone() }).await
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        if self.is_open {
            let host = self.host.clone();
            let request = StreamRef { stream_no: std::mem::take(&mut self.template.stream_no) };
            tokio::spawn(async move { host.call::<()>("/stream/close", &request).await });
        }
    }
}
