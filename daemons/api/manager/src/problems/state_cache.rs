//! State of the node for pages and alerts, read once for all viewers.
//!
//! The state of the processes is read at most every other second. Everything else belongs to a [`HealthSample`] and
//! changes every ten seconds, so parts of the page that have not changed need not be sent again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::{join, join5};
use tokio::sync::Mutex;
use tokio::time::timeout;
use wk_business::limits::MANAGER_PAGE_DEADLINE;
use wk_business::metrics::WebhookBacklog;
use wk_business::node::report::{metric_sum, metric_values};
use wk_config::OnTimeout;
use wk_os::clock::{millis_i64, unix_ms};
use wk_proto::Reason;
use wk_proto::api::v1::{NodeReport, ReportRequest};
use wk_proto::cluster::v1::{ClusterEvent, NodesReply};
use wk_proto::node::v1::State;
use wk_proto::plugin::v1 as plugin;
use wk_proto::supervisor::v1::{Event, EventsRequest, InstanceStatus, Snapshot, StatusRequest};
use wk_rpc::{InstanceRow, Table};
use wk_types::{Daemon, NodeId, Pool};

use super::Sources;
use crate::history::series::{Series, to_u64};
use crate::limits::HISTORY_INTERVAL;
use crate::problems::root_cause::is_working;
use crate::problems::timeline::{Outage, Timeline, build_timelines};
use crate::supervisor_client::{Supervisor, call_with_timeout, status_from_table};

/// Maximum age of the cached process state when the browser polls for updates. A whole page always gets the current
/// state, because the operator may just have changed it.
const STATUS_TTL: Duration = Duration::from_millis(1500);
/// Maximum age of the cached process state while all processes are ready and none was replaced. A state change is
/// noticed at once in the node table, so only the numbers can be outdated.
const STATUS_TTL_STABLE: Duration = Duration::from_millis(5500);
/// Time after a restart until the counters include its effect on clients: senders get a timeout after 5 s. Unit: ms.
const IMPACT_DELAY_MS: i64 = 5_000;
/// Timeout for plugins and the cluster daemon. The page works without their answers.
const OPTIONAL_CALL_TIMEOUT: Duration = Duration::from_millis(300);
/// Timeout for the reports of the nodes. After it, their previous reports are used.
const REPORTS_TIMEOUT: Duration = Duration::from_secs(1);
const DISK_FREE_METRIC: &str = "wk_cluster_disk_free_bytes";
/// Gauges with the time at which a process last lost a webhook event.
const LAST_LOSS_METRICS: [&str; 3] = [
    "wk_api_webhook_last_loss_seconds",
    "wk_worker_user_notices_last_loss_seconds",
    "wk_worker_push_notices_last_loss_seconds",
];
/// A lost event is a problem for this time, which is longer than the longest `alerts.after`. Unit: s.
const RECENT_LOSS_S: f64 = 7_200.0;
/// The disk forecast needs hourly values that span at least this many hours: a whole day, of which one value may be
/// missing.
const FORECAST_HOURS_MIN: f32 = 22.0;
/// Events are kept for the time span of the longest chart. Unit: ms.
const EVENT_RETENTION_MS: i64 = 7 * 86_400_000;

/// A plugin that fails.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FailingPlugin {
    pub(crate) name: String,
    pub(crate) error: Reason,
}

/// The report of one node.
#[derive(Debug, Clone, Default)]
pub(crate) struct NodeHealth {
    pub(crate) node: u32,
    /// `None`: the node has no supervisor, or it did not answer.
    pub(crate) status: Option<Snapshot>,
    /// A process has recently lost webhook events.
    pub(crate) has_lost_events: bool,
    pub(crate) free_bytes: Option<u64>,
}

/// A backend that decides about messages or channels, and whose last answer cannot be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HookFailure {
    /// The `beforeSend` hook does not answer. `refuses`: messages are then refused.
    HookDown { refuses: bool },
    /// The answer of the hook cannot be read.
    HookBadResponse { refuses: bool },
    /// The datasource does not answer.
    DatasourceDown,
    /// The answer of the datasource cannot be read.
    DatasourceBadResponse,
}

/// Data that is refreshed every ten seconds, when new metrics arrive, and also when a process ends or comes back.
#[derive(Debug, Clone, Default)]
pub struct HealthSample {
    /// Time of this data. Unit: ms since 1970.
    pub(crate) now_ms: i64,
    /// When the metrics were read. `None`: not recently, or a gateway did not answer. Unit: ms since 1970.
    pub(crate) metrics_read_ms: Option<i64>,
    /// State of the processes when the sample was taken. The chart uses this instead of the latest state, so that it
    /// changes less often.
    pub(crate) status: Option<Arc<Snapshot>>,
    pub events: Arc<Vec<Event>>,
    pub(crate) cluster_events: Arc<[ClusterEvent]>,
    /// Timelines of the processes, made from the events.
    pub timelines: BTreeMap<String, Timeline>,
    /// Connections that this node closed in the last hour although their clients wanted to keep them.
    pub(crate) dropped_conns: u64,
    /// Messages of the last hour whose senders got a timeout.
    pub(crate) timed_out_sends: u64,
    /// No client has ever connected or sent anything.
    pub(crate) never_had_clients: bool,
    /// When this node began to count the effect on its clients. Before that, another node served. `None`: it has always
    /// counted. Unit: ms since 1970.
    pub(crate) serving_since_ms: Option<i64>,
    /// A client has connected or sent something at some time.
    pub(crate) has_had_clients: bool,
    /// Clients need no token, although the node is in production.
    pub(crate) token_auth_disabled: bool,
    /// The node is in production, not a test node.
    pub(crate) is_production: bool,
    /// Time of the last backup. 0: there is none. `None`: unknown. Unit: ms since 1970.
    pub(crate) backup_ms: Option<u64>,
    pub(crate) free_bytes: Option<u64>,
    /// Time until the disk is full, if usage continues to grow like this.
    pub(crate) full_in_ms: Option<u64>,
    pub webhooks: Vec<WebhookBacklog>,
    pub(crate) plugins: Vec<FailingPlugin>,
    pub(crate) hook_failures: Vec<HookFailure>,
    /// The nodes that have answered, including this one.
    pub(crate) reports: Vec<NodeHealth>,
}

impl HealthSample {
    /// Sets the state in which clients need no token.
    #[cfg(test)]
    pub(crate) fn with_token_auth_disabled(self) -> Self {
        Self { token_auth_disabled: true, ..self }
    }

    /// Adds a webhook with waiting events, and a failing plugin.
    #[cfg(test)]
    pub(crate) fn with_failures(self, now_ms: i64, webhook: &str, lag_s: i64, plugin: &str, error: &str) -> Self {
        let webhooks = vec![WebhookBacklog { name: webhook.to_owned(), lag_s, ..WebhookBacklog::default() }];
        Self { now_ms, webhooks, plugins: vec![FailingPlugin { name: plugin.to_owned(), error: error.into() }], ..self }
    }

    /// Returns whether the metrics are recent enough to include the effect of this outage on clients.
    pub(crate) fn includes_impact(&self, outage: &Outage) -> bool {
        let Some(end_ms) = outage.to_ms else { return false };
        // An outage with an end in the future is from before the clock was set back.
        end_ms > self.now_ms + 60_000
            || self.metrics_read_ms.is_some_and(|metrics_read_ms| metrics_read_ms >= end_ms + IMPACT_DELAY_MS)
    }

    /// Returns whether no process has ended or come back since this data was read.
    fn is_current(&self, current: Option<&Snapshot>) -> bool {
        let Some(sampled) = &self.status else { return current.is_none() };
        let Some(current) = current else { return false };
        sampled.instances.len() == current.instances.len()
            && sampled.instances.iter().zip(&current.instances).all(|(before, now)| is_unchanged(before, now))
    }
}

/// State of the node at one time.
#[derive(Debug, Clone, Default)]
pub struct NodeSnapshot {
    /// `None`: the supervisor does not answer.
    pub status: Option<Arc<Snapshot>>,
    /// Nodes of the cluster and their state, from the last answer of the cluster daemon.
    pub nodes: Option<Arc<NodesReply>>,
    pub(crate) sample: Arc<HealthSample>,
    /// Time of the newest row of metrics in the sample.
    newest_row_ms: Option<i64>,
    /// When the state of the processes was read.
    pub fetched_at: Option<Instant>,
}

impl NodeSnapshot {
    /// Returns whether nothing has changed: there is no operation, and every process is ready and of the same
    /// generation.
    fn is_stable(&self, table: &Table) -> bool {
        let Some(status) = &self.status else { return false };
        status.ops.is_empty()
            && table.instances().count() == status.instances.len()
            && table.instances().all(|row| is_still_ready(status, row))
    }
}

fn is_still_ready(status: &Snapshot, row: &InstanceRow) -> bool {
    let cached = status
        .instances
        .iter()
        .find(|instance| instance.generation == row.generation && instance.name == row.name.to_string());
    row.state == State::Ready && cached.is_some_and(|instance| instance.state() == State::Ready)
}

/// The last state of the node, shared by all viewers.
#[derive(Debug, Clone)]
pub struct StateCache {
    sources: Arc<Sources>,
    snapshot: Arc<Mutex<NodeSnapshot>>,
}

impl StateCache {
    pub fn new(sources: Sources) -> Self {
        Self { sources: Arc::new(sources), snapshot: Arc::default() }
    }

    /// The node whose state is read.
    pub(crate) fn node(&self) -> NodeId {
        self.sources.config.node
    }

    /// Returns a new snapshot, read without an operator's name.
    pub(crate) async fn refresh(&self) -> NodeSnapshot {
        self.get(self.sources.supervisor.anonymous_client(), true).await
    }

    /// Returns the last snapshot, or a new one if that is too old. Concurrent readers get the same one.
    pub(crate) async fn get(&self, mut supervisor: Supervisor, force_refresh: bool) -> NodeSnapshot {
        let sources = &*self.sources;
        let started = Instant::now();
        let mut cached = self.snapshot.lock().await;
        let sample_ms = millis_i64(HISTORY_INTERVAL);
        let now_ms = unix_ms().div_euclid(sample_ms) * sample_ms;
        let node_table = sources.node_table.get();
        // A new sample begins when new metrics arrive. If none arrive, it begins a little later.
        let is_due = sources.history.last_sample_ms() != cached.newest_row_ms
            || (now_ms - cached.sample.now_ms).abs() > sample_ms;
        let max_age = if force_refresh {
            Duration::ZERO
        } else if !is_due && cached.is_stable(&node_table) {
            STATUS_TTL_STABLE
        } else {
            STATUS_TTL
        };
        if cached.fetched_at.is_some_and(|fetched_at| fetched_at + max_age >= started) {
            return cached.clone();
        }
        let fetched_at = Instant::now();
        let (status, nodes) = join(
            call_with_timeout(supervisor.status(StatusRequest::default())),
            timeout(OPTIONAL_CALL_TIMEOUT, sources.admin.nodes()),
        )
        .await;
        if let Ok(Ok(nodes)) = nodes {
            cached.nodes = Some(Arc::new(nodes));
        }
        cached.status = status
            .ok()
            .or_else(|| {
                if sources.supervisor.socket_exists() { None } else { status_from_table(&sources.node_table.get()) }
            })
            .map(Arc::new);
        if is_due || !cached.sample.is_current(cached.status.as_deref()) {
            let last_event_ms = cached.sample.events.last().map_or(0, |event| event.wall_ms);
            let (events, plugins, backup_ms, reports, cluster_events) = join5(
                fetch_events(supervisor, now_ms, last_event_ms),
                failing_plugins(sources),
                last_backup_ms(sources),
                fetch_reports(sources),
                fetch_cluster_events(sources),
            )
            .await;
            let mut all_events = Arc::clone(&cached.sample.events);
            merge_events(Arc::make_mut(&mut all_events), events, now_ms - EVENT_RETENTION_MS);
            let timelines = super::other_nodes::add_timelines(build_timelines(&all_events), &sources.history);
            // Read this time before the sums. If a new row arrives in between, the next check calculates them again.
            cached.newest_row_ms = sources.history.last_sample_ms();
            cached.sample = Arc::new(HealthSample {
                status: cached.status.clone(),
                events: all_events,
                cluster_events: cluster_events.unwrap_or_else(|| Arc::clone(&cached.sample.cluster_events)),
                timelines,
                plugins,
                backup_ms,
                reports: reports.unwrap_or_else(|| cached.sample.reports.clone()),
                serving_since_ms: cached
                    .nodes
                    .as_ref()
                    .filter(|nodes| nodes.nodes.len() > 1)
                    .map(|_| sources.history.started_ms()),
                ..local_sample(sources, now_ms, cached.sample.has_had_clients)
            });
        }
        cached.fetched_at = Some(fetched_at);
        cached.clone()
    }
}

/// Returns whether a process has neither ended nor come back between two readings.
fn is_unchanged(before: &InstanceStatus, now: &InstanceStatus) -> bool {
    before.name == now.name
        && before.generation == now.generation
        && is_working(before.state()) == is_working(now.state())
}

/// Reads the events since `last_event_ms`, the time of the last known event.
async fn fetch_events(mut supervisor: Supervisor, now_ms: i64, last_event_ms: i64) -> Vec<Event> {
    // Request a little more than is missing, because clocks are read at different moments. Sequence numbers show which
    // events are known.
    let since_ms = (now_ms - last_event_ms + 30_000).clamp(0, EVENT_RETENTION_MS).unsigned_abs();
    let read = async {
        let mut stream = supervisor.events(EventsRequest { since_ms, ..EventsRequest::default() }).await?.into_inner();
        let mut events = Vec::new();
        while let Some(event) = stream.message().await? {
            events.push(event);
        }
        Ok::<_, tonic::Status>(events)
    };
    timeout(MANAGER_PAGE_DEADLINE, read).await.ok().and_then(Result::ok).unwrap_or_default()
}

/// Adds new events and removes old ones.
fn merge_events(stored: &mut Vec<Event>, events: Vec<Event>, oldest_ms: i64) {
    let last_seq = stored.last().map_or(0, |event| event.seq);
    // If the sequence numbers start again, the events are from another log.
    if events.last().is_some_and(|event| event.seq < last_seq) {
        stored.clear();
    }
    let last_seq = stored.last().map_or(0, |event| event.seq);
    stored.extend(events.into_iter().filter(|event| event.seq > last_seq));
    stored.retain(|event| event.wall_ms >= oldest_ms);
}

/// Returns the plugins that fail.
async fn failing_plugins(sources: &Sources) -> Vec<FailingPlugin> {
    let call = sources.plugins.call(|mut host| async move { host.list(plugin::ListRequest::default()).await });
    let found = timeout(OPTIONAL_CALL_TIMEOUT, call)
        .await
        .ok()
        .and_then(Result::ok)
        .map_or_else(Vec::new, |reply| reply.plugins);
    let failing = found.into_iter().filter(|entry| entry.failing || entry.status() == plugin::Status::Error);
    failing
        .map(|entry| FailingPlugin {
            name: if entry.no.is_empty() { entry.name } else { entry.no },
            error: Reason::or_text(entry.reason.as_ref(), &entry.last_error),
        })
        .collect()
}

async fn fetch_reports(sources: &Sources) -> Option<Vec<NodeHealth>> {
    let mut metrics = vec![DISK_FREE_METRIC.into()];
    metrics.extend(LAST_LOSS_METRICS.map(String::from));
    let daemons = [Daemon::Cluster, Daemon::Api, Daemon::Worker(Pool::User), Daemon::Worker(Pool::Push)];
    let request = ReportRequest {
        daemons: daemons.map(|daemon| daemon.name().to_owned()).into(),
        metrics,
        status: true,
        ..ReportRequest::default()
    };
    let replies = timeout(REPORTS_TIMEOUT, sources.admin.reports(request)).await.ok()?.replies;
    let reports = replies.into_iter().map(|(node, report)| NodeHealth {
        node: node.0.into(),
        // The gauge is 0 until the daemon has measured it.
        free_bytes: metric_sum(&report, DISK_FREE_METRIC).filter(|bytes| *bytes > 0),
        has_lost_events: has_lost_events(&report),
        status: report.status,
    });
    Some(reports.collect())
}

fn has_lost_events(report: &NodeReport) -> bool {
    let since_s = report.now_ms as f64 / 1_000.0 - RECENT_LOSS_S;
    LAST_LOSS_METRICS.iter().flat_map(|name| metric_values(report, name)).any(|loss_s| loss_s > since_s.max(0.0))
}

async fn fetch_cluster_events(sources: &Sources) -> Option<Arc<[ClusterEvent]>> {
    timeout(OPTIONAL_CALL_TIMEOUT, sources.admin.cluster_events(0)).await.ok()?.ok().map(|reply| reply.events.into())
}

/// Returns the time of the last backup.
async fn last_backup_ms(sources: &Sources) -> Option<u64> {
    timeout(OPTIONAL_CALL_TIMEOUT, sources.admin.raft_groups()).await.ok()?.ok().map(|reply| reply.backup_ms)
}

/// Collects the data that is available in this process, without calling others.
fn local_sample(sources: &Sources, now_ms: i64, had_clients_before: bool) -> HealthSample {
    let config = &sources.config;
    let history = &sources.history;
    let metrics_read_ms = history.last_sample_ms();
    let hour = history.window(now_ms, 3_600_000, 60);
    let day = history.window(now_ms, 86_400_000, 24);
    let latest = history.latest(now_ms);
    let lacks_gateway_metrics = latest.is_some_and(|latest| latest.get(Series::Clients).is_nan());
    let has_had_clients = had_clients_before || {
        let week = history.window(now_ms, EVENT_RETENTION_MS, 168);
        [Series::Clients, Series::AcceptedConns, Series::StoredMessages, Series::ClusterClients, Series::ClusterSends]
            .into_iter()
            .any(|series| hour.sum(series) + week.sum(series) > 0.0)
    };
    HealthSample {
        now_ms,
        metrics_read_ms: if lacks_gateway_metrics { None } else { metrics_read_ms },
        dropped_conns: to_u64(hour.sum(Series::DroppedConns)),
        timed_out_sends: to_u64(hour.sum(Series::TimedOutSends)),
        // Unknown until a new history has its first row.
        never_had_clients: latest.is_some() && !has_had_clients,
        has_had_clients,
        is_production: config.is_release_mode,
        token_auth_disabled: config.is_release_mode && !config.monitoring.token_auth_on,
        free_bytes: latest.map(|latest| latest.get(Series::DiskFree)).filter(|free| !free.is_nan()).map(to_u64),
        full_in_ms: time_until_full(&day.series(Series::DiskFree), u64::from(day.step_s) * 1000),
        webhooks: sources.metrics.webhook_backlogs.list(),
        hook_failures: hook_failures(sources),
        ..HealthSample::default()
    }
}

fn hook_failures(sources: &Sources) -> Vec<HookFailure> {
    let config = &sources.config;
    let metrics = &sources.metrics;
    let refuses = config.before_send.on_timeout == OnTimeout::Refuse;
    let hook = if metrics.is_hook_unresponsive() {
        Some(HookFailure::HookDown { refuses })
    } else {
        metrics.hook_last_response.parse_error().map(|_| HookFailure::HookBadResponse { refuses })
    };
    let datasource = if metrics.is_datasource_unresponsive() {
        Some(HookFailure::DatasourceDown)
    } else {
        metrics.datasource_last_response.parse_error().map(|_| HookFailure::DatasourceBadResponse)
    };
    hook.into_iter().chain(datasource).collect()
}

/// Returns how long the free disk space will last if it shrinks as it did between the first and the last value. Needs
/// the values of a whole day, because other programs write and delete at certain times of the day. `free`: one value
/// for each hour.
fn time_until_full(free: &[f32], step_ms: u64) -> Option<u64> {
    let mut known = free.iter().enumerate().filter(|(_, free)| !free.is_nan());
    let (first_index, first_free) = known.next()?;
    let (last_index, last_free) = known.next_back()?;
    let steps = (last_index - first_index) as f32;
    if steps < FORECAST_HOURS_MIN || first_free <= last_free {
        return None;
    }
    Some(to_u64(last_free / ((first_free - last_free) / steps)).saturating_mul(step_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merging_events_removes_duplicates_and_old_ones() {
        let event = |seq: u64| Event { seq, wall_ms: seq.cast_signed() * 10, ..Event::default() };
        let mut stored = Vec::new();
        merge_events(&mut stored, [1, 2, 3].map(event).to_vec(), 0);
        merge_events(&mut stored, [2, 3, 4].map(event).to_vec(), 15);
        assert_eq!(stored, [2, 3, 4].map(event));
        merge_events(&mut stored, [1, 2].map(event).to_vec(), 0);
        assert_eq!(stored, [1, 2].map(event), "the log was removed");
    }

    #[test]
    fn snapshot_is_stable_until_a_process_changes() {
        use wk_proto::node::v1::{Instance, Table as TableProto};
        let table = |generation, state: State| {
            let instance = Instance { name: "api@0".into(), generation, state: state.into(), ..Instance::default() };
            Table::from(TableProto { epoch: 3, instances: vec![instance], ..TableProto::default() })
        };
        let instance = InstanceStatus {
            name: "api@0".into(),
            generation: 2,
            state: State::Ready.into(),
            ..InstanceStatus::default()
        };
        let snapshot = NodeSnapshot {
            status: Some(Arc::new(Snapshot { instances: vec![instance], ..Snapshot::default() })),
            ..NodeSnapshot::default()
        };
        assert!(snapshot.is_stable(&table(2, State::Ready)));
        let sample = HealthSample { status: snapshot.status.clone(), ..HealthSample::default() };
        let status_with = |generation, state: State| {
            let instance =
                InstanceStatus { name: "api@0".into(), generation, state: state.into(), ..InstanceStatus::default() };
            Snapshot { instances: vec![instance], ..Snapshot::default() }
        };
        assert!(sample.is_current(Some(&status_with(2, State::Degraded))));
        assert!(!sample.is_current(Some(&status_with(2, State::Draining))));
        assert!(!sample.is_current(Some(&status_with(3, State::Ready))));
        assert!(!sample.is_current(None));
        assert!(!snapshot.is_stable(&table(3, State::Ready)));
        assert!(!snapshot.is_stable(&table(2, State::Draining)));
        assert!(!snapshot.is_stable(&Table::default()));
        assert!(!NodeSnapshot::default().is_stable(&table(2, State::Ready)));
    }

    #[test]
    fn only_a_recent_loss_of_events_is_a_problem() {
        let has_lost = |loss_s: u32| {
            let metrics = format!("wk_worker_push_notices_last_loss_seconds {loss_s}\n");
            let processes = vec![wk_proto::api::v1::ProcessReport { metrics, ..Default::default() }];
            has_lost_events(&NodeReport { now_ms: 10_000_000, processes, ..NodeReport::default() })
        };
        assert_eq!([0, 2_000, 9_000].map(has_lost), [false, false, true]);
    }

    #[test]
    fn disk_forecast_needs_a_day_of_shrinking_space() {
        let mut gigabytes: Vec<f32> = (0..24_u8).map(|hour| 100.0 - f32::from(hour)).collect();
        gigabytes[23] = f32::NAN;
        assert_eq!(time_until_full(&gigabytes, 3_600_000), Some(78 * 3_600_000));
        assert_eq!(
            (time_until_full(&gigabytes[1..], 1), time_until_full(&[5.0; 24], 1), time_until_full(&[], 1)),
            (None, None, None),
            "not yet a day, or no change"
        );
    }
}
