//! `Receive` hook: if a user is bound to a plugin and is offline, the plugin answers that user's messages
//! (`docs/reference/plugin-protocol.md` §6.3).
//!
//! Push workers report which receivers of a message were offline. The host passes the message to the plugin, and
//! normally does not wait for a response. The plugin sends its answer as a new message.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::time::{Instant, sleep, timeout};
use wk_link::item::{Body as _, OfflineNotice};
use wk_os::clock::{unix_ms, unix_ms_u64};
use wk_proto::wkplugin as plugin_pb;
use wk_telemetry::{Damaged, LogRateLimiter, OkOrReport as _};

use crate::calls::{CallStats, ReadyPlugin};
use crate::envelope::Envelope;
use crate::host::Host;
use crate::limits::{
    RECEIVE_DEDUP_CAPACITY, RECEIVE_INTERVAL_MIN, RECEIVE_POLL_INTERVAL, RECEIVE_READY_TIMEOUT, RECEIVE_REPLY_TIMEOUT,
};
use crate::receive_queue::{QueuedMessage, ReceiveQueue};
use crate::registry::Method;

/// Type of a message frame that contains a [`plugin_pb::RecvPacket`] and needs no answer.
const RECEIVE_MESSAGE_KIND: u32 = 3;

static DROP_LOG: LogRateLimiter = LogRateLimiter::every(Duration::from_secs(60));
static OVERFLOW_LOG: LogRateLimiter = LogRateLimiter::every(Duration::from_secs(60));

/// Messages that plugins should answer. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct ReceiveHookHandler {
    host: Host,
    /// Lock order: before the registry.
    queue: Arc<Mutex<ReceiveQueue>>,
    /// Recent messages. A push worker may report them again after a crash, and they are then ignored.
    recent: Arc<Mutex<RecentMessages>>,
}

/// Recent messages, by message id and uid.
#[derive(Debug, Default)]
struct RecentMessages {
    keys: HashSet<(i64, String)>,
    order: VecDeque<(i64, String)>,
}

impl RecentMessages {
    /// Remembers the message for this user. Returns false if it was already known.
    fn insert(&mut self, id: i64, uid: &str) -> bool {
        let is_new = self.keys.insert((id, uid.to_owned()));
        if is_new {
            self.order.push_back((id, uid.to_owned()));
            if self.order.len() > RECEIVE_DEDUP_CAPACITY
                && let Some(oldest) = self.order.pop_front()
            {
                self.keys.remove(&oldest);
            }
        }
        is_new
    }
}

/// Result of the search for the plugin that answers for a user.
enum PluginLookup {
    Ready(ReadyPlugin, bool),
    /// This plugin is bound to the user, but it is not ready yet.
    NotReady(String),
    NotBound,
}

impl ReceiveHookHandler {
    pub(crate) fn new(host: Host) -> Self {
        Self { host, queue: Arc::default(), recent: Arc::default() }
    }

    /// Handles a message. Returns false when it cannot be decoded.
    pub(crate) fn handle_item(&self, body: &[u8]) -> bool {
        let Some(notice) = OfflineNotice::decode(body).ok_or_report(Damaged::LinkItem, "offline notice") else {
            return false;
        };
        let bindings = self.host.bindings().get();
        // Ignore messages from users who are themselves bound to a plugin, because two plugins could answer each other
        // forever.
        if bindings.contains_key(notice.message.from_uid) && !self.host.config().bot_to_bot {
            return true;
        }
        let age = Duration::from_secs(u64::try_from(unix_ms() / 1000 - notice.timestamp_s).unwrap_or(0));
        let deadline = Instant::now() + RECEIVE_READY_TIMEOUT.saturating_sub(age);
        for uid in notice.receivers.iter().filter(|uid| bindings.contains_key(*uid)) {
            if !self.recent.lock().insert(notice.message.message_id, uid) {
                continue;
            }
            let plugin_no = match self.find_plugin(uid) {
                PluginLookup::Ready(ReadyPlugin { plugin_no, .. }, _) | PluginLookup::NotReady(plugin_no) => plugin_no,
                PluginLookup::NotBound => continue,
            };
            let packet = plugin_pb::RecvPacket {
                from_uid: notice.message.from_uid.to_owned(),
                to_uid: uid.to_owned(),
                channel_id: notice.channel_id.to_owned(),
                channel_type: notice.channel_type.0.into(),
                payload: Bytes::copy_from_slice(notice.message.payload),
            };
            self.enqueue(QueuedMessage { packet, plugin_no, deadline });
        }
        true
    }

    fn enqueue(&self, message: QueuedMessage) {
        self.update_stats(&message, |stats| stats.waiting += 1);
        let uid = message.packet.to_uid.clone();
        let mut queue = self.queue.lock();
        if queue.push(message) {
            // Cancel-safe: when the host ends, remaining messages are dropped.
            self.host
                .tasks()
                .spawn(self.host.shutdown_token().run_until_cancelled_owned(self.clone().deliver_all(uid)));
        }
        while let Some(evicted) = queue.evict() {
            self.count_drop(&evicted, "the queue is full");
        }
    }

    /// Delivers the messages for a user, until there are none.
    async fn deliver_all(self, uid: String) {
        let mut changes = self.host.watch_changes();
        while !self.queue.lock().close_if_empty(&uid) {
            changes.mark_unchanged();
            match self.find_plugin(&uid) {
                PluginLookup::Ready(target, reply_sync) => {
                    if let Some(message) = self.next_message(&uid, &target.plugin_no, reply_sync) {
                        self.update_stats(&message, |stats| stats.waiting = stats.waiting.saturating_sub(1));
                        self.send(&target, message.packet.encode_to_vec().into(), reply_sync).await;
                        sleep(RECEIVE_INTERVAL_MIN).await;
                        continue;
                    }
                }
                lookup => {
                    let now = Instant::now();
                    let is_unbound = matches!(lookup, PluginLookup::NotBound);
                    while let Some(message) =
                        self.queue.lock().pop(&uid, |message| is_unbound || message.deadline <= now)
                    {
                        self.count_drop(&message, "no plugin is ready");
                    }
                }
            }
            timeout(RECEIVE_POLL_INTERVAL, changes.changed()).await.ok();
        }
    }

    /// Takes the next message for which the plugin has capacity.
    fn next_message(&self, uid: &str, plugin_no: &str, reply_sync: bool) -> Option<QueuedMessage> {
        let mut queue = self.queue.lock();
        let mut registry = self.host.registry();
        let now = Instant::now();
        let limiter = &mut registry.get_mut(plugin_no)?.receive_limiter;
        let end = now + self.host.config().receive_time;
        queue.pop(uid, |message| reply_sync || limiter.try_start(&message.packet.from_uid, now, end))
    }

    fn count_drop(&self, message: &QueuedMessage, reason: &str) {
        self.host.metrics().dropped_messages.inc();
        self.update_stats(message, |stats| {
            stats.waiting = stats.waiting.saturating_sub(1);
            stats.dropped += 1;
        });
        if let Some(suppressed) = DROP_LOG.check() {
            let plugin_no = &message.plugin_no;
            let from_uid = &message.packet.from_uid;
            tracing::warn!(plugin_no, from_uid, reason, suppressed, "a message for the plugin of a user was dropped");
        }
    }

    fn update_stats(&self, message: &QueuedMessage, update: impl FnOnce(&mut CallStats)) {
        if let Some(plugin) = self.host.registry().get_mut(&message.plugin_no) {
            update(plugin.stats_mut(Method::Receive));
        }
    }

    /// Returns the plugin that answers for this user: the ready plugin with the highest priority. The flag in
    /// [`PluginLookup::Ready`] is true if the host must wait for the plugin's response.
    fn find_plugin(&self, uid: &str) -> PluginLookup {
        let bindings = self.host.bindings().get();
        let Some(bound_plugin_nos) = bindings.get(uid) else { return PluginLookup::NotBound };
        let registry = self.host.registry();
        let mut bound = None;
        let mut best: Option<(i32, ReadyPlugin, bool)> = None;
        for plugin in registry.iter().filter(|plugin| plugin.record.enabled && plugin.implements(Method::Receive)) {
            let record = &plugin.record;
            if !bound_plugin_nos.contains(&record.no) {
                continue;
            }
            bound = Some(&record.no);
            if let Ok(conn) = plugin.ready_conn(Instant::now())
                && best.as_ref().is_none_or(|(priority, ..)| record.priority > *priority)
            {
                best = Some((
                    record.priority,
                    ReadyPlugin { plugin_no: record.no.clone(), conn: conn.clone() },
                    record.reply_sync,
                ));
            }
        }
        match best {
            Some((_, target, reply_sync)) => PluginLookup::Ready(target, reply_sync),
            None => bound.cloned().map_or(PluginLookup::NotBound, PluginLookup::NotReady),
        }
    }

    async fn send(&self, target: &ReadyPlugin, packet: Bytes, reply_sync: bool) {
        let started_at = Instant::now();
        let result = if reply_sync {
            // The Go kit never answers this request, so a timeout counts as success. Waiting keeps the messages in
            // order.
            target.conn.call(Method::Receive.path(), packet, started_at + RECEIVE_REPLY_TIMEOUT).await.map(drop)
        } else {
            let timestamp_ms = unix_ms_u64();
            target.conn.send(&Envelope::Message { id: 0, kind: RECEIVE_MESSAGE_KIND, timestamp_ms, body: packet })
        };
        let failed = matches!(result, Err(ref err) if *err != crate::conn::CallError::Timeout);
        self.host.metrics().calls.at(Method::Receive as usize, usize::from(failed)).inc();
        if let Some(plugin) = self.host.registry().get_mut(&target.plugin_no) {
            plugin.stats_mut(Method::Receive).record(started_at.elapsed(), failed);
        }
    }
}

impl Host {
    /// Records that the Go kit in the process `pid` has dropped a message, because too many were in progress.
    pub(crate) fn record_overflow(&self, pid: u32) {
        let plugin_no = self.registry().find_by_pid(pid).map(|plugin| {
            plugin.stats_mut(Method::Receive).dropped += 1;
            plugin.record.no.clone()
        });
        if let Some(suppressed) = OVERFLOW_LOG.check() {
            tracing::warn!(
                plugin_no,
                suppressed,
                "a plugin is slower than plugin.receiveTime and has dropped a message: raise this setting"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_duplicates_within_capacity() {
        let mut recent = RecentMessages::default();
        assert!(recent.insert(1, "bot"));
        assert!(recent.insert(1, "other"));
        assert!(!recent.insert(1, "bot"));
        (2..).take(RECEIVE_DEDUP_CAPACITY).for_each(|id| assert!(recent.insert(id, "bot")));
        assert!(recent.insert(1, "bot"));
        assert_eq!(recent.keys.len(), RECEIVE_DEDUP_CAPACITY);
    }
}
