//! Model of the disk of a node's raft log.

use wk_cluster_control::limits::{
    OUTAGE_RECOVERY_DELAY, SLOW_SYNC_THRESHOLD, STORAGE_STALL_TIMEOUT, SYNC_WINDOW, SYNC_WINDOW_SYNCS_MIN,
};

use crate::simulator::{MS, Time, micros};

const HEALTHY_SYNC_TIME: Time = MS;

/// One sync runs at a time. It includes all writes that arrived during the previous one.
#[derive(Debug, Default)]
pub(crate) struct Disk {
    slow_sync_time: Option<Time>,
    /// Start and end of the newest sync, which may not have begun yet.
    last_sync: (Time, Time),
    /// Time from which the node knows `slow_sync_time`.
    measured_from: Time,
    /// Time from which the node knows that the disk is too slow.
    outage_from: Option<Time>,
    /// The node reports an earlier outage until this time.
    reported_until: Time,
}

impl Disk {
    /// Returns the time at which a write is durable.
    pub(crate) fn write(&mut self, now: Time) -> Time {
        let (start, end) = self.last_sync;
        if start < now || end <= now {
            self.last_sync = (end.max(now), end.max(now) + self.slow_sync_time.unwrap_or(HEALTHY_SYNC_TIME));
        }
        self.last_sync.1
    }

    /// `None`: the disk is healthy.
    pub(crate) fn set_sync_time(&mut self, now: Time, sync_time: Option<Time>) {
        if std::mem::replace(&mut self.slow_sync_time, sync_time) == sync_time {
            return;
        }
        if self.has_outage(now) {
            self.reported_until = now + micros(OUTAGE_RECOVERY_DELAY);
        }
        self.measured_from = now + micros(SYNC_WINDOW).max(SYNC_WINDOW_SYNCS_MIN * sync_time.unwrap_or(0));
        let stall_timeout = micros(STORAGE_STALL_TIMEOUT);
        let detected_at = |time| if time > stall_timeout { now + stall_timeout } else { self.measured_from };
        self.outage_from = sync_time.filter(|time| *time > micros(SLOW_SYNC_THRESHOLD)).map(detected_at);
    }

    pub(crate) fn measured_sync_time(&self, now: Time) -> Time {
        self.slow_sync_time.filter(|_| self.measured_from <= now).unwrap_or(HEALTHY_SYNC_TIME)
    }

    pub(crate) fn has_outage(&self, now: Time) -> bool {
        self.outage_from.is_some_and(|from| from <= now)
    }

    pub(crate) fn reports_outage(&self, now: Time) -> bool {
        self.has_outage(now) || now < self.reported_until
    }
}
