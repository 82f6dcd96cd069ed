//! `PersistAfter`: sends every stored message to the plugins that ask for it, at least once, even after crashes (`docs/protocol/plugins.md` §7.4).
//!
//! Each of these plugins has its own cursor in the *journal*, the cluster's log of stored messages. A *feed* is a task that reads the journal and
//! delivers the batches. The cursor advances when the plugin answers. So batches are always sent as requests, even to plugins that asked for one-way
//! messages. The Go kit answers such requests in both cases.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use futures_util::future::join_all;
use prost::Message as _;
use prost::encoding::{WireType, encode_key, encode_varint};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use wk_journal::{
    Batch, Consumer, Failure, Followers, Following, Message, Meters, Pace, Patience, Registered, Replay, Scope, Terms, Trouble,
};
use wk_link::record::Stored;
use wk_proto::cluster::v1 as cluster;
use wk_proto::wkplugin as kit;
use wk_rpc::ClusterData;
use wk_rpc::backoff::Backoff;

use crate::conn::CallError;
use crate::host::Host;
use crate::limits::{PERSIST_AWAY_AFTER, PERSIST_BYTES, PERSIST_KEPT_FOR, PERSIST_MESSAGES, PERSIST_TRIES, PERSIST_WITHIN};
use crate::registry::Method;

/// Name of the cursors that keep already delivered messages in the journal, so that operators can replay them.
const KEPT: &str = "plugins/kept";

/// Returns the consumer name of a plugin, under which its cursors and dead letters are stored.
fn consumer(no: &str) -> String {
    format!("plugin:{no}")
}

/// Extracts the `plugin_no` from a consumer name.
pub(crate) fn number(consumer: &str) -> Option<&str> {
    consumer.strip_prefix("plugin:")
}

/// Name of the cursors for a plugin's replay.
fn replay(no: &str) -> String {
    wk_journal::replay::cursors(&consumer(no))
}

/// Runs feeds for each plugin with `PersistAfter`, from its first registration until it is removed. `replay_for` is how long delivered messages are
/// kept for replays.
pub(crate) async fn keep_following(host: Host, data: ClusterData, replay_for: Duration, stop: CancellationToken) {
    let scope = Scope { tasks: TaskTracker::new(), stop: stop.clone() };
    let followers = Followers::new(Arc::new(data), &scope.tasks, &stop);
    let mut changes = host.changes();
    let mut pause = Backoff::default();
    let mut kept = Kept { followers: followers.clone(), time: replay_for, running: None, released: false };
    while !stop.is_cancelled() {
        changes.mark_unchanged();
        let wanted: Vec<String> =
            host.registry().all().filter(|plugin| plugin.has(Method::PersistAfter)).map(|plugin| plugin.record.no.clone()).collect();
        let mut again = None;
        let new: Vec<_> = wanted.iter().filter(|no| !host.archiving().contains_key(*no)).cloned().collect();
        for no in new {
            match follow(&host, &followers, &no, &stop).await {
                Ok(one) => {
                    host.archiving().insert(no.clone(), Arc::new(one));
                    host.follows(&no);
                }
                Err(err) => {
                    tracing::warn!(no, %err, "plugin cannot follow the journal yet");
                    again = Some(pause.pause());
                }
            }
        }
        let gone: Vec<_> = host.archiving().keys().filter(|no| !wanted.contains(no)).cloned().collect();
        for no in gone {
            let one = host.archiving().remove(&no);
            if let Some(one) = one {
                one.end().await;
            }
            if let Err(err) = forget(&followers, &no).await {
                tracing::warn!(no, %err, "cursors of a removed plugin cannot be deleted");
            }
        }
        let released = release(&host, &followers, &wanted).await;
        if !kept.want(!wanted.is_empty(), &scope).await || !released {
            again = Some(pause.pause());
        }
        // Cancel-safe: all futures only wait.
        tokio::select! {
            _ = changes.changed() => {}
            () = sleep(again.unwrap_or_default()), if again.is_some() => {}
            () = stop.cancelled() => {}
        }
    }
    let running = std::mem::take(&mut *host.archiving());
    join_all(running.values().map(|one| one.end())).await;
    scope.tasks.close();
    scope.tasks.wait().await;
}

/// Removes the cursors of removed plugins, so that the journal keeps no messages for them. Also completes removals that a crash has interrupted.
/// Returns false if it must be retried.
async fn release(host: &Host, followers: &Followers, wanted: &[String]) -> bool {
    let leaving = host.leaving().await.unwrap_or_else(|err| {
        tracing::warn!(%err, "records of plugins cannot be read");
        Vec::new()
    });
    let mut all = true;
    for no in leaving {
        // If the plugin has registered again, keep its cursors, so that it continues where it stopped.
        let removed = if wanted.contains(&no) { Ok(()) } else { forget(followers, &no).await };
        let done = match removed {
            Ok(()) => host.left(no.clone()).await.map_err(|err| err.to_string()),
            Err(err) => Err(err.to_string()),
        };
        if let Err(err) = done {
            tracing::warn!(no, err, "cursors of a removed plugin cannot be deleted");
            all = false;
        }
    }
    all
}

async fn forget(followers: &Followers, no: &str) -> Result<(), wk_rpc::CallError> {
    followers.remove(&replay(no)).await?;
    followers.remove(&consumer(no)).await.map(drop)
}

/// Keeps accepted messages in the journal for replays, as long as any plugin gets stored messages.
struct Kept {
    followers: Followers,
    time: Duration,
    running: Option<(CancellationToken, JoinHandle<()>)>,
    /// True once the cursors for replays are removed, including those from an earlier run of the host.
    released: bool,
}

impl Kept {
    /// Starts or stops keeping messages. Returns false if it must be retried.
    async fn want(&mut self, wanted: bool, scope: &Scope) -> bool {
        if wanted && !self.time.is_zero() {
            if self.running.is_none() {
                let followers = self.followers.clone();
                let time = self.time;
                let stop = scope.stop.child_token();
                let stopped = stop.clone();
                let task = scope.tasks.spawn(async move { followers.keep(KEPT, time, &stopped).await });
                (self.running, self.released) = (Some((stop, task)), false);
            }
            return true;
        }
        if let Some((stop, task)) = self.running.take() {
            stop.cancel();
            // The error is ignored: a panic would already have ended the process.
            task.await.ok();
        }
        if !self.released {
            // Cancel-safe: the next run of the host removes any cursors that are left.
            self.released = scope.stop.run_until_cancelled(self.followers.remove(KEPT)).await.is_some_and(|removed| removed.is_ok());
        }
        self.released
    }
}

/// A plugin that gets stored messages.
#[derive(Debug)]
pub(crate) struct Archiving {
    pub(crate) archive: Arc<Archive>,
    /// Feeds for new messages.
    pub(crate) live: Following,
    /// Feeds for old messages that are sent again.
    again: Replay,
    terms: Terms,
    scope: Scope,
}

impl Archiving {
    /// Sends the messages that were stored since `from_ms` again, in parallel with new ones. Returns the time of the oldest message that is still
    /// kept. Unit: ms since 1970.
    pub(crate) async fn replay(&self, from_ms: u64) -> Result<u64, wk_rpc::CallError> {
        let start = |registered, _| once_more(registered, &self.archive, self.terms.clone(), &self.scope);
        self.again.begin(from_ms, start).await
    }

    async fn end(&self) {
        self.scope.stop.cancel();
        self.scope.tasks.close();
        self.scope.tasks.wait().await;
    }
}

fn once_more(registered: Registered, archive: &Arc<Archive>, mut terms: Terms, scope: &Scope) -> Following {
    // Never skip replayed messages because of their age.
    terms.patience.keep_for = Duration::MAX;
    registered.start(Arc::clone(archive) as Arc<dyn Consumer>, terms, scope)
}

async fn follow(host: &Host, followers: &Followers, no: &str, stop: &CancellationToken) -> Result<Archiving, wk_rpc::CallError> {
    let registered = followers.register(&consumer(no)).await?;
    let unfinished = followers.unfinished(&replay(no)).await?;
    let scope = Scope { tasks: TaskTracker::new(), stop: stop.child_token() };
    let archive = Arc::new(Archive { host: host.clone(), no: no.to_owned(), stop: scope.stop.clone() });
    let pace = Pace { messages: PERSIST_MESSAGES, bytes: PERSIST_BYTES, interval: Duration::ZERO };
    let meters = Meters { pending: host.metrics().waiting.clone(), unreadable: host.metrics().unreadable.clone() };
    let event = Method::PersistAfter.name().to_owned();
    let patience = Patience { refusals: PERSIST_TRIES, keep_for: PERSIST_KEPT_FOR, endpoint: consumer(no), event };
    let terms = Terms { pace, patience, meters };
    let live = registered.start(Arc::clone(&archive) as Arc<dyn Consumer>, terms.clone(), &scope);
    let unfinished = unfinished.map(|left| once_more(left, &archive, terms.clone(), &scope));
    let again = Replay::new(followers.clone(), &consumer(no), unfinished);
    Ok(Archiving { archive, live, again, terms, scope })
}

/// A plugin as a consumer of the journal.
pub(crate) struct Archive {
    host: Host,
    no: String,
    stop: CancellationToken,
}

impl std::fmt::Debug for Archive {
    /// Omits `host`, because the host contains this value and the output would never end.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Archive").field("no", &self.no).finish_non_exhaustive()
    }
}

impl Archive {
    /// Sends messages to the plugin. `patience`: how long to wait until the plugin can be called.
    pub(crate) async fn offer(&self, batch: &Batch<'_>, patience: Duration) -> Result<(), Failure> {
        let ready = timeout(patience, self.host.callee_at_last(&self.no));
        let Some(Ok(callee)) = self.stop.run_until_cancelled(ready).await else {
            return Err(Failure { trouble: Trouble::Away, reason: "the plugin is away".into(), retry_after: None });
        };
        let mut channels: BTreeMap<(&str, u32), Vec<&Message>> = BTreeMap::new();
        for message in &batch.messages {
            channels.entry((&message.channel.id, message.channel.r#type)).or_default().push(message);
        }
        let until = Instant::now() + PERSIST_WITHIN;
        let calls = channels.into_values().map(|messages| self.host.call(&callee, Method::PersistAfter, self::batch(&messages), until));
        let answers: Result<Vec<Bytes>, CallError> = join_all(calls).await.into_iter().collect();
        answers.map(drop).map_err(|err| failure(&err))
    }
}

#[tonic::async_trait]
impl Consumer for Archive {
    fn messages(&self, entry: &cluster::JournalEntry) -> Option<Vec<Message>> {
        let channel = Arc::new(entry.channel.clone()?);
        let message = |stored: &Stored<'_>| Message::new(entry, &channel, stored, 0, kit_message(&channel, stored).encode_to_vec().into());
        Some(Stored::read_all(&entry.records).ok()?.iter().map(message).collect())
    }

    /// Returns an error if the plugin stays unavailable, instead of waiting forever. The feed can then skip messages that are too old, and also newer
    /// ones if the disk is nearly full.
    async fn take(&self, batch: &Batch<'_>) -> Result<(), Failure> {
        self.offer(batch, PERSIST_AWAY_AFTER).await
    }

    fn gave_up(&self, messages: u64) {
        if let Some(plugin) = self.host.registry().get_mut(&self.no) {
            plugin.tally(Method::PersistAfter).dropped += messages;
        }
    }
}

/// Converts the error of a call. The result tells the feed what to do with the messages.
fn failure(err: &CallError) -> Failure {
    let trouble = match err {
        CallError::Busy => Trouble::Away,
        CallError::Timeout => Trouble::TooMuch,
        CallError::Failed(_) => Trouble::Refused,
        // It is unclear whether the plugin has handled the messages. They may even have crashed it.
        CallError::Disconnected | CallError::Unreadable => Trouble::Unclear,
    };
    Failure { trouble, reason: err.to_string(), retry_after: None }
}

/// Converts a stored message for plugins.
fn kit_message(channel: &cluster::ChannelRef, stored: &Stored<'_>) -> kit::Message {
    let message = &stored.message;
    kit::Message {
        message_id: message.message_id,
        message_seq: stored.message_seq,
        client_msg_no: message.client_msg_no.to_owned(),
        stream_no: message.stream_no.to_owned(),
        stream_id: 0,
        timestamp: u32::try_from(stored.timestamp_s).unwrap_or(0),
        from: message.from_uid.to_owned(),
        channel_id: channel.id.clone(),
        channel_type: channel.r#type,
        topic: message.topic.to_owned(),
        payload: Bytes::copy_from_slice(message.payload),
    }
}

/// Encodes a [`kit::MessageBatch`] from encoded messages.
fn batch(messages: &[&Message]) -> Bytes {
    let mut out = BytesMut::with_capacity(messages.iter().map(|message| message.body.len() + 8).sum());
    for message in messages {
        encode_key(1, WireType::LengthDelimited, &mut out);
        encode_varint(message.body.len() as u64, &mut out);
        out.put_slice(&message.body);
    }
    out.freeze()
}

#[cfg(test)]
mod tests {
    use tokio::sync::watch;
    use wk_config::{ByteSize, Env, Plugin};
    use wk_rpc::http::ApiHttp;
    use wk_rpc::{Table, TableWatch};
    use wk_types::NodeId;

    use super::*;
    use crate::conn::Conn;
    use crate::envelope::{Envelope, Status};
    use crate::frames::{self, Frame};
    use crate::host::Given;
    use crate::metrics::PluginMetrics;
    use crate::node_api::NodeApi;
    use crate::programs::{Keeper, Rules};
    use crate::record::Records;
    use crate::socket::Address;

    fn message(channel: &Arc<cluster::ChannelRef>, seq: u64) -> Message {
        let body = kit::Message { message_seq: seq, payload: "hi".into(), ..kit::Message::default() }.encode_to_vec().into();
        Message {
            channel: Arc::clone(channel),
            seq,
            id: 1,
            timestamp_s: 1,
            lane: 0,
            body,
            change: wk_proto::cluster::v1::MessageChange::Unspecified,
            version: 0,
        }
    }

    #[test]
    fn a_batch_is_what_the_kit_reads() {
        let channel = Arc::new(cluster::ChannelRef { id: "u2@u1".into(), r#type: 1 });
        let bodies = [message(&channel, 1), message(&channel, 2)];
        let decoded = kit::MessageBatch::decode(batch(&bodies.iter().collect::<Vec<_>>())).unwrap();
        assert_eq!(decoded.messages.iter().map(|message| message.message_seq).collect::<Vec<_>>(), [1, 2]);
    }

    /// Creates a host without a node.
    fn host(folder: &std::path::Path) -> Host {
        let table = || TableWatch::from_channel(watch::channel(Arc::new(Table::default())).1);
        let rules = Rules {
            folder: folder.join("plugins"),
            data: folder.join("data"),
            fenced: false,
            stop_within: Duration::ZERO,
            memory: (ByteSize::mib(1), Vec::new()),
            env: Vec::new(),
            inherited: Env::default(),
        };
        let given = Given {
            node: NodeId(1),
            address: Address::of(&folder.join("plugin.sock")),
            config: Plugin { warmup: Duration::ZERO, ..Plugin::default() },
            data: folder.join("data"),
            records: Arc::new(Records::open(&folder.join("records")).unwrap()),
            programs: Arc::new(Keeper::new(rules)),
            node_api: NodeApi(ApiHttp::new(table())),
            metrics: PluginMetrics::register(&wk_telemetry::Metrics::new()),
            cluster: ClusterData::connect(table()),
        };
        Host::new(given).unwrap()
    }

    /// Answers the next call.
    async fn answer(conn: &Conn, status: Status) {
        let mut bytes = BytesMut::new();
        conn.outbox().next(&mut bytes).await;
        let Some(Frame::Content(kind, content)) = frames::take(&mut bytes, 1 << 20).unwrap() else { unreachable!("a request") };
        let Ok(Envelope::Request { id, .. }) = Envelope::decode(kind, content) else { unreachable!("a request") };
        assert!(conn.answered(id, status, Bytes::from_static(b"the database is down")));
    }

    /// The plugin host only reports each failure, and the feed decides whether to retry or drop the messages.
    #[tokio::test(start_paused = true)]
    async fn a_plugin_that_takes_nothing_leaves_its_messages_to_the_feed() {
        let dir = tempfile::tempdir().unwrap();
        let host = host(dir.path());
        let archive = Archive { host: host.clone(), no: "a".into(), stop: CancellationToken::new() };
        let messages = [message(&Arc::default(), 1)];
        let all = Batch::of(&messages);
        assert_eq!(archive.take(&all).await.unwrap_err().trouble, Trouble::Away);
        let conn = Conn::new(None, Arc::clone(host.ids()));
        let info = kit::PluginInfo { no: "a".into(), methods: vec!["PersistAfter".into()], ..kit::PluginInfo::default() };
        host.register(&conn, "a", info).unwrap();
        for _ in 0..2 * PERSIST_TRIES {
            let (refused, ()) = tokio::join!(archive.take(&all), answer(&conn, Status::ERROR));
            let Failure { trouble, reason, .. } = refused.unwrap_err();
            assert!(trouble == Trouble::Refused && reason.contains("database"), "{reason}");
        }
        let (taken, ()) = tokio::join!(archive.take(&all), answer(&conn, Status::OK));
        assert_eq!(taken, Ok(()));
    }
}
