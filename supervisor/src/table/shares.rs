//! Tracks which slots own the *buckets* of a pool, the partitions of its work. `slots` is the wanted number of owners, and the *share* is
//! the published number. [`wk_node::shares`] decides when the share changes. This file tells that module which daemons are ready, and which
//! have acknowledged the current *epoch* (version) of the node table.

use wk_node::shares::{Seen, Shares, Turn, Wish};
use wk_types::{Daemon, InstanceName};

use super::{Instance, Kind, Op, Table};
use crate::table::backoff::Time;

/// Slots that own the buckets of each pool, as published in the node table.
#[derive(Debug)]
pub(super) struct Owners {
    shares: Shares<u16>,
    /// Epoch of the node table. It grows with each change of the shares.
    epoch: u64,
}

impl Owners {
    pub(super) fn new(epoch: u64) -> Self {
        Self { shares: Shares::default(), epoch }
    }

    pub(super) fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Continues after an epoch that an earlier supervisor has published.
    pub(super) fn begin_at(&mut self, epoch: u64) {
        self.epoch = self.epoch.max(epoch);
    }

    fn share(&self, pool: Daemon) -> u16 {
        self.shares.get(pool).copied().unwrap_or(1)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (Daemon, &u16)> {
        self.shares.iter()
    }

    fn set(&mut self, shares: Shares<u16>) {
        self.shares = shares;
    }

    /// Sets the share of a pool that this release knows. Only for a new table.
    pub(super) fn restore(&mut self, pool: Daemon, share: u16) {
        if self.shares.get(pool).is_some() {
            self.shares.set(pool, share);
        }
    }

    /// The pool whose buckets are moving, and its number of slots after the move.
    pub(super) fn moving(&self) -> Option<(Daemon, u16)> {
        self.shares.moving().map(|(pool, to)| (pool, *to))
    }

    /// Number of slots of a pool after the current move, and whether the move is in its second step. The number is 0 if no buckets of this
    /// pool are moving.
    pub(super) fn next(&self, pool: Daemon) -> (u16, bool) {
        self.shares.next(pool).map_or((0, false), |(slots, held)| (*slots, held))
    }

    fn deadline(&self, agreed: bool) -> Option<Time> {
        self.shares.deadline(agreed)
    }

    fn turn(&mut self, seen: Seen, wishes: Vec<Wish<u16>>) -> Turn {
        let turn = self.shares.turn(seen, wishes);
        self.epoch += u64::from(turn != Turn::Still);
        turn
    }
}

impl Table {
    /// Number of slots that own buckets of a pool, counted from slot 0. It can differ from the wanted number.
    pub fn share(&self, pool: Daemon) -> u16 {
        self.owners.share(pool)
    }

    /// Sets the shares to the wanted numbers. Only for a node that is down.
    pub(super) fn share_all(&mut self) {
        let shares = self.spec.daemons.keys().flat_map(|host| self.spec.housed(*host).map(|pool| (pool, self.slots(*host)))).collect();
        self.owners.set(shares);
    }

    /// Slots of a daemon that need a process: those that are wanted, those that own buckets, and those that are about to.
    pub(super) fn slots_needed(&self, host: Daemon) -> u16 {
        let shares = self.spec.housed(host).map(|pool| self.share(pool));
        let next = self.moving(host).map(|(_, to)| to);
        shares.chain(next).chain([self.in_use(host)]).max().unwrap_or(1)
    }

    /// The pool of this daemon whose buckets move, with its future number of slots.
    fn moving(&self, host: Daemon) -> Option<(Daemon, u16)> {
        self.owners.moving().filter(|(moving, _)| self.spec.housed(host).any(|pool| pool == *moving))
    }

    /// Whether the published share is the wanted one.
    pub(super) fn share_settled(&self, host: Daemon) -> bool {
        self.spec.housed(host).all(|pool| self.share(pool) == self.in_use(host))
    }

    /// Records that a process has applied the node table of this epoch.
    pub fn ack_epoch(&mut self, name: InstanceName, incarnation: u64, epoch: u64) {
        let run = self.instances.get_mut(&name).and_then(|i| i.run.as_mut());
        if let Some(run) = run.filter(|r| r.incarnation == incarnation) {
            run.acked = run.acked.max(epoch);
        }
    }

    /// Processes that are connected to other daemons and have not acknowledged the current epoch.
    fn behind(&self) -> impl Iterator<Item = InstanceName> {
        let linked = |i: &&Instance| wk_node::graph::linked(i.name.daemon);
        self.instances.values().filter(linked).filter(|i| i.run.as_ref().is_some_and(|r| r.acked < self.owners.epoch())).map(|i| i.name)
    }

    /// Next time at which [`Self::shift`] has something to do.
    pub(super) fn shift_deadline(&self) -> Option<Time> {
        self.owners.moving()?;
        self.owners.deadline(self.behind().next().is_none())
    }

    /// Continues the move of buckets. Returns whether the node table changed.
    pub(super) fn shift(&mut self, now: Time) -> bool {
        let wishes: Vec<Wish<u16>> = self.wishes().collect();
        if wishes.is_empty() && self.owners.moving().is_none() {
            return false;
        }
        let late: Vec<InstanceName> = self.behind().collect();
        let seen = Seen { now, admitted: self.admitted, quiescing: self.ops.quiesce(), agreed: late.is_empty() };
        let turn = self.owners.turn(seen, wishes);
        if let Turn::CalledOff(pool) = turn {
            self.shift_note(pool, &late);
        }
        turn != Turn::Still
    }

    /// Pools whose share differs from the wanted one.
    fn wishes(&self) -> impl Iterator<Item = Wish<u16>> + '_ {
        let pools = self.spec.daemons.keys().flat_map(|host| self.spec.housed(*host).map(|pool| (*host, pool)));
        pools.filter(|(host, pool)| self.share(*pool) != self.in_use(*host)).map(|(host, pool)| {
            let slots = self.in_use(host);
            let ready = |slot| self.instances.get(&InstanceName { daemon: host, slot }).is_some_and(Instance::ready);
            Wish { pool, slots, ready: (0..self.share(pool).max(slots)).all(ready) }
        })
    }

    fn shift_note(&mut self, pool: Daemon, late: &[InstanceName]) {
        let late: Vec<String> = late.iter().map(ToString::to_string).collect();
        let text = format!("buckets of {pool} do not move yet: {} did not get ready for it; tried again", late.join(", "));
        let concerned: Vec<u64> = self.ops.running().iter().filter(|o| o.locks().contains(&pool)).map(Op::id).collect();
        for op in concerned {
            self.op_text(op, None, text.clone());
        }
    }

    /// Text that says what a scale, or a roll with added slots, waits for.
    pub(super) fn shift_text_of(&self, op: &Op) -> Option<String> {
        let host = match op.kind() {
            Kind::Scale(host, _) => host,
            _ => op.surges()?,
        };
        let (pool, to) = self.moving(host)?;
        let late: Vec<String> = self.behind().take(3).map(|n| n.to_string()).collect();
        Some(format!("buckets of {pool} move to {to} workers: waits for {}", late.join(", ")))
    }
}
