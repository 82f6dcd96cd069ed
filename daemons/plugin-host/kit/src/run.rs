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
    let (mut terminated, mut interrupted) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let (end, mut ended) = watch::channel(false);
    // Each handler task holds a clone of the sender, so the channel closes when all tasks have ended.
    let (busy, mut idle) = mpsc::channel::<()>(1);
    let life = Life { plugin, host, end, busy };
    // Cancel-safe: handlers run in separate tasks.
    tokio::select! {
        () = life.keep_connected(&socket) => {}
        _ = ended.wait_for(|ended| *ended) => {}
        _ = terminated.recv() => {}
        _ = interrupted.recv() => {}
    }
    let Life { plugin, host, busy, .. } = life;
    drop(busy);
    timeout(FINISH_WITHIN, idle.recv()).await.ok();
    if let Some(stop) = &plugin.does.stop {
        stop(host, ()).await?;
    }
    Ok(())
}

/// Parses `--socket PATH --sandbox FOLDER`, also with `=` or a single dash. Other arguments are ignored.
fn place(words: impl Iterator<Item = String>) -> (PathBuf, PathBuf) {
    let mut socket = PathBuf::from("plugin.sock");
    let mut folder = PathBuf::from(".");
    let mut words = words;
    while let Some(word) = words.next() {
        let (name, value) = word.split_once('=').map_or((word.as_str(), None), |(name, value)| (name, Some(value.to_owned())));
        match name.trim_start_matches('-') {
            "socket" => socket = value.or_else(|| words.next()).unwrap_or_default().into(),
            "sandbox" => folder = value.or_else(|| words.next()).unwrap_or_default().into(),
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
        let address = socket.to_str().and_then(|text| text.strip_prefix('@')).map_or(socket.to_owned(), |name| format!("\0{name}").into());
        let (mut pause, mut is_set_up) = (PAUSES.0, false);
        loop {
            if let Ok(stream) = UnixStream::connect(&address).await {
                pause = PAUSES.0;
                if let Err(err) = self.talk(stream, &mut is_set_up).await {
                    say(&format!("disconnected: {err}"));
                }
                self.host.connected(None);
            }
            sleep(pause).await;
            pause = (pause * 2).min(PAUSES.1);
        }
    }

    /// Serves one connection until it ends.
    async fn talk(&self, stream: UnixStream, is_set_up: &mut bool) -> io::Result<()> {
        let (mut read, mut write) = stream.into_split();
        let (out, mut waiting) = mpsc::channel::<Bytes>(OUT_MAX);
        self.host.connected(Some(out.clone()));
        let speak = async {
            while let Some(frame) = waiting.recv().await {
                write.write_all(&frame).await?;
            }
            Ok(())
        };
        let listen = async {
            out.send(frame::connect(self.host.next_id(), &self.plugin.no)).await.ok();
            let mut bytes = BytesMut::new();
            let mut heard = Instant::now();
            let mut lanes = HashMap::new();
            let mut beat = heard + BEAT_EVERY;
            let mut register = Some(Box::pin(self.register(is_set_up)));
            loop {
                // Cancel-safe: bytes are in the buffer or still in the socket.
                tokio::select! {
                    read = read.read_buf(&mut bytes) => {
                        if read? == 0 {
                            return Err(io::ErrorKind::UnexpectedEof.into());
                        }
                        heard = Instant::now();
                        beat = heard + BEAT_EVERY;
                    }
                    () = sleep_until(beat) => {
                        if heard.elapsed() >= SILENCE_MAX {
                            return Err(io::ErrorKind::TimedOut.into());
                        }
                        out.send(Bytes::from_static(&HEARTBEAT)).await.ok();
                        beat = Instant::now() + BEAT_EVERY;
                    }
                    () = async { register.as_mut().expect("checked by the guard").await }, if register.is_some() => register = None,
                }
                while let Some(frame) = frame::take(&mut bytes)? {
                    self.hear(frame, &out, &mut lanes)?;
                }
            }
        };
        // Cancel-safe: the connection ends when either future completes.
        tokio::select! {
            end = listen => end,
            end = speak => end,
        }
    }

    /// Registers the plugin, and retries until that succeeds. After the first registration it also calls the setup handler.
    async fn register(&self, is_set_up: &mut bool) {
        let Plugin { no, version, priority, config, does, .. } = &self.plugin;
        let name = std::env::current_exe().ok().and_then(|exe| Some(exe.file_name()?.to_string_lossy().into_owned()));
        let info = Info {
            no: no.clone(),
            name: name.unwrap_or_default(),
            methods: does.methods(),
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
                    let news = !started.config.is_empty() && self.configure(&started.config).is_ok();
                    let begin = if *is_set_up { None } else { does.setup.as_ref() };
                    let failed = match begin {
                        Some(setup) => setup(self.host.clone(), ()).await.err(),
                        None => None,
                    };
                    match failed {
                        None => {
                            // The host waits for this line before it calls the plugin, or until the warm-up time has passed.
                            say(&format!("{no}: auth success"));
                            if news && *is_set_up {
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

    fn configure(&self, sent: &[u8]) -> std::result::Result<(), String> {
        let config = self.plugin.config.with(sent);
        config.map(|config| self.host.configured(config)).inspect_err(|err| say(&format!("the configuration was rejected: {err}")))
    }

    fn tell_configured(&self) {
        if let Some(told) = &self.plugin.does.configured {
            tokio::spawn(told(self.host.clone(), ()));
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

    /// Runs the handler of a request in a separate task, so that a panic ends only this task. `answer` has the id of the request and the queue for
    /// its response. It is `None` if the host expects no response.
    fn serve(&self, path: &str, body: Bytes, answer: Option<(u64, mpsc::Sender<Bytes>)>, lanes: &mut Lanes) {
        let (lane, work) = match path {
            "/stop" => (None, Some(nothing())),
            "/plugin/config_update" => {
                let taken = self.configure(&body);
                if taken.is_ok() {
                    self.tell_configured();
                }
                (None, Some(Box::pin(async { taken.map(|()| Bytes::new()).map_err(Into::into) }) as Answer<Bytes>))
            }
            _ => self.plugin.does.work(&self.host, path, body),
        };
        let Some(work) = work else {
            if let Some((id, out)) = answer {
                out.try_send(frame::response(id, UNKNOWN, b"no such path")).ok();
            }
            return;
        };
        let turn = lane.map(|lane| take_turn(lanes, lane));
        let (busy, end) = (self.busy.clone(), (path == "/stop").then(|| self.end.clone()));
        tokio::spawn(async move {
            let _busy = busy;
            let done = match turn {
                Some((before, _done)) => {
                    before.await.ok();
                    tokio::spawn(work).await
                }
                None => tokio::spawn(work).await,
            };
            let (status, body) = match done {
                Ok(Ok(body)) => (OK, body),
                Ok(Err(err)) => (FAILED, err.to_string().into()),
                Err(_) => (FAILED, Bytes::from_static(b"the plugin has panicked")),
            };
            if status != OK {
                say(&format!("a call failed: {}", String::from_utf8_lossy(&body)));
            }
            if let Some((id, out)) = answer {
                out.send(frame::response(id, status, &body)).await.ok();
            }
            if let Some(end) = end {
                end.send_replace(true);
            }
        });
    }
}

/// A *lane* is a sequence of tasks that must run in order. For each lane, this map has a receiver that completes when the lane's last task has ended.
type Lanes = HashMap<String, oneshot::Receiver<()>>;

/// Adds a task to a lane. Returns a receiver that completes when the previous task has ended, and a sender that the new task must drop when it ends.
fn take_turn(lanes: &mut Lanes, lane: String) -> (oneshot::Receiver<()>, oneshot::Sender<()>) {
    lanes.retain(|_, last| matches!(last.try_recv(), Err(oneshot::error::TryRecvError::Empty)));
    let (done, is_done) = oneshot::channel();
    // If the lane has no previous task, return a receiver that completes at once.
    let before = lanes.insert(lane, is_done).unwrap_or_else(|| oneshot::channel().1);
    (before, done)
}

fn nothing() -> Answer<Bytes> {
    Box::pin(async { Ok(Bytes::new()) })
}

impl Does {
    /// Names of the implemented methods, as the protocol spells them.
    fn methods(&self) -> Vec<String> {
        let does = [
            ("Send", self.send.is_some()),
            ("PersistAfter", self.persist_after.is_some()),
            ("Receive", self.receive.is_some()),
            ("Route", !self.routes.is_empty()),
            ("ConfigUpdate", self.configured.is_some()),
        ];
        does.into_iter().filter(|(_, does)| *does).map(|(name, _)| name.to_owned()).collect()
    }

    /// Returns the lane of a request, and the future that handles it. Requests in the same lane are handled in order. The future is `None` if the
    /// plugin has no handler for the request, or if the request cannot be decoded.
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
                let work = self.persist_after.as_ref().map(|told| told(host, batch.messages));
                (lane, work.map(|work| -> Answer<Bytes> { Box::pin(async { work.await.map(|()| Bytes::new()) }) }))
            }
            "/plugin/receive" => {
                let Ok(message) = RecvPacket::decode(body) else { return (None, None) };
                let lane = Some(format!("{}\n{}", message.to_uid, message.answer_to()));
                let work = self.receive.as_ref().map(|told| told(host, message));
                (lane, work.map(|work| -> Answer<Bytes> { Box::pin(async { work.await.map(|()| Bytes::new()) }) }))
            }
            "/plugin/route" => {
                let routes = self.routes.clone();
                (None, Some(Box::pin(async move { Ok(routes.answer(host, Request::decode(body)?).await?.encode_to_vec().into()) })))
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
    fn the_command_line_is_that_of_the_original() {
        let of = |words: &[&str]| place(words.iter().map(|&word| word.to_owned()));
        let wanted = (PathBuf::from("/run/p.sock"), PathBuf::from("/data/p"));
        assert_eq!(of(&["--socket", "/run/p.sock", "--sandbox", "/data/p"]), wanted);
        assert_eq!(of(&["-socket=/run/p.sock", "--new", "-sandbox=/data/p"]), wanted);
    }
}
