//! Decides which daemons belong to the node, which of them may work, and which buckets each owns. Used only when systemd starts the daemons instead
//! of the supervisor. Pure functions: events in, table out.
//!
//! The workers of one kind form a pool, and each has a numbered slot. A pool consists of the configured slots and of *further* slots: extra workers
//! beyond the configured number that have joined and are not leaving. Buckets move step by step ([`wk_node::shares`]).
//!
//! A further slot that is asked to stop reports that it is leaving, and works until its buckets have moved. Then its row says DRAINING, and the
//! process ends. If another owner in the pool is missing, the buckets cannot move. Then the row says DRAINING at once, the process ends, and its
//! buckets move when that owner is back. After a crash, the buckets of a further slot move only if its process stays away for [`ABSENT`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use wk_node::graph;
use wk_node::rules;
use wk_node::shares::{Seen, Shares, Turn, Wish};
use wk_node::table::Head;
use wk_proto::node::v1 as pb;
use wk_types::{Daemon, Incarnation, InstanceName};

/// Time in which daemons must join again after a restart of this process. They reconnect at once, but this may take a moment on a busy machine.
pub const REJOIN: Duration = Duration::from_secs(5);
/// Time that the host waits for a crashed worker to restart, if its slot is beyond the configured number. systemd restarts a process within a second,
/// or not at all.
pub const ABSENT: Duration = Duration::from_secs(60);

/// Reason why a daemon cannot join.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    /// The name is not a valid instance name for this node.
    #[error("{0:?} is no instance of this node")]
    Name(String),
    /// Another process of this instance is still running.
    #[error("{name} runs already (pid {pid})")]
    Taken {
        /// The instance.
        name: InstanceName,
        /// Its process.
        pid: u32,
    },
}

/// One process in the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Seat {
    pub name: InstanceName,
    /// Number of starts of this slot.
    pub generation: u64,
    /// Identifies the process.
    pub incarnation: Incarnation,
    /// Number of the process's connection. If a process has joined again, the end of its older connection is ignored.
    pub stream: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Presence {
    Here,
    /// The process joined before this host process restarted. It must join again before this deadline.
    Away(Duration),
    /// The process has ended. If its slot is beyond the configuration, the next process must join before this deadline.
    Gone(Duration),
}

#[derive(Debug, Clone)]
struct Member {
    seat: Seat,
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
    met: u64,
    presence: Presence,
}

impl Member {
    fn new(seat: Seat, report: &pb::JoinReport) -> Self {
        Self {
            seat,
            pid: report.pid,
            link_socket: report.link_socket.clone(),
            health_socket: report.health_socket.clone(),
            serving: report.serving,
            draining: report.draining,
            leaving: report.leaving,
            activated: false,
            was_ready: false,
            probing: false,
            met: 0,
            presence: Presence::Here,
        }
    }

    fn live(&self) -> bool {
        !matches!(self.presence, Presence::Gone(_))
    }

    fn ready(&self) -> bool {
        self.live() && self.activated && self.serving && !self.draining
    }

    fn state(&self) -> pb::State {
        match self.presence {
            Presence::Gone(_) => pb::State::Exited,
            _ if self.draining => pb::State::Draining,
            _ if !self.activated => pb::State::Waiting,
            Presence::Away(_) => pb::State::Suspect,
            Presence::Here if self.serving => pb::State::Ready,
            Presence::Here if self.was_ready => pb::State::Degraded,
            Presence::Here => pb::State::Starting,
        }
    }

    fn row(&self) -> pb::Instance {
        pb::Instance {
            name: self.seat.name.to_string(),
            generation: self.seat.generation,
            incarnation: self.seat.incarnation,
            state: self.state().into(),
            link_socket: self.link_socket.clone(),
            health_socket: self.health_socket.clone(),
            pid: if self.live() { self.pid } else { 0 },
            crash_loop: false,
        }
    }
}

/// The node table, and the decisions about it.
#[derive(Debug, Clone)]
pub struct Members {
    node_id: u32,
    epoch: u64,
    configured: BTreeMap<Daemon, u16>,
    /// Slots beyond the configuration.
    further: BTreeSet<InstanceName>,
    members: BTreeMap<InstanceName, Member>,
    admitted: bool,
    /// Slots that own the buckets of each pool, as published. Each list is sorted.
    shares: Shares<Vec<u16>>,
    /// Number of connections so far.
    streams: u64,
}

impl Members {
    /// Creates a node without members. `configured`: number of slots of each daemon.
    pub fn new(node_id: u32, epoch: u64, configured: impl IntoIterator<Item = (Daemon, u16)>) -> Self {
        let configured: BTreeMap<Daemon, u16> = configured.into_iter().collect();
        let shares = configured.iter().map(|(daemon, slots)| (*daemon, (0..*slots).collect())).collect();
        Self { node_id, epoch, configured, further: BTreeSet::new(), members: BTreeMap::new(), admitted: false, shares, streams: 0 }
    }

    /// Restores the table of an earlier host process. `lives` checks whether a process is still running. Returns the number of running processes.
    pub fn restore(&mut self, now: Duration, table: pb::Table, lives: impl Fn(&pb::Instance) -> bool) -> usize {
        for row in table.instances.iter().filter(|row| row.pid != 0 && lives(row)) {
            let Some(name) = row.name.parse::<InstanceName>().ok().filter(|n| n.daemon != Daemon::Cluster) else { continue };
            let seat = Seat { name, generation: row.generation, incarnation: row.incarnation, stream: 0 };
            let ready = matches!(row.state(), pb::State::Ready | pb::State::Suspect);
            let report = pb::JoinReport {
                pid: row.pid,
                link_socket: row.link_socket.clone(),
                health_socket: row.health_socket.clone(),
                serving: ready,
                draining: row.state() == pb::State::Draining,
                ..pb::JoinReport::default()
            };
            let known = Member { presence: Presence::Away(now + REJOIN), activated: ready, was_ready: ready, ..Member::new(seat, &report) };
            self.members.insert(name, known);
            if self.beyond(name) && !report.draining {
                self.further.insert(name);
            }
        }
        self.admitted = table.admitted && !self.members.is_empty();
        let sorted =
            |slots: Vec<u32>| slots.into_iter().filter_map(|slot| slot.try_into().ok()).collect::<BTreeSet<u16>>().into_iter().collect();
        for pool in table.pools {
            let (slots, next): (Vec<u16>, Vec<u16>) = (sorted(pool.slots), sorted(pool.next));
            let Some(daemon) = pool.daemon.parse().ok().filter(|d| self.configured.contains_key(d) && !slots.is_empty()) else { continue };
            self.shares.set(daemon, slots);
            if !next.is_empty() {
                self.shares.call_off(now, daemon, next);
            }
        }
        self.members.len()
    }

    /// Adds this process itself, which always counts as present and serving.
    pub fn host(&mut self, now: Duration, report: pb::JoinReport) {
        let name = InstanceName { daemon: Daemon::Cluster, slot: 0 };
        // The epoch is used as the generation, because it increases with each start of the host.
        let seat = Seat { name, generation: self.epoch, incarnation: report.incarnation, stream: 0 };
        self.members.insert(name, Member { serving: true, ..Member::new(seat, &report) });
        self.settle(now);
    }

    /// Adds a daemon, or accepts it again after it has reconnected.
    pub fn join(&mut self, now: Duration, report: &pb::JoinReport) -> Result<Seat, Refused> {
        let unknown = || Refused::Name(report.instance.clone());
        let name: InstanceName = report.instance.parse().map_err(|_| unknown())?;
        let single = !matches!(name.daemon, Daemon::Worker(_)) && name.slot > 0;
        if name.daemon == Daemon::Cluster || single || report.incarnation == 0 {
            return Err(unknown());
        }
        let last = self.members.get(&name);
        let same = last.filter(|m| m.seat.incarnation == report.incarnation);
        if let Some(other) = last.filter(|m| same.is_none() && m.presence == Presence::Here) {
            return Err(Refused::Taken { name, pid: other.pid });
        }
        let last_generation = last.map_or(0, |m| m.seat.generation);
        let generation = match (same, report.generation) {
            (Some(known), _) => known.seat.generation,
            (None, 0) => last_generation + 1,
            (None, given) => given.max(last_generation + 1),
        };
        self.streams += 1;
        let seat = Seat { name, generation, incarnation: report.incarnation, stream: self.streams };
        let mut member = Member::new(seat, report);
        if let Some(known) = same {
            (member.activated, member.was_ready) = (known.activated, known.was_ready);
        }
        self.members.insert(name, member);
        if self.beyond(name) && !report.draining && !report.leaving {
            self.further.insert(name);
        }
        self.tick(now);
        Ok(seat)
    }

    /// Records the state of a process. Returns false if the process has ended or was replaced.
    pub fn report(&mut self, now: Duration, seat: Seat, report: &pb::JoinReport) -> bool {
        let Some(member) = self.members.get_mut(&seat.name).filter(|m| m.seat == seat && m.live()) else { return false };
        // `draining` and `leaving` never change back to false. The host may have set them before the daemon knows.
        member.serving = report.serving;
        member.draining |= report.draining;
        member.leaving |= report.leaving;
        if member.draining || member.leaving {
            self.further.remove(&seat.name);
        }
        self.settle(now);
        true
    }

    /// Records that a process has applied the table of this epoch.
    pub fn met(&mut self, now: Duration, name: InstanceName, incarnation: Incarnation, epoch: u64) {
        if let Some(member) = self.members.get_mut(&name).filter(|m| m.seat.incarnation == incarnation) {
            member.met = member.met.max(epoch);
            self.settle(now);
        }
    }

    /// Records that a process has ended.
    pub fn gone(&mut self, now: Duration, seat: Seat) {
        if let Some(member) = self.members.get_mut(&seat.name).filter(|m| m.seat == seat) {
            member.presence = Presence::Gone(now + ABSENT);
            member.serving = false;
        }
        self.tick(now);
    }

    /// Handles all deadlines up to `now`.
    pub fn tick(&mut self, now: Duration) {
        for member in self.members.values_mut() {
            if matches!(member.presence, Presence::Away(until) if until <= now) {
                // The member did not join again in time.
                member.presence = Presence::Gone(now);
                member.serving = false;
            }
        }
        let over = |m: &Member| matches!(m.presence, Presence::Gone(until) if until <= now);
        let left: Vec<InstanceName> = self.further.iter().filter(|n| self.members.get(n).is_none_or(over)).copied().collect();
        for name in left {
            self.further.remove(&name);
        }
        // Remove the rows of further slots that have ended.
        let unwanted: Vec<InstanceName> =
            self.members.values().filter(|m| !m.live()).map(|m| m.seat.name).filter(|n| !self.wanted(*n)).collect();
        for name in unwanted {
            self.members.remove(&name);
        }
        self.settle(now);
    }

    /// Next time at which [`Self::tick`] must run.
    pub fn next_deadline(&self) -> Option<Duration> {
        let of = |m: &Member| match m.presence {
            Presence::Away(until) => Some(until),
            Presence::Gone(until) if self.further.contains(&m.seat.name) => Some(until),
            _ => None,
        };
        self.members.values().filter_map(of).chain(self.shares.deadline(self.agreed())).min()
    }

    /// Begins a health probe, and returns the process id and the health socket. `None`: a probe is already running, or the process is no longer
    /// connected.
    pub fn probing(&mut self, name: InstanceName, incarnation: Incarnation) -> Option<(u32, std::path::PathBuf)> {
        let own = name.daemon == Daemon::Cluster;
        let here = |m: &&mut Member| !own && m.seat.incarnation == incarnation && m.presence == Presence::Here && !m.probing;
        let member = self.members.get_mut(&name).filter(here)?;
        member.probing = true;
        Some((member.pid, member.health_socket.clone().into()))
    }

    /// Records the end of a health probe.
    pub fn probed(&mut self, name: InstanceName, incarnation: Incarnation) {
        if let Some(member) = self.members.get_mut(&name).filter(|m| m.seat.incarnation == incarnation) {
            member.probing = false;
        }
    }

    /// Whether no other daemon is running. `answers` checks whether a health socket accepts connections. This is needed because the end of a process
    /// may not have been reported yet.
    pub fn alone(&self, answers: impl Fn(&str) -> bool) -> bool {
        self.members.values().all(|m| m.seat.name.daemon == Daemon::Cluster || !m.live() || !answers(&m.health_socket))
    }

    /// Current epoch.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Whether clients are admitted. Once true, it stays true.
    pub fn admitted(&self) -> bool {
        self.admitted
    }

    /// Configured instances that are not running. Clients are admitted only after all required instances have been ready.
    pub fn missing(&self) -> Vec<InstanceName> {
        let here = |name: &InstanceName| self.members.get(name).is_some_and(Member::live);
        self.configured
            .iter()
            .flat_map(|(daemon, slots)| (0..*slots).map(|slot| InstanceName { daemon: *daemon, slot }))
            .filter(|n| !here(n))
            .collect()
    }

    #[must_use]
    pub fn table(&self) -> pb::Table {
        let head = Head { epoch: self.epoch, node_id: self.node_id, admitted: self.admitted, quiescing: false };
        let pools = self.shares.iter().map(|(daemon, slots)| {
            let (next, held) = self.shares.next(daemon).map_or((Vec::new(), false), |(next, held)| (next.clone(), held));
            wk_node::table::Share { daemon, slots: slots.clone(), next, held }
        });
        wk_node::table::build(head, self.members.values().map(Member::row), pools)
    }

    fn beyond(&self, name: InstanceName) -> bool {
        name.slot >= self.configured.get(&name.daemon).copied().unwrap_or(0)
    }

    fn wanted(&self, name: InstanceName) -> bool {
        !self.beyond(name) || self.further.contains(&name)
    }

    /// All configured and further instances, whether running or not.
    fn names(&self) -> impl Iterator<Item = InstanceName> + Clone + '_ {
        let configured = self.configured.iter().flat_map(|(daemon, slots)| (0..*slots).map(|slot| InstanceName { daemon: *daemon, slot }));
        configured.chain(self.further.iter().copied())
    }

    fn readiness(&self, daemon: Daemon) -> impl Iterator<Item = bool> + '_ {
        self.names().filter(move |name| name.daemon == daemon).map(|name| self.members.get(&name).is_some_and(Member::ready))
    }

    /// Whether all processes that connect to others have confirmed the current epoch.
    fn agreed(&self) -> bool {
        self.members.values().filter(|m| m.live() && graph::linked(m.seat.name.daemon)).all(|m| m.met >= self.epoch)
    }

    fn slots_wanted(&self, pool: Daemon) -> Vec<u16> {
        self.names().filter(|n| n.daemon == pool).map(|n| n.slot).collect()
    }

    fn all_ready(&self, pool: Daemon, slots: &[u16]) -> bool {
        slots.iter().all(|slot| self.members.get(&InstanceName { daemon: pool, slot: *slot }).is_some_and(Member::ready))
    }

    /// Pools whose owners differ from the wanted ones.
    fn wishes(&self) -> Vec<Wish<Vec<u16>>> {
        let wishes = self.shares.iter().map(|(pool, owned)| {
            let slots = self.slots_wanted(pool);
            // Do not wait for owners that are gone for good, because nobody works on their buckets.
            let there: Vec<u16> = owned.iter().copied().filter(|slot| !self.vacant(InstanceName { daemon: pool, slot: *slot })).collect();
            Wish { pool, ready: self.all_ready(pool, &there) && self.all_ready(pool, &slots), slots }
        });
        wishes.filter(|wish| self.shares.get(wish.pool) != Some(&wish.slots)).collect()
    }

    /// Applies all consequences of a change: activates daemons, admits clients, lets leaving daemons end, and moves buckets.
    fn settle(&mut self, now: Duration) {
        self.activate();
        loop {
            self.release();
            let seen = Seen { now, admitted: self.admitted, quiescing: false, agreed: self.agreed() };
            let wishes = self.wishes();
            if self.shares.turn(seen, wishes) == Turn::Still {
                break;
            }
            self.epoch += 1;
        }
    }

    /// Whether an instance is neither present nor expected. It then has no row in the table, so the other daemons know that it is gone for good.
    fn vacant(&self, name: InstanceName) -> bool {
        !self.wanted(name) && !self.members.contains_key(&name)
    }

    /// Tells a leaving daemon to drain when it owns no buckets, or when no other daemon can take them over.
    fn release(&mut self) {
        let holds = |name: InstanceName| {
            let next = self.shares.next(name.daemon).map(|(slots, _)| slots);
            self.shares.get(name.daemon).into_iter().chain(next).any(|slots| slots.contains(&name.slot))
        };
        // A configured slot keeps its buckets, because its next process continues with them.
        let hands_over = |name: InstanceName| self.beyond(name) && self.all_ready(name.daemon, &self.slots_wanted(name.daemon));
        let leaving = self.members.values().filter(|m| m.leaving && !m.draining);
        let free = leaving.filter(|m| !m.ready() || !holds(m.seat.name) || !hands_over(m.seat.name));
        let released: Vec<InstanceName> = free.map(|m| m.seat.name).collect();
        for name in released {
            self.members.entry(name).and_modify(|m| m.draining = true);
        }
    }

    /// Activates daemons that may work, and admits clients. Repeats this until nothing changes.
    fn activate(&mut self) {
        loop {
            let may = |m: &Member| {
                let edges = graph::requires(m.seat.name.daemon).iter().copied();
                !m.activated && rules::may_activate(edges, |d| self.readiness(d), self.admitted)
            };
            let next: Vec<InstanceName> = self.members.values().filter(|m| m.live() && may(m)).map(|m| m.seat.name).collect();
            let complete = rules::complete(Daemon::ALL.into_iter().filter(|d| graph::required(*d)), |d| self.readiness(d));
            let changed = !next.is_empty() || (complete && !self.admitted);
            self.admitted |= complete;
            for name in next {
                self.members.entry(name).and_modify(|m| m.activated = true);
            }
            if !changed {
                break;
            }
        }
        for member in self.members.values_mut() {
            member.was_ready |= member.ready();
        }
    }
}

#[cfg(test)]
mod tests;
