//! History of the node for the pages (`docs/storage.md` §6): about 30 series, read every 10 s and kept for a week.
//!
//! In a cluster, clients and their messages are also counted over all nodes. All other series belong to this node. Deliberately absent:
//! labels and queries. Prometheus has both, and collects the same metrics.

mod file;
mod meter;
mod ring;
pub(crate) mod series;
pub mod taken;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join;
use parking_lot::Mutex;
use tokio::time::timeout;
use wk_business::limits::PAGE_DEADLINE;
use wk_business::node::monitor::Monitor;
use wk_business::text::unix_ms;
use wk_config::Disk;
use wk_proto::gateway::v1::ConnectionsRequest;
use wk_proto::supervisor::v1::StatusRequest;
use wk_rpc::TableWatch;
use wk_types::{Daemon, InstanceName};

use crate::limits::PAST_EVERY;
use crate::pages::control::Control;
use file::Store;
pub(crate) use meter::DROPPED;
use meter::Meter;
use ring::{COARSE, FINE, Ring, Tier};
use series::{Series, Values};
use taken::taken;

/// Daemons whose metrics are read. Other data comes from the supervisor.
const ASKED: [Daemon; 3] = [Daemon::Cluster, Daemon::Gateway, Daemon::Api];

/// Disk usage is measured only on every n-th sample, because there may be thousands of files.
const DISK_SAMPLES: u64 = 6;

/// Handle to the history. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Past(Arc<Mutex<Known>>);

#[derive(Debug, Default)]
struct Known {
    ring: Ring,
    /// Time of the last row that this process has written. Unit: s since 1970.
    last_s: u32,
    /// Time of the last row of the previous process. Unit: s since 1970.
    before_s: u32,
    /// When this process began to record. Unit: ms since 1970.
    began_ms: i64,
}

/// Values of a time span, the oldest first.
#[derive(Debug, Clone, Default)]
pub(crate) struct Stretch {
    /// Time that each value covers. Unit: s.
    pub(crate) step_s: u32,
    pub values: Vec<Values>,
}

impl Stretch {
    /// Returns the values of one series.
    pub(crate) fn line(&self, series: Series) -> Vec<f32> {
        self.values.iter().map(|values| values.get(series)).collect()
    }

    /// Returns the time from the first known value to the end of the span. Unit: ms.
    pub(crate) fn known_ms(&self) -> i64 {
        let known = self.values.iter().skip_while(|values| values.0.iter().all(|value| value.is_nan())).count();
        i64::try_from(known).unwrap_or(i64::MAX).saturating_mul(i64::from(self.step_s) * 1000)
    }

    /// Returns the sum of the known values of a series.
    pub(crate) fn sum(&self, series: Series) -> f32 {
        self.values.iter().map(|values| values.get(series)).filter(|value| !value.is_nan()).sum()
    }
}

impl Past {
    /// Returns the last values. `None`: they are too old.
    pub fn now(&self, now_ms: i64) -> Option<Values> {
        let known = self.0.lock();
        let old = seconds(now_ms).abs_diff(known.last_s) > 3 * FINE.step_s;
        if old { None } else { known.ring.get(FINE, known.last_s) }
    }

    /// Returns when the last values were read, by this process or the previous one. `None`: not recently. Unit: ms since 1970.
    pub(crate) fn read_ms(&self) -> Option<i64> {
        let known = self.0.lock();
        Some(known.last_s.max(known.before_s)).filter(|last_s| *last_s > 0).map(|last_s| i64::from(last_s) * 1000)
    }

    /// Returns when this process began to record. Unit: ms since 1970.
    pub(crate) fn began_ms(&self) -> i64 {
        self.0.lock().began_ms
    }

    /// Returns at most `count` values for the span of length `ms` that ends at `to_ms`.
    pub(crate) fn stretch(&self, to_ms: i64, ms: i64, count: u32) -> Stretch {
        let (to_s, time_s) = (seconds(to_ms), seconds(ms));
        let tier: Tier = if time_s <= 6 * 3600 { FINE } else { COARSE };
        let each = (time_s / tier.step_s).div_ceil(count).max(1);
        let step_s = each * tier.step_s;
        // Steps begin at fixed times, so that the points of a chart shift left over time but keep their values.
        let begin = (to_s.saturating_sub(time_s) / step_s + 1) * step_s;
        let rows: Vec<_> = self.0.lock().ring.range(tier, begin, to_s).collect();
        let fold = |rows: &[Option<Values>]| Values::fold(rows.iter().flatten());
        Stretch { step_s, values: rows.chunks(each as usize).map(fold).collect() }
    }
}

/// Converts ms to s. Times outside of the ring's range become 0.
fn seconds(ms: i64) -> u32 {
    u32::try_from(ms / 1000).unwrap_or(0)
}

/// Returns time and values of the last row. `None`: there is none in the last hour.
fn last_row(ring: &Ring, now_s: u32) -> Option<(u32, Values)> {
    let mut times = (0..3600 / FINE.step_s).map(|samples| FINE.row_time(now_s).saturating_sub(samples * FINE.step_s));
    times.find_map(|at_s| Some((at_s, ring.get(FINE, at_s)?)))
}

/// Records the history.
pub struct Recorder {
    pub past: Past,
    /// Folder of the ring's file.
    pub folder: PathBuf,
    pub monitor: Arc<dyn Monitor>,
    pub table: TableWatch,
    pub control: Control,
    /// Folders to which the node writes. The first one is the data folder.
    pub written: Vec<PathBuf>,
}

impl std::fmt::Debug for Recorder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Recorder").finish_non_exhaustive()
    }
}

impl Recorder {
    /// Takes and stores a sample every [`PAST_EVERY`], forever. Cancel-safe: a write that has begun is completed.
    pub async fn run(self) {
        let began = Instant::now();
        let mut meter = Meter::default();
        let folder = self.folder.clone();
        let Ok((mut store, ring)) = tokio::task::spawn_blocking(move || Store::open(&folder)).await else { return };
        let last = last_row(&ring, seconds(unix_ms()));
        meter.before = last
            .map(|(at_s, values)| (values.get(Series::Clients).into(), at_s.into()))
            .filter(|(clients, _): &(f64, f64)| !clients.is_nan());
        *self.past.0.lock() = Known { ring, last_s: 0, before_s: last.map_or(0, |(at_s, _)| at_s), began_ms: unix_ms() };
        // Rates need a first value for comparison.
        self.read(&mut meter, began).await;
        let mut disk = [f64::NAN; 3];
        for sample in 0_u64.. {
            let every = i64::try_from(PAST_EVERY.as_millis()).unwrap_or(i64::MAX);
            let rest = every - unix_ms().rem_euclid(every);
            tokio::time::sleep(Duration::from_millis(rest.unsigned_abs())).await;
            let at_s = seconds(unix_ms());
            let mut values = self.read(&mut meter, began).await;
            if sample.is_multiple_of(DISK_SAMPLES) {
                disk = self.disk().await;
            }
            for (series, bytes) in [Series::Taken, Series::DiskSize, Series::DiskUsed].into_iter().zip(disk) {
                values.set(series, bytes);
            }
            let missing = {
                let mut known = self.past.0.lock();
                let new = known.ring.put(at_s, &values);
                known.last_s = at_s;
                store.missing(&known.ring, &new)
            };
            // A disk that hangs delays only the next sample.
            let written = tokio::task::spawn_blocking(move || {
                store.write(&missing);
                store
            });
            match written.await {
                Ok(back) => store = back,
                Err(_) => return,
            }
        }
    }

    /// Returns the disk usage of the node, the size of its disk, and the total used space on that disk. `NaN`: unknown. Unit: bytes.
    async fn disk(&self) -> [f64; 3] {
        let written = self.written.clone();
        let look = tokio::task::spawn_blocking(move || {
            let disk = written.first().and_then(|data| Disk::of(data).ok());
            let (size, used) = (disk.as_ref().map(|disk| disk.size), disk.as_ref().map(|disk| disk.used));
            [taken(&written), size, used].map(|bytes| bytes.map_or(f64::NAN, |bytes| bytes as f64))
        });
        look.await.unwrap_or([f64::NAN; 3])
    }

    async fn read(&self, meter: &mut Meter, began: Instant) -> Values {
        let mut supervisor = self.control.own();
        let status = timeout(PAGE_DEADLINE, supervisor.status(StatusRequest::default()));
        let (pages, status) = join(self.monitor.metrics_of(&ASKED), status).await;
        let status = status.ok().and_then(Result::ok).map(tonic::Response::into_inner);
        let table = self.table.get();
        let alive: Vec<InstanceName> = table.instances().filter(|row| row.dialable()).map(|row| row.name).collect();
        let mut values = meter.read(&pages, &alive, status.as_ref(), began.elapsed().as_secs_f64());
        if table.everywhere(Daemon::Gateway).any(|(place, _)| !place.is_here()) {
            let asked = timeout(PAGE_DEADLINE, self.monitor.connections(ConnectionsRequest { limit: 1, ..Default::default() })).await;
            let gateways = asked.ok().and_then(Result::ok);
            let total = gateways.as_ref().map(|gateways| gateways.iter().map(|one| f64::from(one.total)).sum());
            values.set(Series::ClientsOfAll, total.unwrap_or(f64::NAN));
            meter.traffic(&mut values, &gateways.unwrap_or_default(), began.elapsed().as_secs_f64());
        }
        values
    }
}
