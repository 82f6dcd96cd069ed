//! Decides which daemons belong to the node, which of them may work, and which buckets each owns. Used only when
//! systemd starts the daemons instead of the supervisor. Pure functions: events in, table out.
//!
//! The workers of one kind form a pool, and each has a numbered slot. A pool consists of the configured slots and of
//! *extra* slots: workers beyond the configured number that have joined and are not leaving. Buckets move step by step
//! ([`wk_topology::assignment`]).
//!
//! An extra slot that is asked to stop reports that it is leaving, and works until its buckets have moved. Then its row
//! says DRAINING, and the process ends. If another owner in the pool is missing, the buckets cannot move. Then the row
//! says DRAINING at once, the process ends, and its buckets move when that owner is back. After a crash, the buckets of
//! an extra slot move only if its process stays away for [`RESTART_TIMEOUT`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use wk_proto::node::v1 as pb;
use wk_topology::activation;
use wk_topology::assignment::{Assignments, DesiredSlots, MoveProgress, NodeConditions};
use wk_topology::dependencies;
use wk_topology::table::TableHeader;
use wk_types::{Daemon, Incarnation, InstanceName};

/// Time in which daemons must join again after a restart of this process. They reconnect at once, but this may take a
/// moment on a busy machine.
pub const REJOIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Time that the host waits for a crashed worker to restart, if its slot is beyond the configured number. systemd
/// restarts a process within a second, or not at all.
pub const RESTART_TIMEOUT: Duration = Duration::from_secs(60);

/// Reason why a daemon cannot join.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JoinRefusal {
    /// The name is not a valid instance name for this node.
    #[error("{0:?} is no instance of this node")]
    InvalidName(String),
    /// Another process of this instance is still running.
    #[error("{name} runs already (pid {pid})")]
    AlreadyRunning {
        /// The instance.
        name: InstanceName,
        /// Its process.
        pid: u32,
    },
}

/// One process in the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemberId {
    pub name: InstanceName,
    /// Number of starts of this slot.
    pub generation: u64,
    /// Identifies the process.
    pub incarnation: Incarnation,
    /// Number of the process's connection. If a process has joined again, the end of its older connection is ignored.
    pub stream_id: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Presence {
    Connected,
    /// The process joined before this host process restarted. It must join again before this deadline.
    AwaitingRejoin(Duration),
    /// The process has ended. If its slot is beyond the configuration, the next process must join before this deadline.
    Exited(Duration),
}

#[derive(Debug, Clone)]
struct Member {
    id: MemberId,
    pid: u32,
    link_socket: String,
    health_socket: String,
    serving: bool,
    draining: bool,
    leaving: bool,
    activated: bool,
    was_ready: bool,
    probing: bool,
    /// Highest epoch that the process has confirmed.
    acked_epoch: u64,
    presence: Presence,
}

impl Member {
    fn new(id: MemberId, report: &pb::JoinReport) -> Self {
        Self {
            id,
            pid: report.pid,
            link_socket: report.link_socket.clone(),
            health_socket: report.health_socket.clone(),
            serving: report.serving,
            draining: report.draining,
            leaving: report.leaving,
            activated: false,
            was_ready: false,
            probing: false,
            acked_epoch: 0,
            presence: Presence::Connected,
        }
    }

    fn is_alive(&self) -> bool {
        !matches!(self.presence, Presence::Exited(_))
    }

    fn is_ready(&self) -> bool {
        self.is_alive() && self.activated && self.serving && !self.draining
    }

    fn state(&self) -> pb::State {
        match self.presence {
            Presence::Exited(_) => pb::State::Exited,
            _ if self.draining => pb::State::Draining,
            _ if !self.activated => pb::State::Waiting,
            Presence::AwaitingRejoin(_) => pb::State::Suspect,
            Presence::Connected if self.serving => pb::State::Ready,
            Presence::Connected if self.was_ready => pb::State::Degraded,
            Presence::Connected => pb::State::Starting,
        }
    }

    fn to_row(&self) -> pb::Instance {
        pb::Instance {
            name: self.id.name.to_string(),
            generation: self.id.generation,
            incarnation: self.id.incarnation,
            state: self.state().into(),
            link_socket: self.link_socket.clone(),
            health_socket: self.health_socket.clone(),
            pid: if self.is_alive() { self.pid } else { 0 },
            crash_loop: false,
        }
    }
}

/// The node table, and the decisions about it.
#[derive(Debug, Clone)]
pub struct LocalMembers {
    node_id: u32,
    epoch: u64,
    configured_slots: BTreeMap<Daemon, u16>,
    /// Slots beyond the configuration.
    extra_slots: BTreeSet<InstanceName>,
    members: BTreeMap<InstanceName, Member>,
    accepts_clients: bool,
    /// Slots that own the buckets of each pool, as published. Each list is sorted.
    assignments: Assignments<Vec<u16>>,
    /// Number of connections so far.
    stream_count: u64,
}

impl LocalMembers {
    /// Creates a node without members. `configured_slots`: number of slots of each daemon.
    pub fn new(node_id: u32, epoch: u64, configured_slots: impl IntoIterator<Item = (Daemon, u16)>) -> Self {
        let configured_slots: BTreeMap<Daemon, u16> = configured_slots.into_iter().collect();
        let assignments = configured_slots.iter().map(|(daemon, slots)| (*daemon, (0..*slots).collect())).collect();
        Self {
            node_id,
            epoch,
            configured_slots,
            extra_slots: BTreeSet::new(),
            members: BTreeMap::new(),
            accepts_clients: false,
            assignments,
            stream_count: 0,
        }
    }

    /// Restores the table of an earlier host process. `is_running` checks whether a process is still running. Returns
    /// the number of running processes.
    pub fn restore(&mut self, now: Duration, table: pb::Table, is_running: impl Fn(&pb::Instance) -> bool) -> usize {
        for row in table.instances.iter().filter(|row| row.pid != 0 && is_running(row)) {
            let Some(name) = row.name.parse::<InstanceName>().ok().filter(|n| n.daemon != Daemon::Cluster) else {
                continue;
            };
            let id = MemberId { name, generation: row.generation, incarnation: row.incarnation, stream_id: 0 };
            let ready = matches!(row.state(), pb::State::Ready | pb::State::Suspect);
            let report = pb::JoinReport {
                pid: row.pid,
                link_socket: row.link_socket.clone(),
                health_socket: row.health_socket.clone(),
                serving: ready,
                draining: row.state() == pb::State::Draining,
                ..pb::JoinReport::default()
            };
            let restored = Member {
                presence: Presence::AwaitingRejoin(now + REJOIN_TIMEOUT),
                activated: ready,
                was_ready: ready,
                ..Member::new(id, &report)
            };
            self.members.insert(name, restored);
            if self.is_extra(name) && !report.draining {
                self.extra_slots.insert(name);
            }
        }
        self.accepts_clients = table.admitted && !self.members.is_empty();
        for pool in table.pools {
            let slots = sorted_slots(pool.slots);
            let next = sorted_slots(pool.next);
            let Some(daemon) =
                pool.daemon.parse().ok().filter(|d| self.configured_slots.contains_key(d) && !slots.is_empty())
            else {
                continue;
            };
            self.assignments.set(daemon, slots);
            if !next.is_empty() {
                self.assignments.cancel_move(now, daemon, next);
            }
        }
        self.members.len()
    }

    /// Adds this process itself, which always counts as present and serving.
    pub fn add_host(&mut self, now: Duration, report: pb::JoinReport) {
        let name = InstanceName { daemon: Daemon::Cluster, slot: 0 };
        // The epoch is used as the generation, because it increases with each start of the host.
        let id = MemberId { name, generation: self.epoch, incarnation: report.incarnation, stream_id: 0 };
        self.members.insert(name, Member { serving: true, ..Member::new(id, &report) });
        self.reconcile(now);
    }

    /// Adds a daemon, or accepts it again after it has reconnected.
    pub fn join(&mut self, now: Duration, report: &pb::JoinReport) -> Result<MemberId, JoinRefusal> {
        let invalid_name = || JoinRefusal::InvalidName(report.instance.clone());
        let name: InstanceName = report.instance.parse().map_err(|_| invalid_name())?;
        let is_invalid_slot = !matches!(name.daemon, Daemon::Worker(_)) && name.slot > 0;
        if name.daemon == Daemon::Cluster || is_invalid_slot || report.incarnation == 0 {
            return Err(invalid_name());
        }
        let previous = self.members.get(&name);
        let rejoined = previous.filter(|m| m.id.incarnation == report.incarnation);
        if let Some(other) = previous.filter(|m| rejoined.is_none() && m.presence == Presence::Connected) {
            return Err(JoinRefusal::AlreadyRunning { name, pid: other.pid });
        }
        let last_generation = previous.map_or(0, |m| m.id.generation);
        let generation = match (rejoined, report.generation) {
            (Some(existing), _) => existing.id.generation,
            (None, 0) => last_generation + 1,
            (None, reported) => reported.max(last_generation + 1),
        };
        self.stream_count += 1;
        let id = MemberId { name, generation, incarnation: report.incarnation, stream_id: self.stream_count };
        let mut member = Member::new(id, report);
        if let Some(existing) = rejoined {
            (member.activated, member.was_ready) = (existing.activated, existing.was_ready);
        }
        self.members.insert(name, member);
        if self.is_extra(name) && !report.draining && !report.leaving {
            self.extra_slots.insert(name);
        }
        self.tick(now);
        Ok(id)
    }

    /// Records the state of a process. Returns false if the process has ended or was replaced.
    pub fn record_report(&mut self, now: Duration, id: MemberId, report: &pb::JoinReport) -> bool {
        let Some(member) = self.members.get_mut(&id.name).filter(|m| m.id == id && m.is_alive()) else { return false };
        // `draining` and `leaving` never change back to false. The host may have set them before the daemon knows.
        member.serving = report.serving;
        member.draining |= report.draining;
        member.leaving |= report.leaving;
        if member.draining || member.leaving {
            self.extra_slots.remove(&id.name);
        }
        self.reconcile(now);
        true
    }

    /// Records that a process has applied the table of this epoch.
    pub fn acknowledge_epoch(&mut self, now: Duration, name: InstanceName, incarnation: Incarnation, epoch: u64) {
        if let Some(member) = self.members.get_mut(&name).filter(|m| m.id.incarnation == incarnation) {
            member.acked_epoch = member.acked_epoch.max(epoch);
            self.reconcile(now);
        }
    }

    /// Whether buckets are moving, or wait for the next attempt.
    pub fn has_bucket_move(&self) -> bool {
        self.assignments.pending_move().is_some()
    }

    /// Records whether the cluster is in a failover. No buckets move meanwhile. Call [`Self::tick`] afterwards.
    pub fn set_failing_over(&mut self, is_failing_over: bool) {
        self.assignments.set_failing_over(is_failing_over);
    }

    /// Records that a process has ended.
    pub fn mark_exited(&mut self, now: Duration, id: MemberId) {
        if let Some(member) = self.members.get_mut(&id.name).filter(|m| m.id == id) {
            member.presence = Presence::Exited(now + RESTART_TIMEOUT);
            member.serving = false;
        }
        self.tick(now);
    }

    /// Handles all deadlines up to `now`.
    pub fn tick(&mut self, now: Duration) {
        for member in self.members.values_mut() {
            if matches!(member.presence, Presence::AwaitingRejoin(deadline) if deadline <= now) {
                // The member did not join again in time.
                member.presence = Presence::Exited(now);
                member.serving = false;
            }
        }
        let has_timed_out = |m: &Member| matches!(m.presence, Presence::Exited(deadline) if deadline <= now);
        let expired: Vec<InstanceName> =
            self.extra_slots.iter().filter(|n| self.members.get(n).is_none_or(has_timed_out)).copied().collect();
        for name in expired {
            self.extra_slots.remove(&name);
        }
        // Remove the rows of extra slots that have ended.
        let unwanted: Vec<InstanceName> = self
            .members
            .values()
            .filter(|m| !m.is_alive())
            .map(|m| m.id.name)
            .filter(|n| !self.is_expected(*n))
            .collect();
        for name in unwanted {
            self.members.remove(&name);
        }
        self.reconcile(now);
    }

    /// Next time at which [`Self::tick`] must run.
    pub fn next_deadline(&self) -> Option<Duration> {
        self.members
            .values()
            .filter_map(|m| self.deadline_of(m))
            .chain(self.assignments.deadline(self.is_epoch_applied()))
            .min()
    }

    fn deadline_of(&self, member: &Member) -> Option<Duration> {
        match member.presence {
            Presence::AwaitingRejoin(deadline) => Some(deadline),
            Presence::Exited(deadline) if self.extra_slots.contains(&member.id.name) => Some(deadline),
            _ => None,
        }
    }

    /// Begins a health probe, and returns the process id and the health socket. `None`: a probe is already running, or
    /// the process is no longer connected.
    pub fn begin_probe(&mut self, name: InstanceName, incarnation: Incarnation) -> Option<(u32, std::path::PathBuf)> {
        let is_host = name.daemon == Daemon::Cluster;
        let member = self.members.get_mut(&name)?;
        if is_host || member.id.incarnation != incarnation || member.presence != Presence::Connected || member.probing {
            return None;
        }
        member.probing = true;
        Some((member.pid, member.health_socket.clone().into()))
    }

    /// Records the end of a health probe.
    pub fn end_probe(&mut self, name: InstanceName, incarnation: Incarnation) {
        if let Some(member) = self.members.get_mut(&name).filter(|m| m.id.incarnation == incarnation) {
            member.probing = false;
        }
    }

    /// Whether no other daemon is running. `is_listening` checks whether a health socket accepts connections. This is
    /// needed because the end of a process may not have been reported yet.
    pub fn is_last_running(&self, is_listening: impl Fn(&str) -> bool) -> bool {
        self.members
            .values()
            .all(|m| m.id.name.daemon == Daemon::Cluster || !m.is_alive() || !is_listening(&m.health_socket))
    }

    /// Current epoch.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Whether the node accepts clients. Once true, it stays true.
    pub fn accepts_clients(&self) -> bool {
        self.accepts_clients
    }

    /// Configured instances that are not running. Clients are allowed only after all required instances have been
    /// ready.
    pub fn missing_instances(&self) -> Vec<InstanceName> {
        self.configured_slots
            .iter()
            .flat_map(|(daemon, slots)| (0..*slots).map(|slot| InstanceName { daemon: *daemon, slot }))
            .filter(|n| !self.members.get(n).is_some_and(Member::is_alive))
            .collect()
    }

    #[must_use]
    pub fn table(&self) -> pb::Table {
        let header = TableHeader {
            epoch: self.epoch,
            node_id: self.node_id,
            accepts_clients: self.accepts_clients,
            quiescing: false,
        };
        let pools = self.assignments.iter().map(|(daemon, slots)| {
            let (next_slots, draining) = self
                .assignments
                .next_slots(daemon)
                .map_or((Vec::new(), false), |(next_slots, draining)| (next_slots.clone(), draining));
            wk_topology::table::PoolAssignment { daemon, slots: slots.clone(), next_slots, draining }
        });
        wk_topology::table::build(header, self.members.values().map(Member::to_row), pools)
    }

    fn is_extra(&self, name: InstanceName) -> bool {
        name.slot >= self.configured_slots.get(&name.daemon).copied().unwrap_or(0)
    }

    fn is_expected(&self, name: InstanceName) -> bool {
        !self.is_extra(name) || self.extra_slots.contains(&name)
    }

    /// All configured and extra instances, whether running or not.
    fn expected_names(&self) -> impl Iterator<Item = InstanceName> + Clone + '_ {
        let configured = self
            .configured_slots
            .iter()
            .flat_map(|(daemon, slots)| (0..*slots).map(|slot| InstanceName { daemon: *daemon, slot }));
        configured.chain(self.extra_slots.iter().copied())
    }

    fn readiness(&self, daemon: Daemon) -> impl Iterator<Item = bool> + '_ {
        self.expected_names()
            .filter(move |name| name.daemon == daemon)
            .map(|name| self.members.get(&name).is_some_and(Member::is_ready))
    }

    /// Whether all processes that connect to others have confirmed the current epoch.
    fn is_epoch_applied(&self) -> bool {
        self.members
            .values()
            .filter(|m| m.is_alive() && dependencies::has_worker_links(m.id.name.daemon))
            .all(|m| m.acked_epoch >= self.epoch)
    }

    fn desired_slots(&self, pool: Daemon) -> Vec<u16> {
        self.expected_names().filter(|n| n.daemon == pool).map(|n| n.slot).collect()
    }

    fn all_ready(&self, pool: Daemon, slots: &[u16]) -> bool {
        slots
            .iter()
            .all(|slot| self.members.get(&InstanceName { daemon: pool, slot: *slot }).is_some_and(Member::is_ready))
    }

    /// Pools whose owners differ from the desired ones.
    fn desired_assignments(&self) -> Vec<DesiredSlots<Vec<u16>>> {
        let desired_assignments = self.assignments.iter().map(|(pool, owned)| {
            let slots = self.desired_slots(pool);
            // Do not wait for owners that are gone for good, because nobody works on their buckets.
            let present: Vec<u16> = owned
                .iter()
                .copied()
                .filter(|slot| !self.is_gone_for_good(InstanceName { daemon: pool, slot: *slot }))
                .collect();
            DesiredSlots { pool, ready: self.all_ready(pool, &present) && self.all_ready(pool, &slots), slots }
        });
        desired_assignments.filter(|desired| self.assignments.get(desired.pool) != Some(&desired.slots)).collect()
    }

    /// Applies all consequences of a change: activates daemons, allows clients, lets leaving daemons end, and moves
    /// buckets.
    fn reconcile(&mut self, now: Duration) {
        self.activate_daemons();
        loop {
            self.drain_leaving();
            let conditions = NodeConditions {
                now,
                accepts_clients: self.accepts_clients,
                quiescing: false,
                epoch_applied: self.is_epoch_applied(),
            };
            let desired_assignments = self.desired_assignments();
            if self.assignments.advance(conditions, desired_assignments) == MoveProgress::Unchanged {
                break;
            }
            self.epoch += 1;
        }
    }

    /// Whether an instance is neither present nor expected. It then has no row in the table, so the other daemons know
    /// that it is gone for good.
    fn is_gone_for_good(&self, name: InstanceName) -> bool {
        !self.is_expected(name) && !self.members.contains_key(&name)
    }

    /// Tells a leaving daemon to drain when it owns no buckets, or when no other daemon can take them over.
    fn drain_leaving(&mut self) {
        let leaving = self.members.values().filter(|m| m.leaving && !m.draining);
        let releasable =
            leaving.filter(|m| !m.is_ready() || !self.owns_buckets(m.id.name) || !self.can_hand_off(m.id.name));
        let released: Vec<InstanceName> = releasable.map(|m| m.id.name).collect();
        for name in released {
            self.members.entry(name).and_modify(|m| m.draining = true);
        }
    }

    fn can_hand_off(&self, name: InstanceName) -> bool {
        // A configured slot keeps its buckets, because its next process continues with them.
        self.is_extra(name) && self.all_ready(name.daemon, &self.desired_slots(name.daemon))
    }

    fn owns_buckets(&self, name: InstanceName) -> bool {
        let next = self.assignments.next_slots(name.daemon).map(|(slots, _)| slots);
        self.assignments.get(name.daemon).into_iter().chain(next).any(|slots| slots.contains(&name.slot))
    }

    /// Activates daemons that may work, and allows clients. Repeats this until nothing changes.
    fn activate_daemons(&mut self) {
        loop {
            let activatable: Vec<InstanceName> =
                self.members.values().filter(|m| m.is_alive() && self.can_start(m)).map(|m| m.id.name).collect();
            let can_allow_clients =
                activation::can_allow_clients(Daemon::ALL.into_iter().filter(|d| dependencies::is_required(*d)), |d| {
                    self.readiness(d)
                });
            let changed = !activatable.is_empty() || (can_allow_clients && !self.accepts_clients);
            self.accepts_clients |= can_allow_clients;
            for name in activatable {
                self.members.entry(name).and_modify(|m| m.activated = true);
            }
            if !changed {
                break;
            }
        }
        for member in self.members.values_mut() {
            member.was_ready |= member.is_ready();
        }
    }

    fn can_start(&self, member: &Member) -> bool {
        let dependencies = dependencies::dependencies(member.id.name.daemon).iter().copied();
        !member.activated && activation::can_activate(dependencies, |d| self.readiness(d), self.accepts_clients)
    }
}

fn sorted_slots(slots: Vec<u32>) -> Vec<u16> {
    let unique: BTreeSet<u16> = slots.into_iter().filter_map(|slot| slot.try_into().ok()).collect();
    unique.into_iter().collect()
}

#[cfg(test)]
mod tests;
