//! Series of the history. Each has one number for each sample.

use wk_types::{Daemon, Pool};

/// Number of columns in a row of the ring. Column 35 is free.
pub(crate) const COLUMNS: usize = 40;

/// A series. Its number is its column, and must never get another meaning (`docs/internals/storage.md` §6).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Series {
    /// Client connections.
    Clients = 0,
    /// SENDs per second.
    Sends = 1,
    /// RECVs per second.
    Deliveries = 2,
    /// Connections that the server closed although their clients wanted to keep them: they were too slow, or their
    /// gateway ended.
    DroppedConns = 3,
    /// Median time from SEND to SENDACK. Unit: s.
    AckMedian = 4,
    /// 99th percentile of the time from SEND to SENDACK. Unit: s.
    AckP99 = 5,
    /// SENDs that failed because of a timeout.
    TimedOutSends = 6,
    /// Connections accepted per second.
    AcceptedConns = 7,
    /// Bytes per second from clients.
    BytesIn = 8,
    /// Bytes per second to clients.
    BytesOut = 9,
    /// Messages stored per second.
    StoredMessages = 10,
    /// Size of both databases. Unit: bytes.
    DatabaseSize = 11,
    /// Free space on the data disk. Unit: bytes.
    DiskFree = 12,
    /// Time of one sync of the log. Unit: s.
    SyncTime = 13,
    /// Requests to the HTTP API per second.
    Requests = 14,
    /// Requests per second that failed, or were rejected because the node was unavailable.
    FailedRequests = 15,
    /// Messages that wait for webhooks.
    WebhookBacklog = 16,
    /// Disk usage of the node: data, raft log, and log files of processes. Unit: bytes.
    NodeDiskUsage = 17,
    /// Size of the data disk. Unit: bytes.
    DiskSize = 18,
    /// Disk usage of all files on the data disk. Unit: bytes.
    DiskUsed = 19,
    /// Memory of all processes of a daemon, in the order of [`DAEMONS`]. Unit: bytes.
    Memory = 20,
    /// SENDs whose SENDACK had any reason other than success.
    RefusedSends = 27,
    /// Processor time per second of all processes of a daemon, in the order of [`DAEMONS`]. Unit: s.
    Cpu = 28,
    /// Client connections of all nodes. Recorded only in a cluster.
    ClusterClients = 36,
    /// SENDs per second on all nodes. Recorded only in a cluster.
    ClusterSends = 37,
    /// RECVs per second on all nodes. Recorded only in a cluster.
    ClusterDeliveries = 38,
    /// Free space on the fullest data disk of all nodes. Recorded only in a cluster. Unit: bytes.
    ClusterDiskFree = 39,
}

/// Daemons in the order of their columns.
pub(crate) const DAEMONS: [Daemon; 7] = [
    Daemon::Cluster,
    Daemon::Gateway,
    Daemon::Api,
    Daemon::Worker(Pool::User),
    Daemon::Worker(Pool::Channel),
    Daemon::Worker(Pool::Push),
    Daemon::PluginHost,
];

const _: () = assert!(Series::Memory as usize + DAEMONS.len() <= Series::RefusedSends as usize);
const _: () = assert!(Series::Cpu as usize + DAEMONS.len() < Series::ClusterClients as usize);
const _: () = assert!((Series::ClusterDiskFree as usize) < COLUMNS);

/// Way to combine several values. It is chosen so that long charts show problems, not averages that hide them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Aggregation {
    Min,
    Max,
    Mean,
    Sum,
}

impl Series {
    /// Series with the number of events since the previous sample.
    const COUNTS: [Self; 3] = [Self::DroppedConns, Self::TimedOutSends, Self::RefusedSends];

    fn aggregation(column: usize) -> Aggregation {
        match column {
            column
                if [Self::Clients, Self::ClusterClients, Self::DiskFree, Self::ClusterDiskFree]
                    .iter()
                    .any(|series| column == *series as usize) =>
            {
                Aggregation::Min
            }
            column if Self::COUNTS.iter().any(|series| column == *series as usize) => Aggregation::Sum,
            column if column == Self::AckP99 as usize || column == Self::WebhookBacklog as usize => Aggregation::Max,
            _ => Aggregation::Mean,
        }
    }
}

/// One value for each series. `NaN`: unknown.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct SeriesValues(pub [f32; COLUMNS]);

impl Default for SeriesValues {
    fn default() -> Self {
        Self([f32::NAN; COLUMNS])
    }
}

impl SeriesValues {
    pub(crate) fn get(&self, series: Series) -> f32 {
        self.0.get(series as usize).copied().unwrap_or(f32::NAN)
    }

    pub(crate) fn set(&mut self, series: Series, value: f64) {
        self.set_at(series as usize, value);
    }

    /// Sets the value of a column. Use it for series that have a column for each daemon.
    pub(crate) fn set_at(&mut self, column: usize, value: f64) {
        #[expect(clippy::cast_possible_truncation, reason = "seven digits are enough for a chart")]
        if let Some(entry) = self.0.get_mut(column) {
            *entry = value as f32;
        }
    }

    /// Returns the sum of a series with a column for each daemon.
    pub(crate) fn sum_over_daemons(&self, series: Series) -> f32 {
        let columns = self.0.iter().skip(series as usize).take(DAEMONS.len()).filter(|value| !value.is_nan());
        columns.copied().reduce(|a, b| a + b).unwrap_or(f32::NAN)
    }

    /// Includes the sample of another node. Latencies become those of the slowest node, because an average would hide
    /// it. Unknown values are ignored.
    pub(super) fn add_node(&mut self, other: &Self) {
        let summed = [Series::DroppedConns, Series::TimedOutSends, Series::RefusedSends, Series::DatabaseSize]
            .map(|series| series as usize);
        let by_daemon = Series::Memory as usize..Series::ClusterClients as usize;
        for (column, (value, other)) in self.0.iter_mut().zip(other.0).enumerate() {
            if !other.is_nan() && (summed.contains(&column) || by_daemon.contains(&column)) {
                *value = value.max(0.0) + other;
            }
        }
        for series in [Series::AckMedian, Series::AckP99] {
            self.set(series, self.get(series).max(other.get(series)).into());
        }
        let free = self.get(Series::ClusterDiskFree).min(self.get(Series::DiskFree)).min(other.get(Series::DiskFree));
        self.set(Series::ClusterDiskFree, free.into());
    }

    /// Combines several samples. Unknown values are ignored.
    pub(crate) fn aggregate<'a>(samples: impl Iterator<Item = &'a Self> + Clone) -> Self {
        let mut aggregated = Self::default();
        for (column, entry) in aggregated.0.iter_mut().enumerate() {
            let known =
                samples.clone().filter_map(|values| values.0.get(column).copied()).filter(|value| !value.is_nan());
            let result = match Series::aggregation(column) {
                Aggregation::Min => known.reduce(f32::min),
                Aggregation::Max => known.reduce(f32::max),
                Aggregation::Sum => known.reduce(|a, b| a + b),
                Aggregation::Mean => {
                    let (sum, count) = known.fold((0.0, 0.0), |(sum, count), value| (sum + value, count + 1.0));
                    if count > 0.0 { Some(sum / count) } else { None }
                }
            };
            *entry = result.unwrap_or(f32::NAN);
        }
        aggregated
    }
}

/// Removes the fraction of a value. Unknown values become 0.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a float is cut to the range of the type")]
pub(crate) fn to_u64(value: f32) -> u64 {
    value as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aggregation_keeps_problems_visible() {
        let sample = |clients, dropped, sends| {
            let mut values = SeriesValues::default();
            values.set(Series::Clients, clients);
            values.set(Series::DroppedConns, dropped);
            values.set(Series::Sends, sends);
            values
        };
        let samples = [sample(100.0, 0.0, 4.0), sample(3.0, 97.0, f64::NAN), sample(100.0, 1.0, 2.0)];
        let aggregated = SeriesValues::aggregate(samples.iter());
        assert_eq!(
            [Series::Clients, Series::DroppedConns, Series::Sends].map(|series| aggregated.get(series)),
            [3.0, 98.0, 3.0]
        );
        assert!(aggregated.get(Series::DatabaseSize).is_nan());
        assert!(SeriesValues::aggregate([].iter()).get(Series::Clients).is_nan());
    }

    #[test]
    fn cluster_has_the_sums_the_worst_latency_and_the_fullest_disk() {
        let shown = [Series::Memory, Series::DroppedConns, Series::AckP99, Series::ClusterDiskFree, Series::DiskFree];
        let mut values = SeriesValues::default();
        values.set(Series::DiskFree, 9.0);
        for value in [2.0, f64::NAN, 5.0] {
            let mut node = SeriesValues::default();
            shown.iter().for_each(|series| node.set(*series, value));
            values.add_node(&node);
        }
        assert_eq!(shown.map(|series| values.get(series)), [7.0, 7.0, 5.0, 2.0, 9.0]);
    }

    #[test]
    fn total_sums_the_daemon_columns() {
        let mut values = SeriesValues::default();
        assert!(values.sum_over_daemons(Series::Memory).is_nan());
        values.set_at(Series::Memory as usize + 1, 5.0);
        values.set_at(Series::Memory as usize + 6, 2.0);
        assert_eq!(values.sum_over_daemons(Series::Memory), 7.0);
    }
}
