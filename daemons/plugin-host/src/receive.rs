//! `Receive` hook: if a user is bound to a plugin and is offline, the plugin answers that user's messages (`docs/protocol/plugins.md` §7.3).
//!
//! Push workers report which receivers of a message were offline. The host passes the message to the plugin, and normally does not wait for a
//! response. The plugin sends its answer as a new message.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use wk_link::item::{Body as _, Offline};
use wk_proto::wkplugin as kit;
use wk_rpc::clock::unix_ms;
use wk_telemetry::RateLimited;

use crate::calls::Callee;
use crate::envelope::Envelope;
use crate::host::Host;
use crate::lanes::Lanes;
use crate::limits::{RECEIVE_GAP, RECEIVE_REMEMBERED, RECEIVE_REPLY_WITHIN, RECEIVE_WAITING, RECEIVE_WITHIN};
use crate::registry::Method;

/// Type of a message frame that contains a [`kit::RecvPacket`] and needs no answer.
const RECEIVE: u32 = 3;

static DROPPED: RateLimited = RateLimited::every(Duration::from_secs(60));
static OVERFLOWED: RateLimited = RateLimited::every(Duration::from_secs(60));

/// A message to one user.
#[derive(Debug)]
struct Job {
    packet: Bytes,
    until: Instant,
}

/// Messages that plugins should answer. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Replies {
    host: Host,
    /// Waiting messages for each user, so that the plugin gets them in order.
    lanes: Arc<Lanes<String, Job>>,
    waiting: Arc<AtomicUsize>,
    /// Recent messages. A push worker may report them again after a crash, and they are then ignored.
    remembered: Arc<Mutex<Remembered>>,
}

/// Recent messages, by message id and uid.
#[derive(Debug, Default)]
struct Remembered {
    all: HashSet<(i64, String)>,
    order: VecDeque<(i64, String)>,
}

impl Remembered {
    /// Remembers the message for this user. Returns false if it was already known.
    fn first(&mut self, id: i64, uid: &str) -> bool {
        let first = self.all.insert((id, uid.to_owned()));
        if first {
            self.order.push_back((id, uid.to_owned()));
            if self.order.len() > RECEIVE_REMEMBERED
                && let Some(oldest) = self.order.pop_front()
            {
                self.all.remove(&oldest);
            }
        }
        first
    }
}

/// Result of the search for the plugin that answers for a user.
enum Answers {
    Now(Callee, bool),
    /// A plugin is bound to the user, but it is not ready yet.
    Later,
    Nobody,
}

impl Replies {
    pub(crate) fn new(host: Host) -> Self {
        Self { host, lanes: Arc::default(), waiting: Arc::default(), remembered: Arc::default() }
    }

    /// Handles a message. Returns false when it cannot be decoded.
    pub(crate) fn take(&self, body: &[u8]) -> bool {
        let Ok(x) = Offline::decode(body) else { return false };
        let bound = self.host.bindings().get();
        // Ignore messages from users who are themselves bound to a plugin, because two plugins could answer each other forever.
        if bound.contains_key(x.message.from_uid) && !self.host.config().bot_to_bot {
            return true;
        }
        let age = Duration::from_secs(u64::try_from(unix_ms() / 1000 - x.timestamp_s).unwrap_or(0));
        let until = Instant::now() + RECEIVE_WITHIN.saturating_sub(age);
        for uid in x.receivers.iter().filter(|uid| bound.contains_key(*uid)) {
            if !self.remembered.lock().first(x.message.message_id, uid) {
                continue;
            }
            if self.waiting.load(Ordering::Relaxed) >= RECEIVE_WAITING {
                drop_one("the queue is full");
                continue;
            }
            let packet = kit::RecvPacket {
                from_uid: x.message.from_uid.to_owned(),
                to_uid: uid.to_owned(),
                channel_id: x.channel_id.to_owned(),
                channel_type: x.channel_type.0.into(),
                payload: Bytes::copy_from_slice(x.message.payload),
            };
            self.waiting.fetch_add(1, Ordering::Relaxed);
            if let Some(first) = self.lanes.begin(uid.to_owned(), Job { packet: packet.encode_to_vec().into(), until }) {
                let (replies, uid) = (self.clone(), uid.to_owned());
                self.host.tasks().spawn(async move { replies.work(uid, first).await });
            }
        }
        true
    }

    async fn work(self, uid: String, first: Job) {
        let mut next = Some(first);
        while let Some(job) = next {
            // Cancel-safe: when the host ends, remaining messages are dropped.
            tokio::select! {
                () = self.hand_over(&uid, job) => {}
                () = self.host.ended() => return,
            }
            self.waiting.fetch_sub(1, Ordering::Relaxed);
            sleep(RECEIVE_GAP).await;
            next = self.lanes.next(&uid);
        }
    }

    async fn hand_over(&self, uid: &str, mut job: Job) {
        let (mut changes, mut placed) = (self.host.changes(), false);
        loop {
            changes.mark_unchanged();
            match self.answers(uid) {
                Answers::Nobody => return,
                Answers::Now(callee, waits) if waits || placed => return self.tell(&callee, job.packet, waits).await,
                Answers::Now(callee, _) => {
                    let (now, each) = (Instant::now(), self.host.config().receive_time);
                    let at = self.host.registry().get_mut(&callee.no).map_or(now, |plugin| plugin.pace.next(now, each));
                    placed = true;
                    if at > now {
                        sleep_until(at).await;
                        job.until = job.until.max(at + RECEIVE_WITHIN);
                    }
                    continue;
                }
                Answers::Later => {}
            }
            // Also poll, because there is no notification when a plugin's warm-up time ends.
            let soon = (Instant::now() + Duration::from_millis(200)).min(job.until);
            timeout_at(soon, changes.changed()).await.ok();
            if Instant::now() >= job.until {
                return drop_one("no plugin is ready");
            }
        }
    }

    /// Returns the plugin that answers for this user: the ready plugin with the highest priority. The flag in [`Answers::Now`] is true if the host
    /// must wait for the plugin's response.
    fn answers(&self, uid: &str) -> Answers {
        let bound = self.host.bindings().get();
        let Some(plugins) = bound.get(uid) else { return Answers::Nobody };
        let registry = self.host.registry();
        let mut known = false;
        let mut best: Option<(i32, Callee, bool)> = None;
        for plugin in registry.all().filter(|plugin| plugin.record.enabled && plugin.has(Method::Receive)) {
            let record = &plugin.record;
            if !plugins.contains(&record.no) {
                continue;
            }
            known = true;
            if let Ok(conn) = plugin.callable(Instant::now())
                && best.as_ref().is_none_or(|(priority, ..)| record.priority > *priority)
            {
                best = Some((record.priority, Callee { no: record.no.clone(), conn: conn.clone() }, record.reply_sync));
            }
        }
        match best {
            Some((_, callee, waits)) => Answers::Now(callee, waits),
            None if known => Answers::Later,
            None => Answers::Nobody,
        }
    }

    async fn tell(&self, callee: &Callee, packet: Bytes, waits: bool) {
        let began = Instant::now();
        let told = if waits {
            // The Go kit never answers this request, so a timeout counts as success. Waiting keeps the messages in order.
            callee.conn.call(Method::Receive.path(), packet, began + RECEIVE_REPLY_WITHIN).await.map(drop)
        } else {
            let timestamp_ms = u64::try_from(unix_ms()).unwrap_or(0);
            callee.conn.tell(&Envelope::Message { id: 0, kind: RECEIVE, timestamp_ms, body: packet })
        };
        let failed = matches!(told, Err(ref err) if *err != crate::conn::CallError::Timeout);
        self.host.metrics().calls.at(Method::Receive as usize, usize::from(failed)).inc();
        if let Some(plugin) = self.host.registry().get_mut(&callee.no) {
            plugin.tally(Method::Receive).note(began.elapsed(), failed);
        }
    }
}

impl Host {
    /// Records that the Go kit in the process `pid` has dropped a message, because too many were in progress.
    pub(crate) fn overflowed(&self, pid: u32) {
        let no = self.registry().at_pid(pid).map(|plugin| {
            plugin.tally(Method::Receive).dropped += 1;
            plugin.record.no.clone()
        });
        if let Some(suppressed) = OVERFLOWED.pass() {
            tracing::warn!(no, suppressed, "a plugin is slower than plugin.receiveTime and has dropped a message: raise this setting");
        }
    }
}

fn drop_one(why: &str) {
    if let Some(suppressed) = DROPPED.pass() {
        tracing::warn!(why, suppressed, "a message for the plugin of a user was dropped");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repetition_is_recognised_for_a_while() {
        let mut remembered = Remembered::default();
        assert!(remembered.first(1, "bot") && remembered.first(1, "other") && !remembered.first(1, "bot"));
        (2..).take(RECEIVE_REMEMBERED).for_each(|id| assert!(remembered.first(id, "bot")));
        assert!(remembered.first(1, "bot"));
        assert_eq!(remembered.all.len(), RECEIVE_REMEMBERED);
    }
}
