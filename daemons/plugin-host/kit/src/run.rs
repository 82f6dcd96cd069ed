//! Lifecycle of a plugin: connect, register, answer requests, stop.

use std::collections::HashMap;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use prost::Message as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::frame::{self, Frame, HEARTBEAT};
use crate::messages::{Batch, Info, RecvPacket, Request, SendPacket, Started};
use crate::{Answer, Does, Host, Plugin, Result};

/// After this time without data from the host, the plugin sends a heartbeat.
const BEAT_EVERY: Duration = Duration::from_secs(1);
/// After this time without data from the host, the plugin assumes that the host hangs, and disconnects.
const SILENCE_MAX: Duration = Duration::from_secs(5);
/// First and longest pause between connection attempts. The pause doubles each time.
const PAUSES: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));
/// Pause after a failed registration or setup.
const REGISTER_EVERY: Duration = Duration::from_secs(2);
/// Maximum time that unfinished work gets when the plugin ends.
const FINISH_WITHIN: Duration = Duration::from_secs(3);
/// Maximum number of frames in the queue to the host.
const OUT_MAX: usize = 256;

const OK: u8 = 0;
const FAILED: u8 = 1;
const UNKNOWN: u8 = 2;

pub(crate) async fn run(plugin: Plugin) -> Result {
    let (socket, folder) = plugin.place.clone().unwrap_or_else(|| place(std::env::args().skip(1)));
    let host = Host::new(plugin.config.default.clone(), folder);
    let (mut sigterm, mut sigint) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let (stop_tx, mut stop_rx) = watch::channel(false);
    // Each handler task holds a clone of the sender, so the channel closes when all tasks have ended.
    let (busy_tx, mut idle_rx) = mpsc::channel::<()>(1);
    let runner = Life { plugin, host, end: stop_tx, busy: busy_tx };
    // Cancel-safe: handlers run in separate tasks.
    tokio::select! {
        () = runner.keep_connected(&socket) => {}
        _ = stop_rx.wait_for(|stop_rx| *stop_rx) => {}
        _ = sigterm.recv() => {}
        _ = sigint.recv() => {}
    }
    let Life { plugin, host, busy: busy_tx, .. } = runner;
    drop(busy_tx);
    timeout(FINISH_WITHIN, idle_rx.recv()).await.ok();
    if let Some(stop) = &plugin.does.stop {
        stop(host, ()).await?;
    }
    Ok(())
}

/// Parses `--socket PATH --sandbox FOLDER`, also with `=` or a single dash. Other arguments are ignored.
fn place(args: impl Iterator<Item = String>) -> (PathBuf, PathBuf) {
    let mut socket = PathBuf::from("plugin.sock");
    let mut folder = PathBuf::from(".");
    let mut args = args;
    while let Some(arg) = args.next() {
        let (name, value) =
            arg.split_once('=').map_or((arg.as_str(), None), |(name, value)| (name, Some(value.to_owned())));
        match name.trim_start_matches('-') {
            "socket" => socket = value.or_else(|| args.next()).unwrap_or_default().into(),
            "sandbox" => folder = value.or_else(|| args.next()).unwrap_or_default().into(),
            _ => {}
        }
    }
    (socket, folder)
}

struct Life {
    plugin: Plugin,
    host: Host,
    end: watch::Sender<bool>,
    busy: mpsc::Sender<()>,
}

impl Life {
    async fn keep_connected(&self, socket: &Path) {
        // A socket in the abstract namespace has a name that begins with `@`, and no file.
        let address = socket
            .to_str()
            .and_then(|text| text.strip_prefix('@'))
            .map_or(socket.to_owned(), |name| format!("\0{name}").into());
        let (mut backoff, mut is_set_up) = (PAUSES.0, false);
        loop {
            if let Ok(stream) = UnixStream::connect(&address).await {
                backoff = PAUSES.0;
                if let Err(err) = self.talk(stream, &mut is_set_up).await {
                    say(&format!("disconnected: {err}"));
                }
                self.host.connected(None);
            }
            sleep(backoff).await;
            backoff = (backoff * 2).min(PAUSES.1);
        }
    }

    /// Serves one connection until it ends.
    async fn talk(&self, stream: UnixStream, is_set_up: &mut bool) -> io::Result<()> {
        let (mut read, mut write) = stream.into_split();
        let (out, mut out_rx) = mpsc::channel::<Bytes>(OUT_MAX);
        self.host.connected(Some(out.clone()));
        let write_loop = async {
            while let Some(frame) = out_rx.recv().await {
                write.write_all(&frame).await?;
            }
            Ok(())
        };
        let read_loop = async {
            out.send(frame::connect(self.host.next_id(), &self.plugin.no)).await.ok();
            let mut bytes = BytesMut::new();
            let mut last_read_at = Instant::now();
            let mut lanes = HashMap::new();
            let mut heartbeat_at = last_read_at + BEAT_EVERY;
            let mut registration = Some(Box::pin(self.register(is_set_up)));
            loop {
                // Cancel-safe: bytes are in the buffer or still in the socket.
                tokio::select! {
                    read = read.read_buf(&mut bytes) => {
                        if read? == 0 {
                            return Err(io::ErrorKind::UnexpectedEof.into());
                        }
                        last_read_at = Instant::now();
                        heartbeat_at = last_read_at + BEAT_EVERY;
                    }
                    () = sleep_until(heartbeat_at) => {
                        if last_read_at.elapsed() >= SILENCE_MAX {
                            return Err(io::ErrorKind::TimedOut.into());
                        }
                        out.send(Bytes::from_static(&HEARTBEAT)).await.ok();
                        heartbeat_at = Instant::now() + BEAT_EVERY;
                    }
                    () = async { registration.as_mut().expect("checked by the guard").await },
                        if registration.is_some() => registration = None,
                }
                while let Some(frame) = frame::take(&mut bytes)? {
                    self.hear(frame, &out, &mut lanes)?;
                }
            }
        };
        // Cancel-safe: the connection ends when either future completes.
        tokio::select! {
            result = read_loop => result,
            result = write_loop => result,
        }
    }

    /// Registers the plugin, and retries until that succeeds. After the first registration it also calls the setup
    /// handler.
    async fn register(&self, is_set_up: &mut bool) {
        let Plugin { no: plugin_no, version, priority, config, does: handlers, .. } = &self.plugin;
        let name = std::env::current_exe().ok().and_then(|exe| Some(exe.file_name()?.to_string_lossy().into_owned()));
        let info = Info {
            no: plugin_no.clone(),
            name: name.unwrap_or_default(),
            methods: handlers.methods(),
            version: version.clone(),
            priority: *priority,
            // Makes the host wait for the answer to `PersistAfter`, so that it knows which messages it must send again.
            persist_after_sync: true,
            template: Some(config.template()),
        };
        loop {
            match self.host.call::<Started>("/plugin/start", &info).await {
                Ok(started) if started.success => {
                    self.host.lives_in(started.folder.into());
                    let config_changed = !started.config.is_empty() && self.configure(&started.config).is_ok();
                    let pending_setup = if *is_set_up { None } else { handlers.setup.as_ref() };
                    let setup_error = match pending_setup {
                        Some(setup) => setup(self.host.clone(), ()).await.err(),
                        None => None,
                    };
                    match setup_error {
                        None => {
                            // The host waits for this line before it calls the plugin, or until the warm-up time has
                            // passed.
                            say(&format!("{plugin_no}: auth success"));
                            if config_changed && *is_set_up {
                                self.tell_configured();
                            }
                            *is_set_up = true;
                            return;
                        }
                        Some(err) => say(&format!("setup failed: {err}")),
                    }
                }
                Ok(refused) => say(&format!("not registered: {}", refused.error)),
                Err(err) => say(&format!("not registered: {err}")),
            }
            sleep(REGISTER_EVERY).await;
        }
    }

    fn configure(&self, json: &[u8]) -> std::result::Result<(), String> {
        let config = self.plugin.config.with(json);
        config
            .map(|config| self.host.configured(config))
            .inspect_err(|err| say(&format!("the configuration was rejected: {err}")))
    }

    fn tell_configured(&self) {
        if let Some(handler) = &self.plugin.does.configured {
            tokio::spawn(handler(self.host.clone(), ()));
        }
    }

    fn hear(&self, frame: Frame, out: &mpsc::Sender<Bytes>, lanes: &mut Lanes) -> io::Result<()> {
        match frame {
            Frame::Connack { status: OK } | Frame::Other => {}
            Frame::Connack { .. } => return Err(io::ErrorKind::ConnectionRefused.into()),
            Frame::Response { id, status, body } => self.host.answered(id, status, body),
            Frame::Message { kind, body } => {
                let path = match kind {
                    2 => "/plugin/persist_after",
                    3 => "/plugin/receive",
                    _ => return Ok(()),
                };
                self.serve(path, body, None, lanes);
            }
            Frame::Request { id, path, body } => self.serve(&path, body, Some((id, out.clone())), lanes),
        }
        Ok(())
    }

    /// Runs the handler of a request in a separate task, so that a panic ends only this task. `reply_to` has the id of
    /// the request and the queue for its response. It is `None` if the host expects no response.
    fn serve(&self, path: &str, body: Bytes, reply_to: Option<(u64, mpsc::Sender<Bytes>)>, lanes: &mut Lanes) {
        let (lane, work) = match path {
            "/stop" => (None, Some(nothing())),
            "/plugin/config_update" => {
                let result = self.configure(&body);
                if result.is_ok() {
                    self.tell_configured();
                }
                (None, Some(Box::pin(async { result.map(|()| Bytes::new()).map_err(Into::into) }) as Answer<Bytes>))
            }
            _ => self.plugin.does.work(&self.host, path, body),
        };
        let Some(work) = work else {
            if let Some((id, out)) = reply_to {
                out.try_send(frame::response(id, UNKNOWN, b"no such path")).ok();
            }
            return;
        };
        let ordering = lane.map(|lane| take_turn(lanes, lane));
        let (busy, stop_tx) = (self.busy.clone(), (path == "/stop").then(|| self.end.clone()));
        tokio::spawn(async move {
            let _busy = busy;
            let result = match ordering {
                Some((previous_done, _done)) => {
                    previous_done.await.ok();
                    tokio::spawn(work).await
                }
                None => tokio::spawn(work).await,
            };
            let (status, body) = match result {
                Ok(Ok(body)) => (OK, body),
                Ok(Err(err)) => (FAILED, err.to_string().into()),
                Err(_) => (FAILED, Bytes::from_static(b"the plugin has panicked")),
            };
            if status != OK {
                say(&format!("a call failed: {}", String::from_utf8_lossy(&body)));
            }
            if let Some((id, out)) = reply_to {
                out.send(frame::response(id, status, &body)).await.ok();
            }
            if let Some(stop_tx) = stop_tx {
                stop_tx.send_replace(true);
            }
        });
    }
}

/// A *lane* is a sequence of tasks that must run in order. For each lane, this map has a receiver that completes when
/// the lane's last task has ended.
type Lanes = HashMap<String, oneshot::Receiver<()>>;

/// Adds a task to a lane. Returns a receiver that completes when the previous task has ended, and a sender that the new
/// task must drop when it ends.
fn take_turn(lanes: &mut Lanes, lane: String) -> (oneshot::Receiver<()>, oneshot::Sender<()>) {
    lanes.retain(|_, last| matches!(last.try_recv(), Err(oneshot::error::TryRecvError::Empty)));
    let (done_tx, done_rx) = oneshot::channel();
    // If the lane has no previous task, return a receiver that completes at once.
    let previous_done = lanes.insert(lane, done_rx).unwrap_or_else(|| oneshot::channel().1);
    (previous_done, done_tx)
}

fn nothing() -> Answer<Bytes> {
    Box::pin(async { Ok(Bytes::new()) })
}

impl Does {
    /// Names of the implemented methods, as the protocol spells them.
    fn methods(&self) -> Vec<String> {
        let implemented = [
            ("Send", self.send.is_some()),
            ("PersistAfter", self.persist_after.is_some()),
            ("Receive", self.receive.is_some()),
            ("Route", !self.routes.is_empty()),
            ("ConfigUpdate", self.configured.is_some()),
        ];
        implemented.into_iter().filter(|(_, implemented)| *implemented).map(|(name, _)| name.to_owned()).collect()
    }

    /// Returns the lane of a request, and the future that handles it. Requests in the same lane are handled in order.
    /// The future is `None` if the plugin has no handler for the request, or if the request cannot be decoded.
    fn work(&self, host: &Host, path: &str, body: Bytes) -> (Option<String>, Option<Answer<Bytes>>) {
        let host = host.clone();
        match path {
            "/plugin/send" => {
                let work = self.send.clone().map(|send| -> Answer<Bytes> {
                    Box::pin(async move { Ok(send(host, SendPacket::decode(body)?).await?.encode_to_vec().into()) })
                });
                (None, work)
            }
            "/plugin/persist_after" => {
                let Ok(batch) = Batch::decode(body) else { return (None, None) };
                let lane = batch.messages.first().map(|message| message.channel_id.clone());
                let work = self.persist_after.as_ref().map(|handler| handler(host, batch.messages));
                (lane, work.map(|work| -> Answer<Bytes> { Box::pin(async { work.await.map(|()| Bytes::new()) }) }))
            }
            "/plugin/receive" => {
                let Ok(message) = RecvPacket::decode(body) else { return (None, None) };
                let lane = Some(format!("{}\n{}", message.to_uid, message.answer_to()));
                let work = self.receive.as_ref().map(|handler| handler(host, message));
                (lane, work.map(|work| -> Answer<Bytes> { Box::pin(async { work.await.map(|()| Bytes::new()) }) }))
            }
            "/plugin/route" => {
                let routes = self.routes.clone();
                (
                    None,
                    Some(Box::pin(async move {
                        Ok(routes.response(host, Request::decode(body)?).await?.encode_to_vec().into())
                    })),
                )
            }
            _ => (None, None),
        }
    }
}

/// Prints a line, which the host adds to its log.
fn say(line: &str) {
    // The error is ignored: the host may be gone.
    writeln!(io::stdout(), "{line}").ok();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_command_line_like_the_go_kit() {
        let parse = |args: &[&str]| place(args.iter().map(|&arg| arg.to_owned()));
        let expected = (PathBuf::from("/run/p.sock"), PathBuf::from("/data/p"));
        assert_eq!(parse(&["--socket", "/run/p.sock", "--sandbox", "/data/p"]), expected);
        assert_eq!(parse(&["-socket=/run/p.sock", "--new", "-sandbox=/data/p"]), expected);
    }
}
