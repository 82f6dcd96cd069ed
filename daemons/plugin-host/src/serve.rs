//! Serves one connection: reads the frames of the plugin, answers its heartbeats, and detects when it hangs (`docs/protocol/plugins.md` §4.2).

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
use wk_proto::wkplugin as kit;
use wk_rpc::clock::unix_ms;
use wk_telemetry::RateLimited;

use crate::conn::Conn;
use crate::envelope::{Envelope, Malformed, Status};
use crate::frames::{self, Broken, Frame};
use crate::host::Host;
use crate::limits::{PROBE_WITHIN, READ_BYTES, REGISTER_WITHIN, REQUESTS_RUNNING, REQUESTS_WAITING, SILENCE, WRITE_WITHIN};
use crate::requests::{self, Refusal};

/// Path of a probe. No plugin has this route, but any answer shows that the plugin is alive.
const PROBE: &str = "/__wk_probe__";

/// Limits log lines about invalid frames, because a plugin can cause them forever.
static MALFORMED: RateLimited = RateLimited::every(Duration::from_secs(10));

/// Reason why a connection has ended.
#[derive(Debug, thiserror::Error)]
enum End {
    #[error("plugin hung up")]
    Closed,
    #[error("connection ended by us")]
    Ours,
    #[error("plugin did not register")]
    Unregistered,
    #[error("plugin does not answer")]
    Hangs,
    #[error(transparent)]
    Broken(#[from] Broken),
    #[error("connection failed")]
    Io(#[from] io::Error),
}

/// Serves a connection until it ends. `content_max`: maximum size of a frame. Unit: bytes.
pub(crate) async fn serve(stream: UnixStream, host: Host, content_max: usize) {
    let pid = stream.peer_cred().ok().and_then(|peer| peer.pid()).and_then(|pid| u32::try_from(pid).ok()).filter(|pid| *pid != 0);
    let conn = Conn::new(pid, Arc::clone(host.ids()));
    let (read, write) = stream.into_split();
    let mut talk = Talk::new(conn.clone(), host.clone());
    // Cancel-safe: the connection ends when any of these futures completes.
    let end = tokio::select! {
        end = talk.listen(read, content_max) => end,
        end = speak(&conn, write) => end,
        () = conn.ended() => End::Ours,
        () = host.ended() => End::Ours,
    };
    conn.end();
    let Some(no) = talk.no else {
        tracing::debug!(pid, %end, "connection ended before the plugin sent its plugin_no");
        return;
    };
    host.leave(&no, &conn);
    if matches!(end, End::Hangs) {
        host.programs().hangs(&no, pid);
    }
    tracing::info!(no, pid, %end, "plugin disconnected");
}

/// Sends the waiting frames to the plugin.
async fn speak(conn: &Conn, mut write: OwnedWriteHalf) -> End {
    let mut bytes = BytesMut::new();
    loop {
        conn.outbox().next(&mut bytes).await;
        match timeout(WRITE_WITHIN, write.write_all(&bytes)).await {
            Ok(Ok(())) => bytes.clear(),
            Ok(Err(err)) => return err.into(),
            Err(_) => return End::Hangs,
        }
    }
}

/// Receiving side of a connection.
struct Talk {
    conn: Conn,
    host: Host,
    /// `plugin_no` from the first frame.
    no: Option<String>,
    registered: bool,
    /// Start of the timeout for the registration. It is reset if the timeout expires but the connection is kept open.
    began: Instant,
    /// When data last arrived.
    heard: Instant,
    /// True if a probe was sent since data last arrived.
    probed: bool,
    /// Limits the requests that are not answered yet, both waiting and running.
    open: Arc<Semaphore>,
    /// Limit for requests that are being handled.
    running: Arc<Semaphore>,
}

impl Talk {
    fn new(conn: Conn, host: Host) -> Self {
        let now = Instant::now();
        let (open, running) = (Semaphore::new(REQUESTS_RUNNING + REQUESTS_WAITING), Semaphore::new(REQUESTS_RUNNING));
        let (open, running) = (Arc::new(open), Arc::new(running));
        Self { conn, host, no: None, registered: false, began: now, heard: now, probed: false, open, running }
    }

    async fn listen(&mut self, mut read: OwnedReadHalf, content_max: usize) -> End {
        let mut bytes = BytesMut::new();
        loop {
            bytes.reserve(READ_BYTES);
            // Cancel-safe: bytes are in the buffer or still in the socket.
            tokio::select! {
                biased;
                read = read.read_buf(&mut bytes) => match read {
                    Ok(0) => return End::Closed,
                    Ok(_) => (self.heard, self.probed) = (Instant::now(), false),
                    Err(err) => return err.into(),
                },
                () = sleep_until(self.due()) => if let Some(end) = self.overdue() {
                    return end;
                },
            }
            loop {
                match frames::take(&mut bytes, content_max) {
                    Ok(Some(frame)) => self.hear(frame),
                    Ok(None) => break,
                    Err(err) => return err.into(),
                }
            }
        }
    }

    /// Time at which `overdue` must be called if no more data arrives.
    fn due(&self) -> Instant {
        let silence = self.heard + if self.probed { SILENCE + PROBE_WITHIN } else { SILENCE };
        if self.registered { silence } else { silence.min(self.began + REGISTER_WITHIN) }
    }

    fn overdue(&mut self) -> Option<End> {
        let now = Instant::now();
        if !self.registered && now >= self.began + REGISTER_WITHIN {
            if self.no.as_ref().is_none_or(|no| self.host.may_close(no)) {
                return Some(End::Unregistered);
            }
            self.began = now;
        }
        if now < self.heard + SILENCE {
            return None;
        }
        if self.probed {
            return Some(End::Hangs);
        }
        self.probed = true;
        let probe = kit::HttpRequest { method: "GET".into(), path: PROBE.into(), ..kit::HttpRequest::default() };
        // The error is ignored: if the queue is full, the probe is not sent, but the plugin must still send something in time.
        self.conn.ask("/plugin/route", probe.encode_to_vec().into()).ok();
        None
    }

    fn hear(&mut self, frame: Frame) {
        let envelope = match frame {
            Frame::Heartbeat => return self.conn.outbox().heartbeat(),
            Frame::Content(kind, content) => Envelope::decode(kind, content),
        };
        match envelope {
            Ok(Envelope::Connect { id, uid, .. }) => {
                self.no = Some(uid.trim().to_owned());
                self.say(&Envelope::Connack { id, status: Status::OK, body: Bytes::new() });
            }
            Ok(Envelope::Request { id, path, body }) => self.request(id, path, body),
            Ok(Envelope::Response { id, status, body, .. }) => {
                if !self.conn.answered(id, status, body) {
                    tracing::debug!(no = self.no, id, "an answer that nobody waits for");
                }
            }
            Ok(Envelope::Connack { .. } | Envelope::Message { .. }) => {
                tracing::debug!(no = self.no, "ignored a frame type that only the host sends");
            }
            Err(err) => self.complain(&err),
        }
    }

    fn complain(&self, err: &Malformed) {
        if let Some(suppressed) = MALFORMED.pass() {
            tracing::warn!(no = self.no, %err, suppressed, "frame of a plugin dropped");
        }
    }

    fn request(&mut self, id: u64, path: String, body: Bytes) {
        let Some(no) = self.no.clone() else { return answer(&self.conn, id, Err(Refusal::error("connect first"))) };
        if path == "/plugin/start" {
            // Handle the registration here and not in a separate task, because the plugin does nothing until it gets the answer.
            let info = kit::PluginInfo::decode(body).map_err(|err| Refusal::error(err.to_string()));
            let started = info.and_then(|info| self.host.register(&self.conn, &no, info).map_err(|err| Refusal::error(err.to_string())));
            match &started {
                Ok(_) => self.registered = true,
                Err(refusal) => tracing::warn!(no, why = refusal.text, "plugin refused"),
            }
            return answer(&self.conn, id, started);
        }
        let Ok(open) = Arc::clone(&self.open).try_acquire_owned() else {
            return answer(&self.conn, id, Err(Refusal::error("plugin host busy")));
        };
        let conn = self.conn.clone();
        let host = self.host.clone();
        let running = Arc::clone(&self.running);
        self.host.tasks().spawn(async move {
            let _open = open;
            // This never fails, because the semaphore is never closed.
            let _running = running.acquire().await;
            let answered = requests::answer(&host, &conn, &no, &path, body).await;
            answer(&conn, id, answered);
        });
    }

    fn say(&self, envelope: &Envelope) {
        say(&self.conn, envelope);
    }
}

fn answer(conn: &Conn, id: u64, answered: Result<Bytes, Refusal>) {
    let response = match answered {
        Ok(body) => Envelope::Response { id, status: Status::OK, timestamp_ms: if body.is_empty() { 0 } else { unix_ms() }, body },
        Err(Refusal { status, text }) => Envelope::Response { id, status, timestamp_ms: 0, body: text.into() },
    };
    say(conn, &response);
}

/// Sends a frame. An error is only logged. If the plugin does not read, the writing task notices this and ends the connection.
fn say(conn: &Conn, envelope: &Envelope) {
    if let Err(err) = conn.tell(envelope) {
        tracing::debug!(%err, "an answer to a plugin is lost");
    }
}
