//! Decides when a pool with a range grows or shrinks (`docs/internals/supervisor.md` §8). The result is a request for
//! an ordinary scale.
//!
//! A saturated pool does not show how much it lacks, so it doubles. It shrinks after minutes, to a size at which it
//! would not be saturated. If it then has to grow again soon, the next shrink waits twice as long.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use wk_proto::{Reason, reasons};
use wk_types::{Daemon, Pool};

use super::backoff::Time;
use super::demand::Demand;
use super::instances::Instances;
use super::pool_load::{Bottleneck, LoadSample, NodeLoad, PoolLoad};
use super::{Op, ProgramHistory, Request, fallback};
use crate::limits::{
    AUTOSCALE_RETRY_BACKOFF, CLUSTER_SETTLE_TIME, GROW_AFTER_SAMPLES, PREMATURE_SHRINK_WINDOW, SHRINK_BUSY_SHARE,
    SHRINK_DELAY, SHRINK_WARM_UP,
};

/// Weight of the latest sample in the smoothed load. A burst that makes a pool grow also keeps it from shrinking.
const SMOOTHING: f64 = 0.3;

#[derive(Debug, Default)]
pub(super) struct Autoscaler {
    /// Pools that follow the load.
    pools: BTreeMap<Daemon, PoolScaler>,
    /// Time from which the cluster counts as settled.
    settled_at: Time,
}

/// The parts of the table that say whether a scale may begin.
#[derive(Clone, Copy)]
pub(super) struct ScaleConditions<'a> {
    pub(super) demand: &'a Demand,
    pub(super) instances: &'a Instances,
    pub(super) programs: &'a ProgramHistory,
    pub(super) accepts_clients: bool,
}

#[derive(Debug, Default)]
struct PoolScaler {
    trend: Trend,
    /// Requested scale whose outcome is not known yet: the old and the new size.
    pending: Option<(u16, u16)>,
    /// Scales in a row that were given up.
    failures: u32,
    paused_until: Time,
    /// Time of the last shrink, unless the pool has grown since.
    shrunk_at: Option<Time>,
    premature_shrinks: u32,
}

/// Load since the pool got its present size.
#[derive(Debug, Default)]
struct Trend {
    /// Rises with each saturated sample, and falls with each other one.
    saturation: u32,
    /// Smoothed load, in fully busy workers.
    load: f64,
    /// Part of `load` that the busiest worker has more than the others. It would stay on one worker at any size.
    excess: f64,
    /// Since when fewer workers would have sufficed, and how many.
    surplus: Option<(Time, u16)>,
}

impl Autoscaler {
    pub(super) fn on_cluster_change(&mut self, now: Time) {
        self.settled_at = now + CLUSTER_SETTLE_TIME;
    }

    /// Returns at most one request, because idle CPUs and free memory must be measured again after it.
    pub(super) fn on_sample(&mut self, now: Time, sample: &LoadSample, node: ScaleConditions<'_>) -> Option<Request> {
        let mut request = None;
        for pool in Pool::ALL.map(Daemon::Worker) {
            let Some(range) = node.demand.pool_sizes.automatic_range(pool) else {
                self.pools.remove(&pool);
                continue;
            };
            let scaler = self.pools.entry(pool).or_default();
            let size = node.demand.pool_sizes.get(pool);
            let Some(load) = sample.pools.get(&pool).filter(|load| load.workers == size && node.is_steady(pool)) else {
                scaler.trend = Trend::default();
                continue;
            };
            scaler.record_outcome(now, size);
            scaler.observe(now, load, sample.bottleneck(pool), &range);
            if request.is_some() || now < self.settled_at.max(scaler.paused_until) || !node.allows_scale() {
                continue;
            }
            let mut decision = scaler.growth(load, &sample.node, &range);
            // One pool moves at a time, and a shrink is too brief to wait for another one.
            if decision.is_none() && node.demand.ops.is_empty() {
                decision = scaler.shrink(now);
            }
            if let Some((slots, reason)) = decision {
                scaler.pending = Some((size, slots));
                scaler.trend = Trend::default();
                request = Some(Request::automatic_scale(pool, slots, reason));
            }
        }
        request
    }
}

impl ScaleConditions<'_> {
    /// Whether the pool has exactly its wanted workers, all at work.
    fn is_steady(self, pool: Daemon) -> bool {
        let demand = self.demand;
        demand.is_ownership_settled(pool)
            && demand.current_move(pool).is_none()
            && demand.ops.running().iter().all(|op| op.resized_pool() != Some(pool))
            && self.instances.for_daemon(pool).all(|i| i.is_ready() && demand.is_supervised(i.name))
    }

    /// Whether the node serves, and neither a command nor a fallback changes it.
    fn allows_scale(self) -> bool {
        let Self { demand, instances, programs, accepts_clients } = self;
        let is_returning = |i| fallback::is_returning(demand, programs, i);
        accepts_clients
            && demand.all_required_ready(instances)
            && demand.ops.running().iter().all(Op::is_automatic)
            && demand.ops.waiting().next().is_none()
            && !instances.iter().filter(|i| programs.fallback(i.name.daemon).is_some()).any(is_returning)
    }
}

impl Trend {
    /// Estimates the busy share of the busiest worker in a pool of this size.
    fn busiest_at(&self, size: u16) -> f64 {
        (self.load - self.excess) / f64::from(size) + self.excess
    }
}

impl PoolScaler {
    /// Learns from the size of the steady pool how the last request has ended.
    fn record_outcome(&mut self, now: Time, size: u16) {
        let Some((from, to)) = self.pending.take() else { return };
        if size != to {
            self.failures = self.failures.saturating_add(1);
            self.paused_until = now + AUTOSCALE_RETRY_BACKOFF.delay_after(self.failures);
            return;
        }
        self.failures = 0;
        if to < from {
            self.shrunk_at = Some(now);
            self.paused_until = now + SHRINK_WARM_UP;
        } else if let Some(shrunk_at) = self.shrunk_at.take() {
            let was_premature = now < shrunk_at + PREMATURE_SHRINK_WINDOW;
            self.premature_shrinks = if was_premature { self.premature_shrinks.saturating_add(1) } else { 0 };
        }
    }

    fn observe(&mut self, now: Time, load: &PoolLoad, bottleneck: Bottleneck, range: &RangeInclusive<u16>) {
        let trend = &mut self.trend;
        // A worker near its quota usually has much left, because its batches grow with the load. If a shrink has shown
        // otherwise, the used part of the quota counts too.
        let mut share = load.busy;
        if self.premature_shrinks > 0 {
            let running = load.busy - load.cpu_wait;
            share = share.max(running / load.worker_cpus()).min(1.0);
        }
        if bottleneck == Bottleneck::Pool {
            trend.saturation = (trend.saturation + 1).min(GROW_AFTER_SAMPLES);
        } else {
            trend.saturation = trend.saturation.saturating_sub(1);
        }
        trend.load += SMOOTHING * (share * f64::from(load.workers) - trend.load);
        trend.excess += SMOOTHING * (load.busiest - load.others_busy() - trend.excess);
        let sufficient = (*range.start()..load.workers).find(|size| trend.busiest_at(*size) <= SHRINK_BUSY_SHARE);
        trend.surplus = match (sufficient, trend.surplus) {
            (None, _) => None,
            (Some(size), None) => Some((now, size)),
            (Some(size), Some((since, earlier))) => Some((since, size.max(earlier))),
        };
    }

    fn growth(&self, load: &PoolLoad, node: &NodeLoad, range: &RangeInclusive<u16>) -> Option<(u16, Reason)> {
        if self.trend.saturation < GROW_AFTER_SAMPLES {
            return None;
        }
        let fits = |added: &u16| {
            let has_cpu = f64::from(*added - 1) * load.worker_cpus() < node.idle_cpus;
            has_cpu && node.has_memory_for(load, *added) && load.workers + *added <= *range.end()
        };
        let added = (1..=load.workers).rev().find(fits)?;
        Some((load.workers + added, reasons::autoscale_grows(format!("{:.0}", load.busy * 100.0))))
    }

    fn shrink(&self, now: Time) -> Option<(u16, Reason)> {
        let (since, size) = self.trend.surplus?;
        let delay = SHRINK_DELAY.delay_after(self.premature_shrinks.saturating_add(1));
        if now < since + delay {
            return None;
        }
        Some((size, reasons::autoscale_shrinks((delay.as_secs() / 60).to_string())))
    }
}
