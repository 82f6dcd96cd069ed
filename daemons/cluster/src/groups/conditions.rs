//! Findings of the control loop that requests depend on.

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use wk_cluster_control::{ClockHistory, Observation};
use wk_os::clock::{millis, unix_ms};
use wk_rpc::ClusterClock;

/// Conditions of the cluster, as the last round of the control loop has seen them.
#[derive(Debug)]
pub struct Conditions {
    stopped_shards: Box<[AtomicBool]>,
    round_trip_ms: AtomicU64,
    clock_correction_ms: AtomicI64,
    clocks_differ: AtomicBool,
    clock_history: Mutex<ClockHistory>,
    clocks_valid_since_ms: AtomicI64,
}

impl Conditions {
    pub(super) fn new(shard_count: u16) -> Self {
        Self {
            stopped_shards: (0..shard_count).map(|_| AtomicBool::new(false)).collect(),
            round_trip_ms: AtomicU64::new(0),
            clock_correction_ms: AtomicI64::new(0),
            clocks_differ: AtomicBool::new(false),
            clock_history: Mutex::default(),
            clocks_valid_since_ms: AtomicI64::new(0),
        }
    }

    pub fn update(&self, seen: &Observation) {
        for (shard, is_stopped) in (0..).zip(&self.stopped_shards) {
            is_stopped.store(seen.health.stopped_shards.contains(&shard), Ordering::Relaxed);
        }
        self.round_trip_ms.store(millis(seen.round_trip), Ordering::Relaxed);
        let offsets = seen.clock_offsets();
        self.clock_correction_ms.store(offsets.correction_ms(seen.local_id), Ordering::Relaxed);
        self.clocks_differ.store(offsets.has_large_skew(), Ordering::Relaxed);
        self.check_clock();
    }

    /// Notices if the clock was set back. Call it regularly, and before stored times are read.
    pub fn check_clock(&self) {
        let mut history = self.clock_history.lock();
        let valid_since_ms = history.step(Instant::now(), unix_ms(), self.clocks_differ());
        self.clocks_valid_since_ms.store(valid_since_ms, Ordering::Relaxed);
    }

    /// Whether the clocks of the nodes differ so much that the age of messages is uncertain.
    pub fn clocks_differ(&self) -> bool {
        self.clocks_differ.load(Ordering::Relaxed)
    }

    /// See [`wk_cluster_control::Health::stopped_shards`].
    pub fn is_stopped(&self, shard: u16) -> bool {
        self.stopped_shards.get(usize::from(shard)).is_some_and(|is_stopped| is_stopped.load(Ordering::Relaxed))
    }

    /// For each shard, whether it is stopped. Empty: none is.
    pub fn stopped_flags(&self) -> Vec<bool> {
        let flags: Vec<bool> = self.stopped_shards.iter().map(|flag| flag.load(Ordering::Relaxed)).collect();
        if flags.contains(&true) { flags } else { Vec::new() }
    }

    /// Longest round trip to a node that responds.
    pub fn round_trip(&self) -> Duration {
        Duration::from_millis(self.round_trip_ms.load(Ordering::Relaxed))
    }

    pub fn clock(&self) -> ClusterClock {
        ClusterClock {
            correction_ms: self.clock_correction_ms.load(Ordering::Relaxed),
            valid_since_ms: self.clocks_valid_since_ms.load(Ordering::Relaxed),
        }
    }
}
