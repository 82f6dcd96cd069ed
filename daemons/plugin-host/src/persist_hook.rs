//! `PersistAfter`: sends every stored message to the plugins that ask for it, at least once, even after crashes
//! (`docs/reference/plugin-protocol.md` §6.4).
//!
//! Each of these plugins has its own cursor in the *journal*, the cluster's log of stored messages. A *feed* is a task
//! that reads the journal and delivers the batches. The cursor advances when the plugin answers. So batches are always
//! sent as requests, even to plugins that asked for one-way messages. The Go kit answers such requests in both cases.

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
    Batch, BatchLimits, Consumer, ConsumerConfig, ConsumerRegistry, DeadLetterPolicy, Failure, FailureKind,
    FeedMetrics, Message, Registration, Replay, Subscription, TaskScope,
};
use wk_link::record::StoredMessage;
use wk_proto::cluster::v1 as cluster;
use wk_proto::{search_plugin, wkplugin as plugin_pb};
use wk_rpc::ClusterDataClient;
use wk_rpc::limits::RECONNECT_BACKOFF;

use crate::conn::CallError;
use crate::host::Host;
use crate::limits::{
    PERSIST_BYTES_MAX, PERSIST_MESSAGES_MAX, PERSIST_READY_TIMEOUT, PERSIST_REFUSALS_MAX, PERSIST_RETENTION,
    PERSIST_TIMEOUT,
};
use crate::registry::Method;
use crate::search_index;

/// Name of the cursors that keep already delivered messages in the journal, so that operators can replay them.
const RETENTION_CONSUMER: &str = "plugins/kept";

/// Returns the consumer name of a plugin, under which its cursors and dead letters are stored.
pub(crate) fn consumer_name(plugin_no: &str) -> String {
    format!("plugin:{plugin_no}")
}

/// Extracts the `plugin_no` from a consumer name.
pub(crate) fn parse_consumer_name(name: &str) -> Option<&str> {
    name.strip_prefix("plugin:")
}

/// Name of the cursors for a plugin's replay.
fn replay_consumer_name(plugin_no: &str) -> String {
    wk_journal::replay::consumer_name(&consumer_name(plugin_no))
}

/// Runs feeds for each plugin with `PersistAfter`, from its first registration until it is removed. `replay_retention`
/// is how long delivered messages are kept for replays.
pub(crate) async fn manage_subscriptions(
    host: Host,
    cluster: ClusterDataClient,
    replay_retention: Duration,
    stop: CancellationToken,
) {
    let scope = TaskScope { tasks: TaskTracker::new(), stop: stop.clone() };
    let consumers = ConsumerRegistry::new(Arc::new(cluster), &scope.tasks, &stop);
    let mut changes = host.watch_changes();
    let mut backoff = RECONNECT_BACKOFF;
    let mut retention = ReplayRetention {
        consumers: consumers.clone(),
        duration: replay_retention,
        task: None,
        cursors_removed: false,
    };
    while !stop.is_cancelled() {
        changes.mark_unchanged();
        let subscribers: Vec<String> = host
            .registry()
            .iter()
            .filter(|plugin| plugin.implements(Method::PersistAfter))
            .map(|plugin| plugin.record.no.clone())
            .collect();
        let mut retry_after = None;
        let added: Vec<_> =
            subscribers.iter().filter(|plugin_no| !host.subscriptions().contains_key(*plugin_no)).cloned().collect();
        for plugin_no in added {
            match subscribe(&host, &consumers, &plugin_no, &stop).await {
                Ok(subscription) => {
                    host.subscriptions().insert(plugin_no.clone(), Arc::new(subscription));
                    host.mark_subscribed(&plugin_no);
                }
                Err(err) => {
                    tracing::warn!(plugin_no, %err, "plugin cannot follow the journal yet");
                    retry_after = Some(backoff.next_delay());
                }
            }
        }
        let removed: Vec<_> =
            host.subscriptions().keys().filter(|plugin_no| !subscribers.contains(plugin_no)).cloned().collect();
        for plugin_no in removed {
            let subscription = host.subscriptions().remove(&plugin_no);
            if let Some(subscription) = subscription {
                subscription.shutdown().await;
            }
            if let Err(err) = remove_cursors(&consumers, &plugin_no).await {
                tracing::warn!(plugin_no, %err, "cursors of a removed plugin cannot be deleted");
            }
        }
        let removals_done = finish_removals(&host, &consumers, &subscribers).await;
        if !retention.set_enabled(!subscribers.is_empty(), &scope).await || !removals_done {
            retry_after = Some(backoff.next_delay());
        }
        // Cancel-safe: all futures only wait.
        tokio::select! {
            _ = changes.changed() => {}
            () = sleep(retry_after.unwrap_or_default()), if retry_after.is_some() => {}
            () = stop.cancelled() => {}
        }
    }
    let active = std::mem::take(&mut *host.subscriptions());
    join_all(active.values().map(|subscription| subscription.shutdown())).await;
    scope.tasks.close();
    scope.tasks.wait().await;
}

/// Removes the cursors of removed plugins, so that the journal keeps no messages for them. Also completes removals that
/// a crash has interrupted. Returns false if it must be retried.
async fn finish_removals(host: &Host, consumers: &ConsumerRegistry, subscribers: &[String]) -> bool {
    let pending = host.pending_removals().await.unwrap_or_else(|err| {
        tracing::warn!(%err, "records of plugins cannot be read");
        Vec::new()
    });
    let mut all_done = true;
    for plugin_no in pending {
        // If the plugin has registered again, keep its cursors, so that it continues where it stopped.
        let result =
            if subscribers.contains(&plugin_no) { Ok(()) } else { remove_cursors(consumers, &plugin_no).await };
        let finished = match result {
            Ok(()) => host.finish_removal(plugin_no.clone()).await.map_err(|err| err.to_string()),
            Err(err) => Err(err.to_string()),
        };
        if let Err(err) = finished {
            tracing::warn!(plugin_no, err, "cursors of a removed plugin cannot be deleted");
            all_done = false;
        }
    }
    all_done
}

async fn remove_cursors(consumers: &ConsumerRegistry, plugin_no: &str) -> Result<(), wk_rpc::CallError> {
    consumers.remove(&replay_consumer_name(plugin_no)).await?;
    consumers.remove(&consumer_name(plugin_no)).await.map(drop)
}

/// Keeps accepted messages in the journal for replays, as long as any plugin gets stored messages.
struct ReplayRetention {
    consumers: ConsumerRegistry,
    duration: Duration,
    task: Option<(CancellationToken, JoinHandle<()>)>,
    /// True once the cursors for replays are removed, including those from an earlier run of the host.
    cursors_removed: bool,
}

impl ReplayRetention {
    /// Starts or stops keeping messages. Returns false if it must be retried.
    async fn set_enabled(&mut self, enabled: bool, scope: &TaskScope) -> bool {
        if enabled && !self.duration.is_zero() {
            if self.task.is_none() {
                let consumers = self.consumers.clone();
                let duration = self.duration;
                let stop = scope.stop.child_token();
                let task_stop = stop.clone();
                let task = scope
                    .tasks
                    .spawn(async move { consumers.retain_for(RETENTION_CONSUMER, duration, &task_stop).await });
                (self.task, self.cursors_removed) = (Some((stop, task)), false);
            }
            return true;
        }
        if let Some((stop, task)) = self.task.take() {
            stop.cancel();
            // The error is ignored: a panic would already have ended the process.
            task.await.ok();
        }
        if !self.cursors_removed {
            // Cancel-safe: the next run of the host removes any cursors that are left.
            self.cursors_removed = scope
                .stop
                .run_until_cancelled(self.consumers.remove(RETENTION_CONSUMER))
                .await
                .is_some_and(|removed| removed.is_ok());
        }
        self.cursors_removed
    }
}

/// A plugin that gets stored messages.
#[derive(Debug)]
pub(crate) struct PersistSubscription {
    pub(crate) consumer: Arc<PersistConsumer>,
    /// Feeds for new messages.
    pub(crate) live_feeds: Subscription,
    /// Feeds for old messages that are sent again.
    replay: Replay,
    config: ConsumerConfig,
    scope: TaskScope,
}

impl PersistSubscription {
    /// Sends the messages that were stored since `from_ms` again, in parallel with new ones. Returns the time of the
    /// oldest message that is still kept. Unit: ms since 1970.
    pub(crate) async fn start_replay(&self, from_ms: u64) -> Result<u64, wk_rpc::CallError> {
        let start =
            |registration, _| start_replay_feeds(registration, &self.consumer, self.config.clone(), &self.scope);
        self.replay.begin(from_ms, start).await
    }

    async fn shutdown(&self) {
        self.scope.stop.cancel();
        self.scope.tasks.close();
        self.scope.tasks.wait().await;
    }
}

fn start_replay_feeds(
    registration: Registration,
    consumer: &Arc<PersistConsumer>,
    mut config: ConsumerConfig,
    scope: &TaskScope,
) -> Subscription {
    // Never skip replayed messages because of their age.
    config.dead_letter_policy.retention = Duration::MAX;
    registration.start(Arc::clone(consumer) as Arc<dyn Consumer>, config, scope)
}

async fn subscribe(
    host: &Host,
    consumers: &ConsumerRegistry,
    plugin_no: &str,
    stop: &CancellationToken,
) -> Result<PersistSubscription, wk_rpc::CallError> {
    let is_search_plugin = plugin_no == search_plugin::PLUGIN_NO;
    if is_search_plugin {
        search_index::before_subscribing(host, &consumer_name(plugin_no)).await?;
    }
    let registration = consumers.register(&consumer_name(plugin_no)).await?;
    if is_search_plugin {
        search_index::after_subscribing(host).await?;
    }
    let unfinished = consumers.unfinished_replay(&replay_consumer_name(plugin_no)).await?;
    let scope = TaskScope { tasks: TaskTracker::new(), stop: stop.child_token() };
    let consumer =
        Arc::new(PersistConsumer { host: host.clone(), plugin_no: plugin_no.to_owned(), stop: scope.stop.clone() });
    let batch_limits =
        BatchLimits { messages_max: PERSIST_MESSAGES_MAX, bytes_max: PERSIST_BYTES_MAX, linger: Duration::ZERO };
    let metrics = FeedMetrics {
        pending: host.metrics().waiting_messages.clone(),
        unreadable: host.metrics().unreadable_entries.clone(),
    };
    let event = Method::PersistAfter.name().to_owned();
    let dead_letter_policy = DeadLetterPolicy {
        refusals_max: PERSIST_REFUSALS_MAX,
        retention: PERSIST_RETENTION,
        endpoint: consumer_name(plugin_no),
        event,
    };
    let config = ConsumerConfig { batch_limits, dead_letter_policy, metrics };
    let live_feeds = registration.start(Arc::clone(&consumer) as Arc<dyn Consumer>, config.clone(), &scope);
    let unfinished = unfinished.map(|resumed| start_replay_feeds(resumed, &consumer, config.clone(), &scope));
    let replay = Replay::new(consumers.clone(), &consumer_name(plugin_no), unfinished);
    Ok(PersistSubscription { consumer, live_feeds, replay, config, scope })
}

/// A plugin as a consumer of the journal.
pub(crate) struct PersistConsumer {
    host: Host,
    plugin_no: String,
    stop: CancellationToken,
}

impl std::fmt::Debug for PersistConsumer {
    /// Omits `host`, because the host contains this value and the output would never end.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PersistConsumer").field("plugin_no", &self.plugin_no).finish_non_exhaustive()
    }
}

impl PersistConsumer {
    /// Sends messages to the plugin. `ready_timeout`: how long to wait until the plugin can be called.
    pub(crate) async fn send_batch(&self, batch: &Batch<'_>, ready_timeout: Duration) -> Result<(), Failure> {
        let ready = timeout(ready_timeout, self.host.wait_ready_plugin(&self.plugin_no));
        let Some(Ok(plugin)) = self.stop.run_until_cancelled(ready).await else {
            return Err(Failure {
                kind: FailureKind::Unavailable,
                reason: "the plugin is away".into(),
                retry_after: None,
            });
        };
        let mut channels: BTreeMap<(&str, u32), Vec<&Message>> = BTreeMap::new();
        for message in &batch.messages {
            channels.entry((&message.channel.id, message.channel.r#type)).or_default().push(message);
        }
        let deadline = Instant::now() + PERSIST_TIMEOUT;
        let calls = channels
            .into_values()
            .map(|messages| self.host.call(&plugin, Method::PersistAfter, self::encode_batch(&messages), deadline));
        let responses: Result<Vec<Bytes>, CallError> = join_all(calls).await.into_iter().collect();
        responses.map(drop).map_err(|err| to_failure(&err))
    }
}

#[tonic::async_trait]
impl Consumer for PersistConsumer {
    fn decode_entry(&self, entry: &cluster::JournalEntry) -> Option<Vec<Message>> {
        let channel = Arc::new(entry.channel.clone()?);
        let to_message = |stored: &StoredMessage<'_>| {
            Message::new(entry, &channel, stored, 0, to_plugin_message(&channel, stored).encode_to_vec().into())
        };
        Some(StoredMessage::read_all(&entry.records).ok()?.iter().map(to_message).collect())
    }

    /// Returns an error if the plugin stays unavailable, instead of waiting forever. The feed can then skip messages
    /// that are too old, and also newer ones if the disk is nearly full.
    async fn consume(&self, batch: &Batch<'_>) -> Result<(), Failure> {
        self.send_batch(batch, PERSIST_READY_TIMEOUT).await
    }

    fn on_dead_lettered(&self, messages: u64) {
        if let Some(plugin) = self.host.registry().get_mut(&self.plugin_no) {
            plugin.stats_mut(Method::PersistAfter).dropped += messages;
        }
    }
}

/// Converts the error of a call. The result tells the feed what to do with the messages.
fn to_failure(err: &CallError) -> Failure {
    let kind = match err {
        CallError::Busy => FailureKind::Unavailable,
        CallError::Timeout => FailureKind::Overloaded,
        CallError::Failed(_) => FailureKind::Refused,
        // It is unclear whether the plugin has handled the messages. They may even have crashed it.
        CallError::Disconnected | CallError::BadResponse => FailureKind::UnknownOutcome,
    };
    Failure { kind, reason: err.to_string(), retry_after: None }
}

/// Converts a stored message for plugins.
pub(crate) fn to_plugin_message(channel: &cluster::ChannelRef, stored: &StoredMessage<'_>) -> plugin_pb::Message {
    let message = &stored.message;
    plugin_pb::Message {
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

/// Encodes a [`plugin_pb::MessageBatch`] from encoded messages.
fn encode_batch(messages: &[&Message]) -> Bytes {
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
    use wk_rpc::http::ApiHttpClient;
    use wk_rpc::{NodeTableWatch, Table};
    use wk_types::NodeId;

    use super::*;
    use crate::conn::Conn;
    use crate::envelope::{Envelope, Status};
    use crate::frames::{self, Frame};
    use crate::host::HostParams;
    use crate::metrics::PluginMetrics;
    use crate::node_api::NodeApi;
    use crate::plugin_record::RecordStore;
    use crate::programs::{ProgramManager, ProgramsConfig};
    use crate::socket::SocketAddress;

    fn message(channel: &Arc<cluster::ChannelRef>, seq: u64) -> Message {
        let body = plugin_pb::Message { message_seq: seq, payload: "hi".into(), ..plugin_pb::Message::default() }
            .encode_to_vec()
            .into();
        Message {
            channel: Arc::clone(channel),
            seq,
            id: 1,
            timestamp_s: 1,
            batch_key: 0,
            body,
            change: wk_proto::cluster::v1::MessageChange::Unspecified,
            version: 0,
        }
    }

    #[test]
    fn encoded_batch_decodes_as_message_batch() {
        let channel = Arc::new(cluster::ChannelRef { id: "u2@u1".into(), r#type: 1 });
        let messages = [message(&channel, 1), message(&channel, 2)];
        let decoded = plugin_pb::MessageBatch::decode(encode_batch(&messages.iter().collect::<Vec<_>>())).unwrap();
        assert_eq!(decoded.messages.iter().map(|message| message.message_seq).collect::<Vec<_>>(), [1, 2]);
    }

    /// Creates a host without a node.
    fn host(root: &std::path::Path) -> Host {
        let table = || NodeTableWatch::from_channel(watch::channel(Arc::new(Table::default())).1);
        let config = ProgramsConfig {
            programs_dir: root.join("plugins"),
            data_root: root.join("data"),
            sandboxed: false,
            stop_timeout: Duration::ZERO,
            memory_limits: (ByteSize::mib(1), Vec::new()),
            env: Vec::new(),
            inherited_env: Env::default(),
        };
        let params = HostParams {
            node: NodeId(1),
            address: SocketAddress::for_path(&root.join("plugin.sock")),
            config: Plugin { warmup: Duration::ZERO, ..Plugin::default() },
            data_root: root.join("data"),
            file_log: wk_file_replication::FileLog::default(),
            record_store: Arc::new(RecordStore::open(&root.join("records")).unwrap()),
            programs: Arc::new(ProgramManager::new(config)),
            node_api: NodeApi(ApiHttpClient::new(table())),
            metrics: PluginMetrics::register(&wk_telemetry::Metrics::new()),
            cluster: ClusterDataClient::connect(table()),
        };
        Host::new(params).unwrap()
    }

    /// Answers the next call.
    async fn respond(conn: &Conn, status: Status) {
        let mut bytes = BytesMut::new();
        conn.outbox().next_batch(&mut bytes).await;
        let Some(Frame::Content(kind, content)) = frames::decode(&mut bytes, 1 << 20).unwrap() else {
            unreachable!("a request")
        };
        let Ok(Envelope::Request { id, .. }) = Envelope::decode(kind, content) else { unreachable!("a request") };
        assert!(conn.complete_call(id, status, Bytes::from_static(b"the database is down")));
    }

    /// The plugin host only reports each failure, and the feed decides whether to retry or drop the messages.
    #[tokio::test(start_paused = true)]
    async fn failures_are_reported_to_the_feed() {
        let dir = tempfile::tempdir().unwrap();
        let host = host(dir.path());
        let consumer = PersistConsumer { host: host.clone(), plugin_no: "a".into(), stop: CancellationToken::new() };
        let messages = [message(&Arc::default(), 1)];
        let batch = Batch::new(&messages);
        assert_eq!(consumer.consume(&batch).await.unwrap_err().kind, FailureKind::Unavailable);
        let conn = Conn::new(None, Arc::clone(host.request_ids()));
        let info = plugin_pb::PluginInfo {
            no: "a".into(),
            methods: vec!["PersistAfter".into()],
            ..plugin_pb::PluginInfo::default()
        };
        host.register(&conn, "a", info).unwrap();
        for _ in 0..2 * PERSIST_REFUSALS_MAX {
            let (refused, ()) = tokio::join!(consumer.consume(&batch), respond(&conn, Status::ERROR));
            let Failure { kind, reason, .. } = refused.unwrap_err();
            assert!(kind == FailureKind::Refused, "{reason}");
            assert!(reason.contains("database"), "{reason}");
        }
        let (accepted, ()) = tokio::join!(consumer.consume(&batch), respond(&conn, Status::OK));
        assert_eq!(accepted, Ok(()));
    }
}
