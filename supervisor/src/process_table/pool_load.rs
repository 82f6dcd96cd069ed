//! Load of the worker pools and of the machine, and the decision what limits a pool.
//!
//! A *share* is a part of the wall time, from 0 to 1. A worker handles its messages in one thread. It is *busy* while
//! that thread runs, waits for a CPU, or is throttled by a quota.

use std::collections::BTreeMap;

use wk_types::{Daemon, Pool};

use crate::limits::{SHRINK_BUSY_SHARE, WORKER_MEMORY_BYTES_MIN};

/// A worker is saturated from this busy share on. It is high, because batches grow with the load: a worker that is
/// busy half of the time can take much more than twice its load.
const SATURATED_SHARE: f64 = 0.85;
const _: () = assert!(SATURATED_SHARE > SHRINK_BUSY_SHARE, "a constant load must not make a pool flap");
/// The load of a pool is uneven if the other workers are less than this fraction as busy as the busiest one.
const UNEVEN_FRACTION: f64 = 0.5;
/// With fewer idle CPUs, another worker would only take CPU time from the others. A worker with a quota needs this
/// fraction of its quota.
const IDLE_CPUS_MIN: f64 = 0.3;
/// The disk is saturated from this share on.
const DISK_SATURATED_SHARE: f64 = 0.8;

/// Load during the last interval.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct LoadSample {
    /// Pools that have a measured worker. A worker is measured when it has been ready for a whole interval.
    pub pools: BTreeMap<Daemon, PoolLoad>,
    pub node: NodeLoad,
}

#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct PoolLoad {
    /// Number of measured workers.
    pub workers: u16,
    /// Mean busy share of the workers.
    pub busy: f64,
    /// Busy share of the busiest worker.
    pub busiest: f64,
    /// Part of `busy` in which the workers waited for a CPU, also because of a quota.
    pub cpu_wait: f64,
    /// Whether the busiest worker is held back by a CPU quota that it shares with no other process.
    pub is_throttled: bool,
    /// CPU quota that the busiest worker shares with no other process, if it is less than one CPU. Unit: CPUs.
    pub quota: Option<f64>,
    /// Resident memory of the largest worker.
    pub worker_memory_bytes: u64,
}

/// Resources that are left, within the limits of the node's control group.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct NodeLoad {
    pub idle_cpus: f64,
    pub free_memory_bytes: u64,
    /// Share in which the disk of the data folder had requests in flight.
    pub disk_busy: f64,
}

/// Resource that limits the throughput of a pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Bottleneck {
    None,
    /// The workers are saturated, and another one would help.
    Pool,
    /// A worker is saturated, and the node has no CPU or no memory left for another one.
    Machine,
    /// The workers that store messages have time, and the disk has none. Group commit keeps a disk busy long before its
    /// limit, so this explains an overload, but is no sign of one.
    Disk,
    /// One worker is saturated and the others are not. A channel or a user belongs to one worker, so another worker
    /// would not help.
    HotChannel,
}

impl LoadSample {
    /// Returns [`Bottleneck::None`] for a pool that was not measured.
    pub fn bottleneck(&self, pool: Daemon) -> Bottleneck {
        let Some(load) = self.pools.get(&pool) else { return Bottleneck::None };
        if load.busiest < SATURATED_SHARE {
            let waits_for_disk = pool == Daemon::Worker(Pool::Channel) && self.node.is_disk_bound();
            return if waits_for_disk { Bottleneck::Disk } else { Bottleneck::None };
        }
        if self.node.idle_cpus < IDLE_CPUS_MIN * load.worker_cpus() {
            return Bottleneck::Machine;
        }
        if load.others_busy() < load.busiest * UNEVEN_FRACTION {
            return Bottleneck::HotChannel;
        }
        if self.node.has_memory_for(load, 1) { Bottleneck::Pool } else { Bottleneck::Machine }
    }
}

impl PoolLoad {
    /// Most CPU time that one worker can use. A new worker is assumed to get the same quota. Unit: CPUs.
    pub(super) fn worker_cpus(&self) -> f64 {
        self.quota.unwrap_or(1.0)
    }

    /// Mean busy share without the busiest worker. A single worker counts as an even load: only a second one shows
    /// whether its load can be divided.
    pub(super) fn others_busy(&self) -> f64 {
        if self.workers < 2 {
            return self.busiest;
        }
        let workers = f64::from(self.workers);
        (self.busy * workers - self.busiest) / (workers - 1.0)
    }
}

impl NodeLoad {
    /// Whether `added` more workers of this pool would need at most half of the free memory.
    pub(super) fn has_memory_for(&self, pool: &PoolLoad, added: u16) -> bool {
        let worker_bytes = pool.worker_memory_bytes.max(WORKER_MEMORY_BYTES_MIN);
        worker_bytes.saturating_mul(u64::from(added)) <= self.free_memory_bytes / 2
    }

    /// Whether the disk is saturated while CPUs are idle.
    pub fn is_disk_bound(&self) -> bool {
        self.disk_busy >= DISK_SATURATED_SHARE && self.idle_cpus >= IDLE_CPUS_MIN
    }
}

impl Bottleneck {
    pub fn name(self) -> &'static str {
        self.into()
    }
}
