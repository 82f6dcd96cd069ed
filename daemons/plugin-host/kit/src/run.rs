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
use crate::messages::{MessageBatch, PluginInfo, RecvPacket, Request, SendPacket, StartResponse};
use crate::{HandlerFuture, Handlers, Host, Plugin, Result};

/// After this time without data from the host, the plugin sends a heartbeat.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// After this time without data from the host, the plugin assumes that the host hangs, and disconnects.
const HOST_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// First and longest delay between connection attempts. The delay doubles each time.
const RECONNECT_BACKOFF_RANGE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));
/// Delay after a failed registration or setup.
const REGISTER_RETRY_DELAY: Duration = Duration::from_secs(2);
/// Maximum time that unfinished work gets when the plugin ends.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of frames in the queue to the host.
const QUEUED_FRAMES_MAX: usize = 256;

const STATUS_OK: u8 = 0;
const STATUS_ERROR: u8 = 1;
const STATUS_NOT_FOUND: u8 = 2;

pub(crate) async fn run(plugin: Plugin) -> Result {
    let (socket, folder) = plugin.place.clone().unwrap_or_else(|| parse_args(std::env::args().skip(1)));
    let host = Host::new(plugin.config.default.clone(), folder);
    let mut sigterm = signal(SignalKind::terminate())?;
    let mut sigint = signal(SignalKind::interrupt())?;
    let (stop_tx, mut stop_rx) = watch::channel(false);
    // Each handler task holds a clone of the sender, so the channel closes when all tasks have ended.
    let (busy_tx, mut idle_rx) = mpsc::channel::<()>(1);
    let runner = Runner { plugin, host, stop_tx, busy_tx };
    // Cancel-safe: handlers run in separate tasks.
    tokio::select! {
        () = runner.keep_connected(&socket) => {}
        _ = stop_rx.wait_for(|should_stop| *should_stop) => {}
        _ = sigterm.recv() => {}
        _ = sigint.recv() => {}
    }
    let Runner { plugin, host, busy_tx, .. } = runner;
    drop(busy_tx);
    timeout(SHUTDOWN_TIMEOUT, idle_rx.recv()).await.ok();
    if let Some(stop) = &plugin.handlers.stop {
        stop(host, ()).await?;
    }
    Ok(())
}

/// Parses `--socket PATH --sandbox FOLDER`, also with `=` or a single dash. Other arguments are ignored.
fn parse_args(args: impl Iterator<Item = String>) -> (PathBuf, PathBuf) {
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

struct Runner {
    plugin: Plugin,
    host: Host,
    stop_tx: watch::Sender<bool>,
    busy_tx: mpsc::Sender<()>,
}

impl Runner {
    async fn keep_connected(&self, socket: &Path) {
        // A socket in the abstract namespace has a name that begins with `@`, and no file.
        let address = socket
            .to_str()
            .and_then(|text| text.strip_prefix('@'))
            .map_or(socket.to_owned(), |name| format!("\0{name}").into());
        let mut backoff = RECONNECT_BACKOFF_RANGE.0;
        let mut is_set_up = false;
        loop {
            if let Ok(stream) = UnixStream::connect(&address).await {
                backoff = RECONNECT_BACKOFF_RANGE.0;
                if let Err(err) = self.serve_connection(stream, &mut is_set_up).await {
                    log_line(&format!("disconnected: {err}"));
                }
                self.host.set_connection(None);
            }
            sleep(backoff).await;
            backoff = (backoff * 2).min(RECONNECT_BACKOFF_RANGE.1);
        }
    }

    /// Serves one connection until it ends.
    async fn serve_connection(&self, stream: UnixStream, is_set_up: &mut bool) -> io::Result<()> {
        let (mut read_half, mut write_half) = stream.into_split();
        let (frame_tx, mut frame_rx) = mpsc::channel::<Bytes>(QUEUED_FRAMES_MAX);
        self.host.set_connection(Some(frame_tx.clone()));
        let write_loop = async {
            while let Some(frame) = frame_rx.recv().await {
                write_half.write_all(&frame).await?;
            }
            Ok(())
        };
        let read_loop = async {
            frame_tx.send(frame::encode_connect(self.host.next_id(), &self.plugin.plugin_no)).await.ok();
            let mut bytes = BytesMut::new();
            let mut last_read_at = Instant::now();
            let mut queues = HashMap::new();
            let mut heartbeat_at = last_read_at + HEARTBEAT_INTERVAL;
            let mut registration = Box::pin(async {
                self.register(is_set_up).await;
                self.host.report_problems().await;
            });
            loop {
                // Cancel-safe: bytes are in the buffer or still in the socket.
                tokio::select! {
                    len = read_half.read_buf(&mut bytes) => {
                        if len? == 0 {
                            return Err(io::ErrorKind::UnexpectedEof.into());
                        }
                        last_read_at = Instant::now();
                        heartbeat_at = last_read_at + HEARTBEAT_INTERVAL;
                    }
                    () = sleep_until(heartbeat_at) => {
                        if last_read_at.elapsed() >= HOST_IDLE_TIMEOUT {
                            return Err(io::ErrorKind::TimedOut.into());
                        }
                        frame_tx.send(Bytes::from_static(&HEARTBEAT)).await.ok();
                        heartbeat_at = Instant::now() + HEARTBEAT_INTERVAL;
                    }
                    () = &mut registration => return Ok(()),
                }
                while let Some(frame) = frame::decode(&mut bytes)? {
                    self.handle_frame(frame, &frame_tx, &mut queues)?;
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
        let Plugin { plugin_no, version, priority, config, exposing_texts, handlers, .. } = &self.plugin;
        let name = std::env::current_exe().ok().and_then(|exe| Some(exe.file_name()?.to_string_lossy().into_owned()));
        let info = PluginInfo {
            no: plugin_no.clone(),
            name: name.unwrap_or_default(),
            methods: handlers.methods(),
            version: version.clone(),
            priority: *priority,
            // Makes the host wait for the answer to `PersistAfter`, so that it knows which messages it must send again.
            persist_after_sync: true,
            template: Some(config.template(exposing_texts)),
        };
        loop {
            match self.host.call::<StartResponse>("/plugin/start", &info).await {
                Ok(started) if started.success => {
                    self.host.set_folder(started.folder.into());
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
                            log_line(&format!("{plugin_no}: auth success"));
                            if config_changed && *is_set_up {
                                self.notify_configured();
                            }
                            *is_set_up = true;
                            return;
                        }
                        Some(err) => log_line(&format!("setup failed: {err}")),
                    }
                }
                Ok(refused) => log_line(&format!("not registered: {}", refused.error)),
                Err(err) => log_line(&format!("not registered: {err}")),
            }
            sleep(REGISTER_RETRY_DELAY).await;
        }
    }

    fn configure(&self, json: &[u8]) -> std::result::Result<(), String> {
        let config = self.plugin.config.merge_json(json);
        config
            .map(|config| self.host.set_config(config))
            .inspect_err(|err| log_line(&format!("the configuration was rejected: {err}")))
    }

    fn notify_configured(&self) {
        if let Some(handler) = &self.plugin.handlers.configured {
            tokio::spawn(handler(self.host.clone(), ()));
        }
    }

    fn handle_frame(&self, frame: Frame, frame_tx: &mpsc::Sender<Bytes>, queues: &mut TaskQueues) -> io::Result<()> {
        match frame {
            Frame::Connack { status: STATUS_OK } | Frame::Other => {}
            Frame::Connack { .. } => return Err(io::ErrorKind::ConnectionRefused.into()),
            Frame::Response { id, status, body } => self.host.complete_call(id, status, body),
            Frame::Message { kind, body } => {
                let path = match kind {
                    2 => "/plugin/persist_after",
                    3 => "/plugin/receive",
                    _ => return Ok(()),
                };
                self.spawn_handler(path, body, None, queues);
            }
            Frame::Request { id, path, body } => self.spawn_handler(&path, body, Some((id, frame_tx.clone())), queues),
        }
        Ok(())
    }

    /// Runs the handler of a request in a separate task, so that a panic ends only this task. `reply_to` has the id of
    /// the request and the queue for its response. It is `None` if the host expects no response.
    fn spawn_handler(
        &self,
        path: &str,
        body: Bytes,
        reply_to: Option<(u64, mpsc::Sender<Bytes>)>,
        queues: &mut TaskQueues,
    ) {
        let (queue, future) = match path {
            "/stop" => (None, Some(empty_response(Ok(())))),
            "/plugin/config_update" => {
                let result = self.configure(&body);
                if result.is_ok() {
                    self.notify_configured();
                }
                (None, Some(empty_response(result)))
            }
            "/plugin/config_check" => {
                let check = self.plugin.handlers.check_config.clone();
                let config = self.plugin.config.merge_json(&body);
                (
                    None,
                    check.map(|check| -> HandlerFuture<Bytes> {
                        Box::pin(async move { empty_response(check(&config?)).await })
                    }),
                )
            }
            _ => self.plugin.handlers.dispatch(&self.host, path, body),
        };
        let Some(future) = future else {
            if let Some((id, frame_tx)) = reply_to {
                frame_tx.try_send(frame::encode_response(id, STATUS_NOT_FOUND, b"no such path")).ok();
            }
            return;
        };
        let ordering = queue.map(|queue| enqueue(queues, queue));
        let busy_tx = self.busy_tx.clone();
        let stop_tx = (path == "/stop").then(|| self.stop_tx.clone());
        tokio::spawn(async move {
            let _busy_tx = busy_tx;
            let result = match ordering {
                Some((previous_done, _done)) => {
                    previous_done.await.ok();
                    tokio::spawn(future).await
                }
                None => tokio::spawn(future).await,
            };
            let (status, body) = match result {
                Ok(Ok(body)) => (STATUS_OK, body),
                Ok(Err(err)) => (STATUS_ERROR, err.to_string().into()),
                Err(_) => (STATUS_ERROR, Bytes::from_static(b"the plugin has panicked")),
            };
            if status != STATUS_OK {
                log_line(&format!("a call failed: {}", String::from_utf8_lossy(&body)));
            }
            if let Some((id, frame_tx)) = reply_to {
                frame_tx.send(frame::encode_response(id, status, &body)).await.ok();
            }
            if let Some(stop_tx) = stop_tx {
                stop_tx.send_replace(true);
            }
        });
    }
}

/// The tasks of one queue run in order. For each queue, this map has a receiver that completes when
/// the queue's last task has ended.
type TaskQueues = HashMap<String, oneshot::Receiver<()>>;

/// Adds a task to a queue. Returns a receiver that completes when the previous task has ended, and a sender that the
/// new task must drop when it ends.
fn enqueue(queues: &mut TaskQueues, queue: String) -> (oneshot::Receiver<()>, oneshot::Sender<()>) {
    queues.retain(|_, last| matches!(last.try_recv(), Err(oneshot::error::TryRecvError::Empty)));
    let (done_tx, done_rx) = oneshot::channel();
    // If the queue has no previous task, return a receiver that completes at once.
    let previous_done = queues.insert(queue, done_rx).unwrap_or_else(|| oneshot::channel().1);
    (previous_done, done_tx)
}

fn empty_response(result: std::result::Result<(), String>) -> HandlerFuture<Bytes> {
    Box::pin(async { Ok(result.map(|()| Bytes::new())?) })
}

impl Handlers {
    /// Names of the implemented methods, as the protocol spells them.
    fn methods(&self) -> Vec<String> {
        let implemented = [
            ("Send", self.send.is_some()),
            ("PersistAfter", self.persist_after.is_some()),
            ("Receive", self.receive.is_some()),
            ("Route", !self.routes.is_empty()),
            ("ConfigUpdate", self.configured.is_some()),
            ("ConfigCheck", self.check_config.is_some()),
        ];
        implemented.into_iter().filter(|(_, implemented)| *implemented).map(|(name, _)| name.to_owned()).collect()
    }

    /// Returns the queue of a request, and the future that handles it. Requests in the same queue are handled in order.
    /// The future is `None` if the plugin has no handler for the request, or if the request cannot be decoded.
    fn dispatch(&self, host: &Host, path: &str, body: Bytes) -> (Option<String>, Option<HandlerFuture<Bytes>>) {
        let host = host.clone();
        match path {
            "/plugin/send" => {
                let future = self.send.clone().map(|send| -> HandlerFuture<Bytes> {
                    Box::pin(async move { Ok(send(host, SendPacket::decode(body)?).await?.encode_to_vec().into()) })
                });
                (None, future)
            }
            "/plugin/persist_after" => {
                let Ok(batch) = MessageBatch::decode(body) else { return (None, None) };
                let queue = batch.messages.first().map(|message| message.channel_id.clone());
                let future = self.persist_after.as_ref().map(|handler| handler(host, batch.messages));
                (
                    queue,
                    future.map(|future| -> HandlerFuture<Bytes> {
                        Box::pin(async { future.await.map(|()| Bytes::new()) })
                    }),
                )
            }
            "/plugin/receive" => {
                let Ok(message) = RecvPacket::decode(body) else { return (None, None) };
                let queue = Some(format!("{}\n{}", message.to_uid, message.reply_channel_id()));
                let future = self.receive.as_ref().map(|handler| handler(host, message));
                (
                    queue,
                    future.map(|future| -> HandlerFuture<Bytes> {
                        Box::pin(async { future.await.map(|()| Bytes::new()) })
                    }),
                )
            }
            "/plugin/route" => {
                let routes = self.routes.clone();
                (
                    None,
                    Some(Box::pin(async move {
                        Ok(routes.dispatch(host, Request::decode(body)?).await?.encode_to_vec().into())
                    })),
                )
            }
            _ => (None, None),
        }
    }
}

/// Prints a line, which the host adds to its log.
fn log_line(line: &str) {
    // The error is ignored: the host may be gone.
    writeln!(io::stdout(), "{line}").ok();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_command_line_like_the_go_kit() {
        let parse = |args: &[&str]| parse_args(args.iter().map(|&arg| arg.to_owned()));
        let expected = (PathBuf::from("/run/p.sock"), PathBuf::from("/data/p"));
        assert_eq!(parse(&["--socket", "/run/p.sock", "--sandbox", "/data/p"]), expected);
        assert_eq!(parse(&["-socket=/run/p.sock", "--new", "-sandbox=/data/p"]), expected);
    }
}
