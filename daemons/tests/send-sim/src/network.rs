//! The clock, the random numbers, and the packets between simulated processes.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use wk_proto::cluster::v1 as pb;
use wk_types::hash::mix;
use wk_types::{ConnId, Reason};
use wk_worker::channel::registry::ChannelIndex;
use wk_worker::channel::token::InFlightId;
use wk_worker::types::Now;

use crate::links::LinkPacket;

/// Number of a process. A restarted process gets a higher one, so it also serves as the incarnation.
pub(crate) type Pid = u16;

pub(crate) const SUPERVISOR: Pid = 1;
pub(crate) const CLUSTER: Pid = 2;

/// The process in a slot of a pool.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Instance {
    pub(crate) slot: u16,
    /// `None`: it has crashed, and is not restarted yet.
    pub(crate) pid: Option<Pid>,
}

/// The parts of the node table that change.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Table {
    pub(crate) gateways: [Pid; 2],
    pub(crate) user_worker: Instance,
    pub(crate) channel_worker: Instance,
    pub(crate) is_shard_stopped: bool,
}

#[derive(Debug)]
pub(crate) enum Packet {
    Table(Table),
    Link(LinkPacket),
    /// Rows of users or groups have changed.
    Invalidate,
    Connect(ConnId, String),
    Connack(ConnId),
    Send {
        conn: ConnId,
        client_seq: u32,
        channel_id: String,
        client_msg_no: String,
    },
    Sendack {
        conn: ConnId,
        client_seq: u32,
        reason: Reason,
        message_seq: u64,
    },
    Close(ConnId),
    Lookup(usize, Vec<pb::Query>),
    LookupReply(usize, Vec<pb::QueryResult>),
    Append(usize, Bytes),
    AppendReply(usize, Result<pb::AppendReply, pb::Code>),
    Activate(u64),
    /// Id of the activation, and whether it has succeeded.
    ActivateReply(u64, bool),
    /// Id of a request to the hook, and whether the message is allowed.
    HookReply(u64, bool),
    MembersLoaded(ChannelIndex, u32),
    DeliverSettled(InFlightId),
    /// Injects a bug into a channel worker: the indexes of channels that its parts have stored become stale.
    InjectStaleIndexes,
}

#[derive(Debug)]
pub(crate) struct Network {
    pub(crate) now_ms: u64,
    /// Later for each seed, so that the message ids of runs that share a database increase.
    start_unix_ms: i64,
    random_state: u64,
    latency_ms_max: u64,
    sent_count: u64,
    /// Sender, receiver and packet, by time of arrival and order of sending.
    packets: BTreeMap<(u64, u64), (Pid, Pid, Packet)>,
    /// Earliest arrival of the next packet, by sender and receiver.
    next_arrival_ms: BTreeMap<(Pid, Pid), u64>,
}

impl Network {
    pub(crate) fn new(seed: u64) -> Self {
        let mut network = Self {
            now_ms: 10_000,
            start_unix_ms: 1_800_000_000_000 + seed.cast_signed() * 1_000_000,
            random_state: mix(seed),
            latency_ms_max: 0,
            sent_count: 0,
            packets: BTreeMap::new(),
            next_arrival_ms: BTreeMap::new(),
        };
        network.latency_ms_max = network.choose(&[3, 20, 60]);
        network
    }

    pub(crate) fn now(&self) -> Now {
        Now { mono_ms: self.now_ms, unix_ms: self.start_unix_ms + self.now_ms.cast_signed() }
    }

    pub(crate) fn random(&mut self, range: Range<u64>) -> u64 {
        self.random_state = self.random_state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        range.start + mix(self.random_state) % (range.end - range.start)
    }

    pub(crate) fn chance(&mut self, percent: u64) -> bool {
        self.random(0..100) < percent
    }

    pub(crate) fn choose<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[usize::try_from(self.random(0..choices.len() as u64)).unwrap()]
    }

    /// Sends a packet. Packets between two processes stay in order, and outlive their sender.
    pub(crate) fn send(&mut self, from: Pid, to: Pid, packet: Packet) {
        let latency_ms = self.random(1..self.latency_ms_max);
        let arrival_ms = self.stall(from, to, latency_ms);
        self.schedule(arrival_ms, from, to, packet);
    }

    pub(crate) fn schedule(&mut self, arrival_ms: u64, from: Pid, to: Pid, packet: Packet) {
        self.sent_count += 1;
        self.packets.insert((arrival_ms, self.sent_count), (from, to, packet));
    }

    /// Holds back further packets in one direction. Returns the time at which they arrive.
    pub(crate) fn stall(&mut self, from: Pid, to: Pid, duration_ms: u64) -> u64 {
        let arrival_ms = self.next_arrival_ms.entry((from, to)).or_default();
        *arrival_ms = (self.now_ms + duration_ms).max(*arrival_ms);
        *arrival_ms
    }

    /// Advances the clock to the next packet, or to `limit_ms` if none arrives until then.
    pub(crate) fn next_packet(&mut self, limit_ms: u64) -> Option<(Pid, Pid, Packet)> {
        let next = self.packets.first_entry().filter(|entry| entry.key().0 <= limit_ms);
        self.now_ms = next.as_ref().map_or(limit_ms, |entry| entry.key().0);
        next.map(|entry| entry.remove())
    }
}

/// A gateway or a worker.
pub(crate) trait Process {
    fn on_packet(&mut self, from: Pid, packet: Packet, network: &mut Network);
    fn tick(&mut self, network: &mut Network);
    /// Ends a round of the event loop.
    fn flush(&mut self, network: &mut Network);
    /// Number of items and messages that are not finished.
    fn pending_count(&self) -> usize;
}
