//! History of the node for the pages (`storage.md` §6): about 30 series, read every 10 s and kept for a week.
//!
//! The series that the charts show cover all nodes (`SeriesValues::add_node`). The others belong to this node.
//! Deliberately absent: labels and queries. Prometheus has both, and collects the same metrics.

pub mod disk_usage;
mod file;
mod remote_events;
mod ring;
mod sampler;
pub(crate) mod series;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join;
use parking_lot::Mutex;
use wk_business::limits::MANAGER_PAGE_DEADLINE;
use wk_business::node::admin::NodeAdmin;
use wk_os::clock::{millis_i64, monotonic_ms, unix_ms};
use wk_os::disk::DiskSpace;
use wk_proto::api::v1::ReportRequest;
use wk_proto::gateway::v1::ConnectionsRequest;
use wk_proto::supervisor::v1::Event;
use wk_rpc::NodeTableWatch;
use wk_types::{Daemon, NodeId};

use crate::limits::HISTORY_INTERVAL;
use disk_usage::disk_usage;
use file::HistoryFile;
use remote_events::RemoteEvents;
use ring::{COARSE_TIER, FINE_TIER, Ring, Tier};
pub(crate) use sampler::DROPPED_CONN_METRICS;
use sampler::Sampler;
use series::{Series, SeriesValues};

/// Daemons whose metrics are read. Other data comes from the supervisor.
const SCRAPED_DAEMONS: [Daemon; 3] = [Daemon::Cluster, Daemon::Gateway, Daemon::Api];

/// Disk usage is measured only on every n-th sample, because there may be thousands of files.
const DISK_SAMPLE_INTERVAL: u64 = 6;

/// Handle to the history. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct History(Arc<Mutex<Inner>>);

#[derive(Debug, Default)]
struct Inner {
    ring: Ring,
    /// Time of the last row that this process has written. Unit: s since 1970.
    last_row_s: u32,
    /// Time of the last row of the previous process. Unit: s since 1970.
    previous_last_row_s: u32,
    /// When this process began to record. Unit: ms since 1970.
    started_ms: i64,
    /// Nodes that did not answer for the last sample.
    missing_nodes: Vec<u16>,
    remote_events: RemoteEvents,
}

/// Values of a time span, the oldest first.
#[derive(Debug, Clone, Default)]
pub(crate) struct Window {
    /// Time that each value covers. Unit: s.
    pub(crate) step_s: u32,
    pub values: Vec<SeriesValues>,
}

impl Window {
    /// Returns the values of one series.
    pub(crate) fn series(&self, series: Series) -> Vec<f32> {
        self.values.iter().map(|values| values.get(series)).collect()
    }

    /// Returns the time from the first known value to the end of the span. Unit: ms.
    pub(crate) fn data_age_ms(&self) -> i64 {
        let count = self.values.iter().skip_while(|values| values.0.iter().all(|value| value.is_nan())).count();
        i64::try_from(count).unwrap_or(i64::MAX).saturating_mul(i64::from(self.step_s) * 1000)
    }

    /// Returns the sum of the known values of a series.
    pub(crate) fn sum(&self, series: Series) -> f32 {
        self.values.iter().map(|values| values.get(series)).filter(|value| !value.is_nan()).sum()
    }
}

impl History {
    /// Returns the last values. `None`: they are too old.
    pub fn latest(&self, now_ms: i64) -> Option<SeriesValues> {
        let inner = self.0.lock();
        let is_stale = to_seconds(now_ms).abs_diff(inner.last_row_s) > 3 * FINE_TIER.step_s;
        if is_stale { None } else { inner.ring.get(FINE_TIER, inner.last_row_s) }
    }

    /// Returns when the last values were read, by this process or the previous one. `None`: not recently. Unit: ms
    /// since 1970.
    pub(crate) fn last_sample_ms(&self) -> Option<i64> {
        let inner = self.0.lock();
        Some(inner.last_row_s.max(inner.previous_last_row_s))
            .filter(|last_s| *last_s > 0)
            .map(|last_s| i64::from(last_s) * 1000)
    }

    /// Returns when this process began to record. Unit: ms since 1970.
    pub(crate) fn started_ms(&self) -> i64 {
        self.0.lock().started_ms
    }

    /// Returns the nodes that did not answer for the last sample.
    pub(crate) fn missing_nodes(&self) -> Vec<u16> {
        self.0.lock().missing_nodes.clone()
    }

    /// Calls `read` with the changes of state of each other node, up to the last sample.
    pub(crate) fn map_remote_events<T>(&self, read: impl Fn(&[Event]) -> T) -> BTreeMap<NodeId, T> {
        self.0.lock().remote_events.iter().map(|(node, events)| (node, read(events))).collect()
    }

    /// Returns at most `count` values for the span of length `span_ms` that ends at `to_ms`.
    pub(crate) fn window(&self, to_ms: i64, span_ms: i64, count: u32) -> Window {
        let to_s = to_seconds(to_ms);
        let span_s = to_seconds(span_ms);
        let tier: Tier = if span_s <= 6 * 3600 { FINE_TIER } else { COARSE_TIER };
        let rows_per_step = (span_s / tier.step_s).div_ceil(count).max(1);
        let step_s = rows_per_step * tier.step_s;
        // Steps begin at fixed times, so that the points of a chart shift left over time but keep their values.
        let begin_s = (to_s.saturating_sub(span_s) / step_s + 1) * step_s;
        let rows: Vec<_> = self.0.lock().ring.range(tier, begin_s, to_s).collect();
        let steps = rows.chunks(rows_per_step as usize);
        Window { step_s, values: steps.map(|rows| SeriesValues::aggregate(rows.iter().flatten())).collect() }
    }
}

/// Converts ms to s. Times outside of the ring's range become 0.
fn to_seconds(ms: i64) -> u32 {
    u32::try_from(ms / 1000).unwrap_or(0)
}

/// Returns time and values of the last row. `None`: there is none in the last hour.
fn last_row(ring: &Ring, now_s: u32) -> Option<(u32, SeriesValues)> {
    let mut times = (0..3600 / FINE_TIER.step_s)
        .map(|steps_back| FINE_TIER.row_time(now_s).saturating_sub(steps_back * FINE_TIER.step_s));
    times.find_map(|at_s| Some((at_s, ring.get(FINE_TIER, at_s)?)))
}

/// Records the history.
pub struct Recorder {
    pub history: History,
    /// Folder of the ring's file.
    pub dir: PathBuf,
    pub admin: Arc<dyn NodeAdmin>,
    pub node_table: NodeTableWatch,
    /// Folders to which the node writes. The first one is the data folder.
    pub disk_dirs: Vec<PathBuf>,
}

impl std::fmt::Debug for Recorder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Recorder").finish_non_exhaustive()
    }
}

impl Recorder {
    /// Takes and stores a sample every [`HISTORY_INTERVAL`], forever. Cancel-safe: a write that has begun is completed.
    pub async fn run(self) {
        let started = Instant::now();
        let mut sampler = Sampler::default();
        let dir = self.dir.clone();
        let Ok((mut store, ring)) = tokio::task::spawn_blocking(move || HistoryFile::open(&dir)).await else {
            return;
        };
        let last = last_row(&ring, to_seconds(unix_ms()));
        sampler.previous_clients = last
            .map(|(at_s, values)| (values.get(Series::Clients).into(), at_s.into()))
            .filter(|(clients, _): &(f64, f64)| !clients.is_nan());
        *self.history.0.lock() = Inner {
            ring,
            previous_last_row_s: last.map_or(0, |(at_s, _)| at_s),
            started_ms: unix_ms(),
            ..Inner::default()
        };
        let mut remote_samplers = BTreeMap::new();
        // Rates need a first value for comparison.
        self.sample(&mut sampler, &mut remote_samplers, started).await;
        let mut disk = [f64::NAN; 3];
        for sample_index in 0_u64.. {
            let interval_ms = millis_i64(HISTORY_INTERVAL);
            let delay_ms = interval_ms - unix_ms().rem_euclid(interval_ms);
            tokio::time::sleep(Duration::from_millis(delay_ms.unsigned_abs())).await;
            let at_s = to_seconds(unix_ms());
            let mut values = self.sample(&mut sampler, &mut remote_samplers, started).await;
            if sample_index.is_multiple_of(DISK_SAMPLE_INTERVAL) {
                disk = self.measure_disk().await;
            }
            for (series, bytes) in [Series::NodeDiskUsage, Series::DiskSize, Series::DiskUsed].into_iter().zip(disk) {
                values.set(series, bytes);
            }
            let pending = {
                let mut inner = self.history.0.lock();
                let changed = inner.ring.put(at_s, &values);
                inner.last_row_s = at_s;
                store.pending_writes(&inner.ring, &changed)
            };
            // A disk that hangs delays only the next sample.
            let write = tokio::task::spawn_blocking(move || {
                store.write(&pending);
                store
            });
            match write.await {
                Ok(returned) => store = returned,
                Err(_) => return,
            }
        }
    }

    /// Returns the disk usage of the node, the size of its disk, and the total used space on that disk. `NaN`: unknown.
    /// Unit: bytes.
    async fn measure_disk(&self) -> [f64; 3] {
        let dirs = self.disk_dirs.clone();
        let task = tokio::task::spawn_blocking(move || {
            let disk_space = dirs.first().and_then(|data_dir| DiskSpace::for_dir(data_dir).ok());
            let total_bytes = disk_space.as_ref().map(|space| space.total_bytes);
            let used_bytes = disk_space.as_ref().map(|space| space.used_bytes);
            [disk_usage(&dirs), total_bytes, used_bytes].map(|bytes| bytes.map_or(f64::NAN, |bytes| bytes as f64))
        });
        task.await.unwrap_or([f64::NAN; 3])
    }

    async fn sample(
        &self,
        sampler: &mut Sampler,
        remote_samplers: &mut BTreeMap<NodeId, Sampler>,
        started: Instant,
    ) -> SeriesValues {
        // Clients and their traffic come directly from the gateways, which answer also while their api restarts.
        let gateways = async {
            let is_cluster = self.node_table.get().addrs(Daemon::Gateway).iter().any(|address| !address.is_local());
            let request = ConnectionsRequest { limit: 1, ..ConnectionsRequest::default() };
            if is_cluster { Some(self.admin.connections(request, MANAGER_PAGE_DEADLINE).await) } else { None }
        };
        let (reports, gateways) = join(self.admin.reports(self.report_request()), gateways).await;
        let table = self.node_table.get();
        let at_s = started.elapsed().as_secs_f64();
        let running_on = |node: NodeId| -> Vec<_> {
            let rows = SCRAPED_DAEMONS.into_iter().flat_map(|daemon| table.rows_on_all_nodes(daemon));
            rows.filter(|(address, row)| address.node() == node && row.is_dialable()).map(|(_, row)| row.name).collect()
        };
        // In the table, this node has the id 0.
        let mut values = sampler.sample_report(reports.get(table.node_id.0), &running_on(NodeId(0)), at_s);
        let missing_nodes = reports.missing();
        let is_member = |node: NodeId| reports.get(node.0).is_some() || missing_nodes.contains(&node.0);
        let mut inner = self.history.0.lock();
        for (node, report) in reports.replies.iter().filter(|(node, _)| *node != table.node_id) {
            remote_samplers.entry(*node).or_default();
            if let Some(new) = report.events.clone() {
                inner.remote_events.add(*node, new.events, monotonic_ms());
            }
        }
        for (node, sampler) in &mut *remote_samplers {
            values.add_node(&sampler.sample_report(reports.get(node.0), &running_on(*node), at_s));
        }
        remote_samplers.retain(|node, _| is_member(*node));
        inner.remote_events.retain(is_member);
        inner.missing_nodes = missing_nodes;
        if let Some(gateways) = gateways {
            values.set(Series::ClusterClients, gateways.values().map(|gateway| f64::from(gateway.total)).sum());
            sampler.add_cluster_traffic(&mut values, &gateways.into_values(), at_s);
        }
        values
    }

    fn report_request(&self) -> ReportRequest {
        let others = self.node_table.get().addrs(Daemon::Api).into_iter().filter(|address| !address.is_local());
        let events = &self.history.0.lock().remote_events;
        let since = |node: NodeId| (node.0.into(), events.missing_since_ms(node, monotonic_ms()));
        ReportRequest {
            daemons: SCRAPED_DAEMONS.iter().map(Daemon::to_string).collect(),
            metrics: sampler::metric_names(),
            status: true,
            events_since_ms: others.map(|address| since(address.node())).collect(),
            ..ReportRequest::default()
        }
    }
}
