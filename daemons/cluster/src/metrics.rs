//! All metrics of the cluster daemon. Metrics that existing dashboards use: `docs/reference/original-metrics.md` §3.

use std::time::Duration;

use wk_cluster_control::lease::ExpiryCause;
use wk_cluster_state::apply_metrics::ApplyMetrics;
use wk_proto::cluster::v1::request::Op;
use wk_proto::cluster::v1::{LockTable, NodesReply, TroubleKind};
use wk_rpc::requests::RequestKind;
use wk_telemetry::{CounterVec, GaugeVec, Histogram, IntCounter, IntGauge, IntGaugeVec, Metrics as Registry};

/// Upper bounds of the propose histograms. Unit: ms, as the existing dashboards expect.
const LATENCY_BUCKETS_MS: &[f64] =
    &[0.25, 0.5, 1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 125.0, 250.0, 500.0, 1000.0, 2500.0, 5000.0];
/// Upper bounds of the wait for a read barrier. Unit: s.
const BARRIER_BUCKETS_S: &[f64] = &[0.0005, 0.001, 0.002, 0.005, 0.01, 0.025, 0.1, 0.5, 2.5, 10.0];
/// Upper bounds of batch sizes.
const SIZE_BUCKETS: &[f64] = &[1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0, 1024.0];
/// Latency that separates the counters of slow and fast proposals. Source: `docs/reference/original-metrics.md` §3.
const SLOW_PROPOSAL: Duration = Duration::from_millis(500);

/// Reasons of refused work, in the order of [`RefusalReason`].
const REFUSAL_LABELS: [&str; 6] = ["queue", "disk", "fenced", "invalid", "reader", "stall"];

/// Reason why work was refused: the index into [`REFUSAL_LABELS`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RefusalReason {
    /// The queue of a channel group is full.
    QueueFull = 0,
    /// The disk is nearly full.
    DiskFull = 1,
    /// The sender does not own the bucket any more.
    Fenced = 2,
    /// The request is invalid.
    Invalid = 3,
    /// Too many reads wait.
    ReadersBusy = 4,
    /// The compaction of the state database is behind.
    WriteStall = 5,
}

/// Metrics of the proposals of one kind of group.
#[derive(Debug, Clone)]
pub struct ProposeMetrics {
    count: IntCounter,
    failed: IntCounter,
    latency_ms: Histogram,
    /// Number of proposals that took longer than 500 ms, and of all others.
    slow_and_fast: Option<(IntCounter, IntCounter)>,
}

impl ProposeMetrics {
    /// Records the end of a proposal.
    pub fn record(&self, elapsed: Duration, ok: bool) {
        self.count.inc();
        if !ok {
            self.failed.inc();
        }
        self.latency_ms.observe(elapsed.as_secs_f64() * 1000.0);
        if let Some((slow, fast)) = &self.slow_and_fast {
            if elapsed > SLOW_PROPOSAL { slow.inc() } else { fast.inc() }
        }
    }
}

fn register_slot_apply(registry: &Registry) -> ApplyMetrics {
    ApplyMetrics {
        entries: registry.counter("wk_cluster_slot_apply_entries_total", "Entries with metadata that were applied."),
        bytes: registry.counter("wk_cluster_slot_apply_bytes_total", "Bytes of rows written by entries with metadata."),
        batch_entries: registry.histogram(
            "wk_cluster_slot_apply_batch_entries",
            "Entries with metadata applied together.",
            SIZE_BUCKETS,
        ),
    }
}

fn register_channel_apply(registry: &Registry) -> ApplyMetrics {
    ApplyMetrics {
        entries: registry.counter("wk_cluster_channel_apply_entries_total", "Entries with messages that were applied."),
        bytes: registry
            .counter("wk_cluster_channel_apply_bytes_total", "Bytes of rows written by entries with messages."),
        batch_entries: registry.histogram(
            "wk_cluster_channel_apply_batch_entries",
            "Entries with messages applied together.",
            SIZE_BUCKETS,
        ),
    }
}

/// Work of the threads for text searches.
#[derive(Debug, Clone)]
pub struct TextSearchMetrics {
    /// Messages that were compared with a filter.
    pub messages_read: IntCounter,
    /// Unit: µs.
    pub busy_micros: IntCounter,
}

impl TextSearchMetrics {
    fn new(registry: &Registry) -> Self {
        Self {
            messages_read: registry
                .counter("wk_cluster_search_messages_read_total", "Messages that text searches have read."),
            busy_micros: registry.counter(
                "wk_cluster_search_busy_microseconds_total",
                "Total time of the threads for text searches. Unit: us.",
            ),
        }
    }
}

/// Metrics of the log writer and the databases, read once a second.
#[derive(Debug, Clone)]
pub struct StoreMetrics {
    /// Number of synced batches.
    pub syncs: IntCounter,
    /// Items in synced batches.
    pub sync_items: IntCounter,
    /// Bytes in synced batches.
    pub sync_bytes: IntCounter,
    /// Time spent in synced writes. Unit: µs.
    pub sync_micros: IntCounter,
    /// Longest synced write so far. Unit: µs.
    pub sync_micros_max: IntGauge,
    /// Items waiting for the log writer.
    pub queue_items: IntGauge,
    /// Bytes waiting for the log writer.
    pub queue_bytes: IntGauge,
    /// Items that the log writer refused.
    pub queue_refused: IntCounter,
    /// Bytes in memtables of both databases.
    pub memtable_bytes: IntGauge,
    /// Bytes in files of both databases.
    pub disk_bytes: IntGauge,
    /// Bytes of state that are not flushed yet.
    pub unflushed_bytes: IntGauge,
    /// Free bytes on the data disk.
    pub disk_free_bytes: IntGauge,
    pub flushes: IntCounter,
    /// Duration of the last flush. Unit: ms.
    pub flush_last_ms: IntGauge,
}

/// Metrics of removed messages.
#[derive(Debug, Clone)]
pub struct RetentionMetrics {
    /// Removed messages, by `retention::removal::RemovalReason`.
    pub removed: CounterVec,
    /// Disk space that removed messages still use. Unit: bytes.
    pub reclaimable_bytes: IntGauge,
    /// Bytes of files that were rewritten to free this space.
    pub rewritten_bytes: IntCounter,
    /// 1 while limits remove nothing because the clock may be wrong.
    pub clock_suspect: IntGauge,
    /// Requests that were served while overdue messages may have remained, by [`wk_rpc::requests::ExpiryWait`].
    pub late_reads: CounterVec,
}

/// Metrics of the cluster as a whole, as this node sees it.
#[derive(Debug, Clone)]
pub struct ClusterMetrics {
    /// Number of nodes that may fail. -1: some or all shards store nothing.
    spare_nodes: IntGauge,
    /// Shards that work, and shards that are stopped.
    shards: GaugeVec,
    /// Problems in the cluster, by [`PROBLEM_KINDS`].
    problems: GaugeVec,
    owned_shards: IntGauge,
    replica_shards: IntGauge,
    /// Requests for a read barrier that were sent to other nodes.
    pub barrier_requests: IntCounter,
    /// Time that reads have waited for their barrier. Unit: s.
    pub barrier_wait: Histogram,
    /// Writes that were sent to the leader on another node.
    pub forwarded_requests: IntCounter,
    /// By [`ExpiryCause`].
    pub lease_expiries: CounterVec,
}

/// Kinds of problems with their labels. Damaged files have their own metric.
const PROBLEM_KINDS: [(TroubleKind, &str); 9] = [
    (TroubleKind::Away, "away"),
    (TroubleKind::Lacks, "lacks"),
    (TroubleKind::CannotStore, "cannot_store"),
    (TroubleKind::NoClients, "no_clients"),
    (TroubleKind::Process, "process"),
    (TroubleKind::Waits, "waits"),
    (TroubleKind::Cut, "cut"),
    (TroubleKind::Slow, "slow"),
    (TroubleKind::Split, "split"),
];

impl ClusterMetrics {
    fn new(registry: &Registry) -> Self {
        Self {
            spare_nodes: registry.gauge(
                "wk_cluster_spare_nodes",
                "Nodes that can fail without stopping writes; -1: some or all shards store nothing now.",
            ),
            shards: registry.gauge_vec(
                "wk_cluster_shards",
                "Shards of the cluster that store messages, and that do not.",
                "state",
                &["working", "stopped"],
            ),
            problems: registry.gauge_vec(
                "wk_cluster_troubles",
                "Problems of the nodes of the cluster, by kind.",
                "kind",
                &PROBLEM_KINDS.map(|(_, label)| label),
            ),
            owned_shards: registry
                .gauge("wk_cluster_home_shards", "Shards whose workers and leaders are on this node."),
            replica_shards: registry.gauge("wk_cluster_replica_shards", "Shards of which this node has a replica."),
            barrier_requests: registry
                .counter("wk_cluster_barrier_requests_total", "Requests for a read barrier sent to other nodes."),
            barrier_wait: registry.histogram(
                "wk_cluster_barrier_wait_seconds",
                "Time that a read waited until the local replica was current.",
                BARRIER_BUCKETS_S,
            ),
            forwarded_requests: registry
                .counter("wk_cluster_forwarded_requests_total", "Writes forwarded to a leader on another node."),
            lease_expiries: registry.counter_vec(
                "wk_cluster_lease_expiries_total",
                "Times that this node lost its lease, which disconnects its clients.",
                "cause",
                &ExpiryCause::LABELS,
            ),
        }
    }

    /// Publishes the state of the cluster.
    pub fn update(&self, reply: &NodesReply) {
        let stopped = reply.stopped_shards();
        self.spare_nodes.set(if stopped == 0 { reply.may_fail.into() } else { -1 });
        self.shards.at(0).set((reply.shards - stopped).into());
        self.shards.at(1).set(stopped.into());
        let local = reply.nodes.iter().find(|node| node.id == reply.node);
        self.owned_shards.set(local.map_or(0, |node| node.home_shards.into()));
        self.replica_shards.set(local.map_or(0, |node| node.replica_shards.into()));
        for (index, (kind, _)) in PROBLEM_KINDS.into_iter().enumerate() {
            let matching = reply.problems.iter().filter(|problem| problem.kind() == kind);
            self.problems.at(index).set(i64::try_from(matching.count()).unwrap_or(i64::MAX));
        }
    }
}

/// Every metric of this process.
#[derive(Debug, Clone)]
pub struct Metrics {
    /// Proposals of slot groups.
    pub slot_propose: ProposeMetrics,
    /// Proposals of channel groups.
    pub channel_propose: ProposeMetrics,
    /// Applied entries of slot groups.
    pub slot_apply: ApplyMetrics,
    /// Applied entries of channel groups.
    pub channel_apply: ApplyMetrics,
    /// Open channel groups.
    pub open_channel_groups: IntGauge,
    /// Messages that were stored.
    pub messages_stored: IntCounter,
    /// Messages that were not stored again, because they were duplicates.
    pub duplicates: IntCounter,
    /// Messages per entry of a channel group.
    pub entry_messages: Histogram,
    /// Messages that wait for their channel group.
    pub queue_messages: IntGauge,
    /// Requests by [`RequestKind`].
    requests: CounterVec,
    /// Requests in flight, by [`IN_FLIGHT_KINDS`].
    pub requests_in_flight: GaugeVec,
    /// Refused work by [`RefusalReason`].
    pub refused: CounterVec,
    /// Message ids that were given out.
    pub ids_issued: IntCounter,
    /// Groups this node leads, by kind: node, slot, channel.
    pub leaders: GaugeVec,
    /// Removed messages and their disk space.
    pub retention: RetentionMetrics,
    pub locks: LockMetrics,
    /// Time of the last backup that its caller has stored. 0: there is none. Unit: s since 1970.
    pub last_backup_time: IntGauge,
    /// End of the last complete scrub. 0: there was none. Unit: s since 1970.
    pub last_scrub_time: IntGauge,
    /// 1 for each damaged file.
    pub damaged_files: IntGaugeVec,
    /// Log writer and databases.
    pub store: StoreMetrics,
    pub text_search: TextSearchMetrics,
    /// State of the cluster.
    pub cluster: ClusterMetrics,
}

/// Kinds of requests in flight. A shutdown waits for writes. It does not wait for other requests, because a long poll
/// may not end by itself.
pub const IN_FLIGHT_KINDS: [&str; 2] = ["write", "other"];

impl Metrics {
    /// Number of appends and proposals in flight.
    pub fn writes_in_flight(&self) -> &IntGauge {
        self.requests_in_flight.at(0)
    }

    /// Number of all other requests in flight.
    pub fn others_in_flight(&self) -> &IntGauge {
        self.requests_in_flight.at(1)
    }

    pub fn register(registry: &Registry) -> Self {
        Self {
            slot_propose: ProposeMetrics {
                count: registry.counter("wk_cluster_slot_propose_total", "Changes of metadata that were proposed."),
                failed: registry.counter("wk_cluster_slot_propose_failed_total", "Changes of metadata that failed."),
                latency_ms: registry.histogram(
                    "cluster_slot_propose_latency",
                    "Time of a change of metadata. Unit: ms.",
                    LATENCY_BUCKETS_MS,
                ),
                slow_and_fast: None,
            },
            channel_propose: Self::register_channel_propose(registry),
            slot_apply: register_slot_apply(registry),
            channel_apply: register_channel_apply(registry),
            open_channel_groups: registry
                .gauge("cluster_channel_active_count", "Raft groups for messages that are open."),
            messages_stored: registry.counter("wk_cluster_messages_stored_total", "Messages that were stored."),
            duplicates: registry.counter(
                "wk_cluster_messages_duplicate_total",
                "Messages that were not stored again, because they were duplicates.",
            ),
            entry_messages: registry.histogram(
                "wk_cluster_entry_messages",
                "Messages that share an entry and its sync.",
                SIZE_BUCKETS,
            ),
            queue_messages: registry.gauge("wk_cluster_append_queue_messages", "Messages that wait to be proposed."),
            requests: registry.counter_vec(
                "wk_cluster_requests_total",
                "Requests of other daemons, by kind.",
                "kind",
                RequestKind::METRIC_LABELS,
            ),
            requests_in_flight: registry.gauge_vec(
                "wk_cluster_requests_open",
                "Requests in flight.",
                "kind",
                &IN_FLIGHT_KINDS,
            ),
            refused: registry.counter_vec(
                "wk_cluster_refused_total",
                "Requests refused, by reason.",
                "reason",
                &REFUSAL_LABELS,
            ),
            ids_issued: registry.counter("wk_cluster_ids_total", "Message ids that gateway and api have made."),
            leaders: registry.gauge_vec(
                "wk_cluster_group_leaders",
                "Raft groups led by this node.",
                "kind",
                &["node", "slot", "channel"],
            ),
            retention: RetentionMetrics {
                removed: registry.counter_vec(
                    "wk_cluster_messages_removed_total",
                    "Messages removed.",
                    "why",
                    &["limit", "request", "expire"],
                ),
                reclaimable_bytes: registry
                    .gauge("wk_cluster_reclaim_owed_bytes", "Bytes that removed messages still take on disk."),
                rewritten_bytes: registry.counter(
                    "wk_cluster_reclaim_rewritten_bytes_total",
                    "Bytes of files rewritten to free disk space.",
                ),
                clock_suspect: registry.gauge(
                    "wk_cluster_retention_clock_doubtful",
                    "1 while retention is paused, because the clock may be wrong.",
                ),
                late_reads: registry.counter_vec(
                    "wk_cluster_expiry_late_reads_total",
                    "Reads and checks of events that were served before a new leader had deleted overdue messages.",
                    "kind",
                    &["read", "event"],
                ),
            },
            locks: LockMetrics::register(registry),
            last_backup_time: registry.gauge(
                "wk_cluster_backup_seconds",
                "Time of the last completed backup on any node, since 1970; 0: there is none. Unit: s.",
            ),
            last_scrub_time: registry.gauge(
                "wk_cluster_scrub_seconds",
                "Time since 1970 at which all stored data were last verified; 0: never. Unit: s.",
            ),
            damaged_files: registry.labelled_gauge(
                "wk_cluster_damaged_files",
                "1 for each damaged file of the databases, up to 16. Without damage, one series is 0.",
                "file",
            ),
            store: Self::register_store(registry),
            text_search: TextSearchMetrics::new(registry),
            cluster: ClusterMetrics::new(registry),
        }
    }

    fn register_channel_propose(registry: &Registry) -> ProposeMetrics {
        ProposeMetrics {
            count: registry.counter("cluster_channel_propose_count_total", "Entries with messages that were proposed."),
            failed: registry
                .counter("cluster_channel_propose_failed_count_total", "Entries with messages that failed."),
            latency_ms: registry.histogram(
                "cluster_channel_propose_latency",
                "Time from the proposal of messages to their storage. Unit: ms.",
                LATENCY_BUCKETS_MS,
            ),
            slow_and_fast: Some((
                registry.counter(
                    "cluster_channel_propose_latency_over_500ms_total",
                    "Entries with messages that took over 500 ms.",
                ),
                registry.counter(
                    "cluster_channel_propose_latency_under_500ms_total",
                    "Entries with messages that took 500 ms at most.",
                ),
            )),
        }
    }

    fn register_store(registry: &Registry) -> StoreMetrics {
        StoreMetrics {
            syncs: registry.counter("wk_cluster_log_syncs_total", "Syncs of the raft log."),
            sync_items: registry.counter("wk_cluster_log_items_total", "Items written to the raft log."),
            sync_bytes: registry.counter("wk_cluster_log_bytes_total", "Bytes written to the raft log."),
            sync_micros: registry.counter(
                "wk_cluster_log_sync_microseconds_total",
                "Total time of the syncs of the raft log. Unit: us.",
            ),
            sync_micros_max: registry
                .gauge("wk_cluster_log_sync_max_microseconds", "Longest sync since the start. Unit: us."),
            queue_items: registry.gauge("wk_cluster_log_queue_items", "Items that wait to be written to the raft log."),
            queue_bytes: registry.gauge("wk_cluster_log_queue_bytes", "Bytes that wait to be written to the raft log."),
            queue_refused: registry
                .counter("wk_cluster_log_queue_refused_total", "Items that found the queue of the raft log full."),
            memtable_bytes: registry.gauge("db_memtable_size", "Bytes in memtables of both databases."),
            disk_bytes: registry.gauge("db_disk_space_usage", "Bytes in files of both databases."),
            unflushed_bytes: registry.gauge(
                "wk_cluster_data_unflushed_bytes",
                "State that is only in memory and in the raft log. Unit: bytes.",
            ),
            disk_free_bytes: registry.gauge("wk_cluster_disk_free_bytes", "Free space on the data disk. Unit: bytes."),
            flushes: registry.counter("db_flush_count_total", "Flushes of the state to its files."),
            flush_last_ms: registry.gauge("wk_cluster_flush_last_milliseconds", "Time of the last flush. Unit: ms."),
        }
    }

    pub fn count_request(&self, op: &Op) {
        self.requests.at(RequestKind::of(op) as usize).inc();
    }

    /// Counts refused work.
    pub fn count_refusal(&self, reason: RefusalReason) {
        self.refused.at(reason as usize).inc();
    }
}

/// Use of the table of named locks.
#[derive(Debug, Clone)]
pub struct LockMetrics {
    pub held: IntGauge,
    pub refused: IntCounter,
}

impl LockMetrics {
    fn register(registry: &Registry) -> Self {
        let limit = registry.gauge("wk_cluster_locks_limit", "Named locks that can be held at a time.");
        limit.set(i64::try_from(LockTable::LOCKS_MAX).unwrap_or(i64::MAX));
        Self {
            held: registry.gauge("wk_cluster_locks_held", "Named locks that are held in the cluster."),
            refused: registry
                .counter("wk_cluster_locks_refused_total", "Requests for a lock that were refused at the limit."),
        }
    }
}
