//! Decisions of the push pool: no I/O, no clocks. Resulting actions go to an [`Out`].

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use hashbrown::HashSet;
use slab::Slab;
use wk_link::item::{self, Body as _};
use wk_link::{Delivery, Kind};
use wk_types::{ConnId, Daemon, DeviceLevel, MessageId, Place};

use super::cache::{Conn, Sessions};
use super::commands::Confirmed;
use super::frames::{Frames, To};
use super::late::{Item, Late};
use super::left::Left;
use super::retry::Policy;
use crate::gateways::{Gateways, Void};
use crate::limits::TURN_BYTES_MAX;
use crate::origin::{Now, Origin, Sender};
use crate::plugin_host::PluginHost;
use resend::Resends;

mod fan_out;
mod missed;
mod resend;

/// Carries out decisions.
pub trait Out {
    /// Notes that a message was sent to this number of connections.
    fn sent(&mut self, _message_id: MessageId, _connections: u64) {}
    /// Notes that a client has acknowledged a message.
    fn received(&mut self, _message_id: MessageId) {}
    /// Notes the item that is being handled, so that a crash can be traced to it. Ends with [`Out::rest`].
    fn handling(&mut self, origin: Origin);
    /// Notes that no item is being handled.
    fn rest(&mut self);
    /// Settles an item whose outcome would survive a crash of this process.
    fn settle(&mut self, origin: Origin);
    /// Sends a frame to connections of one gateway. `token` is returned when the gateway has received it; 0: nothing waits for that.
    fn frame(&mut self, to: &[To], frame: &[u8], token: u64);
    /// Sends a frame again that a client has not acknowledged.
    fn resend(&mut self, to: To, frame: &[u8]) {
        self.frame(&[to], frame, 0);
    }
    /// True when the backend wants to know which users were offline.
    fn tells_offline(&self) -> bool;
    /// Tells the backend which receivers were offline. `token` is returned when the backend has the notice, or when it is stored.
    fn offline(&mut self, x: &item::Offline<'_>, token: u64, now: Now);
    /// Sends a message to the plugins of these receivers. Returns false if the plugin host has no room; then its plugins do not get the message.
    fn receive(&mut self, x: &item::Offline<'_>) -> bool;
    /// Gateways that cannot take more at the moment.
    fn full(&self) -> Vec<Place>;
}

/// Counters for metrics.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Counts {
    /// Delivers handled.
    pub delivers: u64,
    /// RECVs sent.
    pub recvs: u64,
    /// Bytes of these RECVs.
    pub recv_bytes: u64,
    /// EVENTs sent.
    pub events: u64,
    /// RECVACKs received.
    pub recvacks: u64,
    /// RECVACKs that matched none of the unacknowledged messages.
    pub misnamed: u64,
    /// Frames sent again.
    pub resends: u64,
    /// Frames given up without RECVACK.
    pub given_up: u64,
    /// RECVs not sent because the connection has got the message before.
    pub duplicates: u64,
    /// RECVs not sent because the session has no keys, or the message does not fit its version.
    pub unsendable: u64,
    /// Receivers without a connection.
    pub offline: u64,
    /// Messages that had no RECVACK when a user's last connection of level master ended, or when its app was suspended.
    pub missed: u64,
    /// Receivers who are connected, but have no active connection of level master.
    pub online_slave: u64,
    /// Receivers with a connection of level master.
    pub online_master: u64,
    /// Unreadable items: a bug of another daemon.
    pub broken: u64,
    /// Messages that plugins of their receivers did not get.
    pub untold: u64,
}

/// A Deliver in progress.
#[derive(Debug)]
struct Job {
    origin: Origin,
    /// Items that the gateways have not received yet, plus one while the Deliver is being handled.
    open: u32,
}

/// State of a push worker.
#[derive(Debug, Default)]
pub struct Push {
    policy: Policy,
    gateways: Gateways,
    pub(super) sessions: Sessions,
    /// Delivers and events of streams that wait for sessions or for room, in order. The send windows of the channel workers bound the queue.
    queue: VecDeque<(Origin, Kind, Bytes)>,
    /// Items that wait for a gateway of another node whose link is full.
    pub(super) late: Late,
    jobs: Slab<Job>,
    /// Connections with frames that wait for a RECVACK.
    scan: Vec<ConnId>,
    next_scan_ms: u64,
    /// Frames that are due for a resend.
    resends: Resends,
    /// Time of the next search for suspended apps. Unit: monotonic ms.
    next_look_ms: u64,
    /// Commands that users have confirmed.
    pub(super) confirmed: Confirmed,
    /// Messages missed by users who may come back soon.
    left: Left,
    is_cut: bool,
    /// Users that are bound to a plugin, such as bots. The plugin gets their messages.
    bound: HashSet<Box<str>>,
    /// Whether the plugin host has reported these users.
    plugin_host: PluginHost,
    /// Frames of the current item.
    pub(super) frames: Frames,
    pub(super) counts: Counts,
}

impl Push {
    /// Creates a worker without sessions. The first scan for resends is at `first_scan_ms`.
    pub fn new(policy: Policy, first_scan_ms: u64) -> Self {
        Self { policy, next_scan_ms: first_scan_ms, ..Self::default() }
    }

    pub fn sessions(&self) -> &Sessions {
        &self.sessions
    }

    /// Totals since the start.
    pub fn counts(&self) -> Counts {
        self.counts
    }

    /// Number of Delivers and events that wait for sessions or for room.
    pub fn waiting(&self) -> usize {
        self.queue.len() + self.late.count()
    }

    /// True when no Deliver waits and no RECV is in flight.
    pub fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.jobs.is_empty()
    }

    /// Number of frames that wait for a RECVACK. This is an estimate, because only listed connections are counted.
    pub fn unacked(&self) -> usize {
        self.scan.iter().filter_map(|id| self.sessions.get(*id)).map(|c| c.unacked.len()).sum()
    }

    /// True when the sessions of every live gateway are known.
    pub fn complete(&self) -> bool {
        self.gateways.complete()
    }

    /// Applies a new node table.
    pub fn table(&mut self, table: &wk_rpc::Table) {
        for void in self.gateways.table(table) {
            self.void(void);
        }
    }

    /// Drops the sessions of receivers that other workers own, or will own after this process.
    pub fn keep(&mut self, owned: impl Fn(&str) -> bool) {
        for conn in self.sessions.keep(owned) {
            self.released(conn);
        }
    }

    /// Handles the first contact with a new incarnation of a sender.
    pub fn met(&mut self, sender: Sender) {
        if sender.daemon == Daemon::Gateway {
            let void = self.gateways.met(sender.life());
            self.void(void);
        }
    }

    /// Ends the connections of a gateway process that has exited.
    fn void(&mut self, void: Void) {
        for conn in self.sessions.void(void) {
            self.ended(conn);
        }
    }

    /// Handles one received item.
    pub fn deliver(&mut self, sender: Sender, d: Delivery, out: &mut impl Out) {
        let origin = Origin::new(sender.id, d.position);
        match d.kind {
            Kind::Deliver | Kind::EventOut | Kind::EditNotice => {
                self.queue.push_back((origin, d.kind, d.body));
                return;
            }
            Kind::SnapshotBegin => {
                // The gateway reports all its sessions again right after this.
                let void = self.gateways.begin(sender.life());
                self.sessions.void(void);
            }
            Kind::SnapshotEnd => self.gateways.end(sender.life()),
            Kind::SessionUp => match item::Session::decode(&d.body) {
                Ok(s) => {
                    if s.device_level == DeviceLevel::MASTER {
                        self.left.is_back(s.uid);
                    }
                    self.sessions.insert(Conn::new(&s, sender.life()));
                }
                Err(_) => self.counts.broken += 1,
            },
            Kind::SessionDown => match item::Closed::decode(&d.body) {
                Ok(c) => {
                    if let Some(conn) = self.sessions.remove(c.conn) {
                        self.ended(conn);
                    }
                }
                Err(_) => self.counts.broken += 1,
            },
            Kind::Subscribe | Kind::Unsubscribe => match item::Subscription::decode(&d.body) {
                Ok(x) if d.kind == Kind::Subscribe => self.sessions.subscribe(x.conn, x.channel_id),
                Ok(x) => self.sessions.unsubscribe(x.conn, x.channel_id),
                Err(_) => self.counts.broken += 1,
            },
            Kind::Receipts => item::Receipt::all(&d.body).for_each(|receipt| out.received(self.recvack(receipt))),
            // UNTIL 0.4: a gateway of an earlier release sends it.
            Kind::Recvack => match item::Recvack::decode(&d.body) {
                Ok(item::Recvack { conn, message_id, message_seq, .. }) => {
                    out.received(self.recvack(item::Receipt { conn, message_id, message_seq }));
                }
                Err(_) => self.counts.broken += 1,
            },
            Kind::Bound => match item::Bound::decode(&d.body) {
                Ok(x) => self.bind(&x),
                Err(_) => self.counts.broken += 1,
            },
            _ => self.counts.broken += 1,
        }
        out.settle(origin);
    }

    /// Notes whether a plugin host runs. If one runs when this worker starts, Delivers wait until the host has reported the users that are bound to
    /// plugins.
    pub fn plugin_host(&mut self, runs: bool, now: Now) {
        self.plugin_host.table(runs, now);
    }

    fn bind(&mut self, x: &item::Bound<'_>) {
        self.plugin_host = PluginHost::Heard;
        if x.anew {
            self.bound.clear();
        }
        self.bound.extend(x.uids.iter().map(Box::from));
    }

    /// Handles a RECVACK and returns the id of its message. Clients fill in a RECVACK in different ways. So it is matched against the messages sent
    /// to this connection, which also shows whether it confirms a command.
    fn recvack(&mut self, ack: item::Receipt) -> MessageId {
        self.counts.recvacks += 1;
        let named = (ack.message_id, ack.message_seq);
        let Some(conn) = self.sessions.index(ack.conn).and_then(|i| self.sessions.at(i)) else { return ack.message_id };
        if std::mem::take(&mut conn.asleep) {
            self.left.is_back(&conn.uid);
        }
        if let Some(command) = conn.commands.confirm(named) {
            self.confirmed.add(&conn.uid, command);
        }
        let Some(id) = conn.unacked.ack(named) else {
            self.counts.misnamed += u64::from(!conn.unacked.is_empty());
            return ack.message_id;
        };
        if conn.level == DeviceLevel::MASTER {
            let uid = Arc::clone(&conn.uid);
            let devices = self.sessions.of(&uid);
            for index in devices.iter().filter(|_| devices.len() > 1) {
                if let Some(device) = self.sessions.at(*index) {
                    device.unacked.is_not_missed(id);
                }
            }
        }
        id
    }

    /// Handles Delivers while sessions are known and the gateways of this node have room, [`TURN_BYTES_MAX`] at a time. Clients of other nodes
    /// whose links are full get them later.
    pub fn run(&mut self, now: Now, out: &mut impl Out) {
        self.is_cut = false;
        if self.waiting() == 0 || !self.gateways.complete() || self.plugin_host.is_awaited(now) {
            return;
        }
        let before = self.counts.recv_bytes;
        loop {
            let full = out.full();
            // If one gateway of this node has no room, all clients wait. Inside a node, a full link is not normal, so nothing is buffered for it.
            if full.iter().any(|place| place.is_here()) {
                return;
            }
            if self.counts.recv_bytes - before >= TURN_BYTES_MAX {
                self.is_cut = true;
                return;
            }
            // Alternate between late items and new ones, so that neither holds up the other.
            let late = self.late.next(&full);
            late.iter().for_each(|item| self.catch_up(item, now, out));
            self.late.close(full);
            let next = if self.late.is_full() { None } else { self.queue.pop_front() };
            let Some((origin, kind, body)) = next else {
                if late.is_some() {
                    continue;
                }
                return;
            };
            out.handling(origin);
            match kind {
                Kind::EventOut => self.event(origin, &body, out),
                Kind::EditNotice => self.edited(origin, &body, out),
                _ => self.fan_out(origin, &body, now, out),
            }
            out.rest();
        }
    }

    /// True when the last [`Push::run`] stopped before its work was done.
    pub fn is_cut(&self) -> bool {
        self.is_cut
    }

    /// Handles a late item whose gateway has room again.
    fn catch_up(&mut self, item: &Item, now: Now, out: &mut impl Out) {
        let Some(origin) = self.jobs.get(item.job).map(|job| job.origin) else { return };
        out.handling(origin);
        match item.kind {
            Kind::EventOut => self.event_late(item, out),
            _ => self.fan_out_late(item, now, out),
        }
        self.close_one(item.job, out);
        out.rest();
    }

    /// Keeps the current item for the gateways that have no room.
    fn keep_late(&mut self, job: usize, kind: Kind, body: &[u8]) {
        let kept = self.late.keep(job, kind, body);
        self.open(job, kept);
    }

    /// Settles an event at once, or, if some gateways had no room, when it has been sent to all of them.
    pub(super) fn settle_event(&mut self, origin: Origin, body: &[u8], out: &mut impl Out) {
        if self.late.has_noted() {
            let job = self.jobs.insert(Job { origin, open: 0 });
            self.keep_late(job, Kind::EventOut, body);
        } else {
            out.settle(origin);
        }
    }

    fn open(&mut self, job: usize, more: u32) {
        if let Some(job) = self.jobs.get_mut(job) {
            job.open += more;
        }
    }

    /// Handles tokens of items that gateways have received.
    pub fn done(&mut self, tokens: &[u64], out: &mut impl Out) {
        for token in tokens {
            if let Some(job) = job_of(*token) {
                self.close_one(job, out);
            }
        }
    }

    fn close_one(&mut self, index: usize, out: &mut impl Out) {
        let Some(job) = self.jobs.get_mut(index) else { return };
        job.open = job.open.saturating_sub(1);
        if job.open == 0 {
            out.settle(job.origin);
            self.jobs.remove(index);
        }
    }

    /// Runs with each tick: reports missed messages, and finds frames that are due for a resend.
    pub fn tick(&mut self, now: Now, jitter_ms: u64, out: &mut impl Out) {
        self.find_asleep(now);
        self.tell_missed(now, out);
        if now.mono_ms >= self.next_scan_ms && self.resends.is_empty() {
            self.next_scan_ms = now.mono_ms.saturating_add(self.policy.scan_ms).saturating_add(jitter_ms);
            self.find_resends(now);
        }
    }
}

/// Token of a job: its index plus one, so that it is never 0.
fn token_of(job: usize) -> u64 {
    u64::try_from(job).unwrap_or(u64::MAX).saturating_add(1)
}

fn job_of(token: u64) -> Option<usize> {
    usize::try_from(token.checked_sub(1)?).ok()
}

#[cfg(test)]
mod tests;
