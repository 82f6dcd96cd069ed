//! Serves one connection: reads the frames of the plugin, answers its heartbeats, and detects when it hangs
//! (`docs/reference/plugin-protocol.md` §3.2).

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use prost::Message as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep_until, timeout};
use wk_os::clock::unix_ms;
use wk_proto::wkplugin as plugin_pb;
use wk_telemetry::LogRateLimiter;

use crate::conn::Conn;
use crate::envelope::{DecodeError, Envelope, Status};
use crate::frames::{self, Frame, FrameError};
use crate::host::Host;
use crate::limits::{
    IDLE_BEFORE_PROBE, PROBE_TIMEOUT, READ_BUFFER_BYTES, REGISTER_TIMEOUT, REQUESTS_RUNNING_MAX, REQUESTS_WAITING_MAX,
    WRITE_TIMEOUT,
};
use crate::requests::{self, RequestError};

/// Path of a probe. No plugin has this route, but any response shows that the plugin is alive.
const PROBE_PATH: &str = "/__wk_probe__";

/// Limits log lines about invalid frames, because a plugin can cause them forever.
static MALFORMED_LOG: LogRateLimiter = LogRateLimiter::every(Duration::from_secs(10));

/// Reason why a connection has ended.
#[derive(Debug, thiserror::Error)]
enum CloseReason {
    #[error("plugin hung up")]
    PeerClosed,
    #[error("connection ended by us")]
    ClosedByHost,
    #[error("plugin did not register")]
    Unregistered,
    #[error("plugin does not answer")]
    Unresponsive,
    #[error(transparent)]
    BadFrame(#[from] FrameError),
    #[error("connection failed")]
    Io(#[from] io::Error),
}

/// Serves a connection until it ends. `content_bytes_max`: maximum size of a frame. Unit: bytes.
pub(crate) async fn serve(stream: UnixStream, host: Host, content_bytes_max: usize) {
    let pid = stream
        .peer_cred()
        .ok()
        .and_then(|peer| peer.pid())
        .and_then(|pid| u32::try_from(pid).ok())
        .filter(|pid| *pid != 0);
    let conn = Conn::new(pid, Arc::clone(host.request_ids()));
    let (read_half, write_half) = stream.into_split();
    let mut reader = ConnReader::new(conn.clone(), host.clone());
    // Cancel-safe: the connection ends when any of these futures completes.
    let close_reason = tokio::select! {
        close_reason = reader.read_loop(read_half, content_bytes_max) => close_reason,
        close_reason = write_loop(&conn, write_half) => close_reason,
        () = conn.closed() => CloseReason::ClosedByHost,
        () = host.wait_shutdown() => CloseReason::ClosedByHost,
    };
    conn.close();
    let Some(plugin_no) = reader.plugin_no else {
        tracing::debug!(pid, %close_reason, "connection ended before the plugin sent its plugin_no");
        return;
    };
    host.unregister(&plugin_no, &conn);
    if matches!(close_reason, CloseReason::Unresponsive) {
        host.programs().on_hang(&plugin_no, pid);
    }
    tracing::info!(plugin_no, pid, %close_reason, "plugin disconnected");
}

/// Sends the waiting frames to the plugin.
async fn write_loop(conn: &Conn, mut write_half: OwnedWriteHalf) -> CloseReason {
    let mut bytes = BytesMut::new();
    loop {
        conn.outbox().next_batch(&mut bytes).await;
        match timeout(WRITE_TIMEOUT, write_half.write_all(&bytes)).await {
            Ok(Ok(())) => bytes.clear(),
            Ok(Err(err)) => return err.into(),
            Err(_) => return CloseReason::Unresponsive,
        }
    }
}

/// Receiving side of a connection.
struct ConnReader {
    conn: Conn,
    host: Host,
    /// `plugin_no` from the first frame.
    plugin_no: Option<String>,
    registered: bool,
    /// Start of the timeout for the registration. It is reset if the timeout expires but the connection is kept open.
    register_wait_start: Instant,
    /// When data last arrived.
    last_read_at: Instant,
    /// True if a probe was sent since data last arrived.
    probe_sent: bool,
    /// Limits the requests that are not answered yet, both waiting and running.
    pending_permits: Arc<Semaphore>,
    /// Limit for requests that are being handled.
    running_permits: Arc<Semaphore>,
}

impl ConnReader {
    fn new(conn: Conn, host: Host) -> Self {
        let now = Instant::now();
        let pending_permits = Semaphore::new(REQUESTS_RUNNING_MAX + REQUESTS_WAITING_MAX);
        let running_permits = Semaphore::new(REQUESTS_RUNNING_MAX);
        let pending_permits = Arc::new(pending_permits);
        let running_permits = Arc::new(running_permits);
        Self {
            conn,
            host,
            plugin_no: None,
            registered: false,
            register_wait_start: now,
            last_read_at: now,
            probe_sent: false,
            pending_permits,
            running_permits,
        }
    }

    async fn read_loop(&mut self, mut read_half: OwnedReadHalf, content_bytes_max: usize) -> CloseReason {
        let mut bytes = BytesMut::new();
        loop {
            bytes.reserve(READ_BUFFER_BYTES);
            // Cancel-safe: bytes are in the buffer or still in the socket.
            tokio::select! {
                biased;
                result = read_half.read_buf(&mut bytes) => match result {
                    Ok(0) => return CloseReason::PeerClosed,
                    Ok(_) => (self.last_read_at, self.probe_sent) = (Instant::now(), false),
                    Err(err) => return err.into(),
                },
                () = sleep_until(self.next_deadline()) => if let Some(close_reason) = self.check_timeouts() {
                    return close_reason;
                },
            }
            loop {
                match frames::decode(&mut bytes, content_bytes_max) {
                    Ok(Some(frame)) => self.handle_frame(frame),
                    Ok(None) => break,
                    Err(err) => return err.into(),
                }
            }
        }
    }

    /// Time at which `check_timeouts` must be called if no more data arrives.
    fn next_deadline(&self) -> Instant {
        let idle_deadline =
            self.last_read_at + if self.probe_sent { IDLE_BEFORE_PROBE + PROBE_TIMEOUT } else { IDLE_BEFORE_PROBE };
        if self.registered { idle_deadline } else { idle_deadline.min(self.register_wait_start + REGISTER_TIMEOUT) }
    }

    fn check_timeouts(&mut self) -> Option<CloseReason> {
        let now = Instant::now();
        if !self.registered && now >= self.register_wait_start + REGISTER_TIMEOUT {
            if self.plugin_no.as_ref().is_none_or(|plugin_no| self.host.allow_forced_close(plugin_no)) {
                return Some(CloseReason::Unregistered);
            }
            self.register_wait_start = now;
        }
        if now < self.last_read_at + IDLE_BEFORE_PROBE {
            return None;
        }
        if self.probe_sent {
            return Some(CloseReason::Unresponsive);
        }
        self.probe_sent = true;
        let probe = plugin_pb::HttpRequest {
            method: "GET".into(),
            path: PROBE_PATH.into(),
            ..plugin_pb::HttpRequest::default()
        };
        // The error is ignored: if the queue is full, the probe is not sent, but the plugin must still send something
        // in time.
        self.conn.send_request("/plugin/route", probe.encode_to_vec().into()).ok();
        None
    }

    fn handle_frame(&mut self, frame: Frame) {
        let envelope = match frame {
            Frame::Heartbeat => return self.conn.outbox().queue_heartbeat(),
            Frame::Content(kind, content) => Envelope::decode(kind, content),
        };
        match envelope {
            Ok(Envelope::Connect { id, uid, .. }) => {
                self.plugin_no = Some(uid.trim().to_owned());
                self.send(&Envelope::Connack { id, status: Status::OK, body: Bytes::new() });
            }
            Ok(Envelope::Request { id, path, body }) => self.handle_request(id, path, body),
            Ok(Envelope::Response { id, status, body, .. }) => {
                if !self.conn.complete_call(id, status, body) {
                    tracing::debug!(plugin_no = self.plugin_no, id, "ignored a response without a pending request");
                }
            }
            Ok(Envelope::Connack { .. } | Envelope::Message { .. }) => {
                tracing::debug!(plugin_no = self.plugin_no, "ignored a frame type that only the host sends");
            }
            Err(err) => self.log_malformed(&err),
        }
    }

    fn log_malformed(&self, err: &DecodeError) {
        if let Some(suppressed) = MALFORMED_LOG.check() {
            tracing::warn!(plugin_no = self.plugin_no, %err, suppressed, "frame of a plugin dropped");
        }
    }

    fn handle_request(&mut self, id: u64, path: String, body: Bytes) {
        let Some(plugin_no) = self.plugin_no.clone() else {
            return respond(&self.conn, id, Err(RequestError::new("connect first")));
        };
        if path == "/plugin/start" {
            // Handle the registration here and not in a separate task, because the plugin does nothing until it gets
            // the response.
            let info = plugin_pb::PluginInfo::decode(body).map_err(|err| RequestError::new(err.to_string()));
            let result = info.and_then(|info| {
                self.host.register(&self.conn, &plugin_no, info).map_err(|err| RequestError::new(err.to_string()))
            });
            match &result {
                Ok(_) => self.registered = true,
                Err(error) => tracing::warn!(plugin_no, reason = error.message, "plugin refused"),
            }
            return respond(&self.conn, id, result);
        }
        let Ok(pending_permit) = Arc::clone(&self.pending_permits).try_acquire_owned() else {
            return respond(&self.conn, id, Err(RequestError::new("plugin host busy")));
        };
        let conn = self.conn.clone();
        let host = self.host.clone();
        let running_permits = Arc::clone(&self.running_permits);
        self.host.tasks().spawn(async move {
            let _pending_permit = pending_permit;
            // This never fails, because the semaphore is never closed.
            let _running_permit = running_permits.acquire().await;
            let result = requests::dispatch(&host, &conn, &plugin_no, &path, body).await;
            respond(&conn, id, result);
        });
    }

    fn send(&self, envelope: &Envelope) {
        send_or_log(&self.conn, envelope);
    }
}

fn respond(conn: &Conn, id: u64, result: Result<Bytes, RequestError>) {
    let response = match result {
        Ok(body) => Envelope::Response {
            id,
            status: Status::OK,
            timestamp_ms: if body.is_empty() { 0 } else { unix_ms() },
            body,
        },
        Err(RequestError { status, message }) => {
            Envelope::Response { id, status, timestamp_ms: 0, body: message.into() }
        }
    };
    send_or_log(conn, &response);
}

/// Sends a frame. An error is only logged. If the plugin does not read, the writing task notices this and ends the
/// connection.
fn send_or_log(conn: &Conn, envelope: &Envelope) {
    if let Err(err) = conn.send(envelope) {
        tracing::debug!(%err, "a response to a plugin was lost");
    }
}
