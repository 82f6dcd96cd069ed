//! The links of one process: real outboxes and inboxes, connected by packets instead of sockets.

use std::collections::BTreeMap;

use bytes::Bytes;
use wk_link::inbox::{Acks, Inbox};
use wk_link::item::{Body, Encoder, to_local_clock};
use wk_link::outbox::{Batch, Completion, Outbox, Restart};
use wk_link::sender::Ticket;
use wk_link::{Attempt, Delivery, Kind, Outgoing, Position, RefusedItem, RetainUntil};
use wk_types::{Bucket, ConnId, Daemon, ProcessAddr};
use wk_worker::types::{PeerId, SenderInfo, SettleToken};

use crate::checks::SEND_DEADLINE_MS;
use crate::client::gateway_of;
use crate::network::{Instance, Network, Packet, Pid};

#[derive(Debug)]
pub(crate) enum LinkPacket {
    Hello {
        stream: u32,
        sender: SenderInfo,
        first: Position,
    },
    Welcome {
        stream: u32,
        received: Position,
    },
    Batch {
        batch: Batch,
        sent_ms: u64,
    },
    Acks {
        stream: u32,
        acks: Acks,
    },
    /// All outgoing streams break. Their acks in flight are lost.
    Reset,
}

/// Input for the owner of the links.
#[derive(Debug)]
pub(crate) enum LinkEvent {
    Item(SenderInfo, Delivery),
    Refused(RefusedItem),
    Done(u64),
    /// A new receiver is connected, which needs its preamble.
    NewReceiver(Pid),
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum StreamState {
    #[default]
    Closed,
    Connecting,
    Open,
}

#[derive(Debug, Default)]
struct Sender {
    outbox: Outbox,
    receiver: Option<Pid>,
    last_connected: Option<Pid>,
    stream: u32,
    state: StreamState,
}

#[derive(Debug)]
struct Receiver {
    inbox: Inbox,
    sender: SenderInfo,
    stream: u32,
}

#[derive(Debug)]
pub(crate) struct Links {
    pub(crate) pid: Pid,
    identity: SenderInfo,
    owner_slot: u16,
    /// Link to the owner of the next pool.
    to_owner: Sender,
    to_gateways: BTreeMap<Pid, Sender>,
    receivers: BTreeMap<Pid, Receiver>,
    /// Senders in lower slots have left the node table. Their items are ignored.
    pub(crate) sender_slot_min: u16,
    encoder: Encoder,
    pub(crate) events: Vec<LinkEvent>,
}

impl Links {
    pub(crate) fn new(pid: Pid, daemon: Daemon, slot: u16) -> Self {
        Self {
            pid,
            identity: SenderInfo { id: PeerId(pid), daemon, addr: ProcessAddr::local(slot), incarnation: pid.into() },
            owner_slot: 0,
            to_owner: Sender::default(),
            to_gateways: BTreeMap::new(),
            receivers: BTreeMap::new(),
            sender_slot_min: 0,
            encoder: Encoder::default(),
            events: Vec::new(),
        }
    }

    pub(crate) fn owner_addr(&self) -> ProcessAddr {
        ProcessAddr::local(self.owner_slot)
    }

    pub(crate) fn set_owner(&mut self, owner: Instance) {
        if std::mem::replace(&mut self.owner_slot, owner.slot) != owner.slot {
            for (item, completion, attempt) in std::mem::take(&mut self.to_owner).outbox.take_routed() {
                self.to_owner.outbox.push_routed(item, completion, attempt);
            }
        }
        if std::mem::replace(&mut self.to_owner.receiver, owner.pid) != owner.pid {
            self.to_owner.state = StreamState::Closed;
        }
    }

    /// Completes the items for gateways that have crashed.
    pub(crate) fn drop_dead_gateways(&mut self, live: [Pid; 2]) {
        let is_dead = |pid: &Pid| !live.contains(pid) && live.iter().any(|other| other > pid);
        for (_, sender) in self.to_gateways.iter_mut().filter(|(pid, _)| is_dead(pid)) {
            self.events.extend(sender.outbox.clear().iter().map(|(_, completion)| LinkEvent::Done(completion.token())));
        }
    }

    pub(crate) fn encode<'a>(&mut self, body: &impl Body<'a>) -> Bytes {
        self.encoder.encode(body)
    }

    pub(crate) fn send_to_owner(&mut self, kind: Kind, body: Bytes, token: u64, attempt: Attempt) -> Ticket {
        let item = Outgoing { bucket: Bucket::default(), kind, body, retain_until: RetainUntil::Settled };
        let position = self.to_owner.outbox.push_routed(item, Completion::Token(token), attempt);
        Ticket { raw_addr: self.owner_slot, position }
    }

    pub(crate) fn send_to_gateway<'a>(&mut self, conn: ConnId, kind: Kind, body: &impl Body<'a>, token: u64) {
        let body = self.encode(body);
        let item = Outgoing { bucket: Bucket::default(), kind, body, retain_until: RetainUntil::Received };
        let sender = self.to_gateways.entry(gateway_of(conn)).or_default();
        sender.receiver = Some(gateway_of(conn));
        sender.outbox.push(item, Completion::Token(token));
    }

    pub(crate) fn settle_sent(&mut self, ticket: Ticket) {
        if ticket.raw_addr == self.owner_slot {
            self.to_owner.outbox.settle(ticket.position);
        }
    }

    pub(crate) fn take_expired_sends(&mut self, now_ms: u64) -> Vec<(Outgoing, u64)> {
        let expired = self.to_owner.outbox.take_unsent_messages(now_ms - SEND_DEADLINE_MS);
        expired.into_iter().map(|(item, completion)| (item, completion.token())).collect()
    }

    pub(crate) fn settle(&mut self, token: SettleToken) {
        self.inbox(token).settle(token.position());
    }

    pub(crate) fn inbox(&mut self, token: SettleToken) -> &mut Inbox {
        &mut self.receivers.get_mut(&token.peer().0).unwrap().inbox
    }

    pub(crate) fn pending_count(&self) -> usize {
        self.to_owner.outbox.len()
    }

    pub(crate) fn on_packet(&mut self, from: Pid, packet: LinkPacket, network: &mut Network) {
        let mut senders = self.to_gateways.values_mut().chain([&mut self.to_owner]);
        let is_current = |sender: &Sender, stream| {
            sender.receiver == Some(from) && sender.stream == stream && sender.state != StreamState::Closed
        };
        match packet {
            LinkPacket::Hello { stream, sender, first } => {
                let receiver =
                    self.receivers.entry(from).or_insert(Receiver { inbox: Inbox::default(), sender, stream });
                receiver.stream = stream;
                receiver.inbox.on_hello(first);
                let received = receiver.inbox.received();
                network.send(self.pid, from, Packet::Link(LinkPacket::Welcome { stream, received }));
            }
            LinkPacket::Welcome { stream, received } => {
                let Some(sender) = senders.find(|sender| is_current(sender, stream)) else { return };
                let is_new = sender.last_connected.replace(from) != Some(from);
                let restart = if is_new { Restart::AfterUnrelatedExit } else { Restart::NotRestarted };
                sender.outbox.on_stream_open(received, restart);
                sender.state = StreamState::Open;
                self.events.extend(is_new.then_some(LinkEvent::NewReceiver(from)));
            }
            LinkPacket::Batch { batch, sent_ms } => {
                let receiver = self.receivers.get_mut(&from).unwrap();
                if receiver.sender.addr.slot() < self.sender_slot_min {
                    return;
                }
                // Half of the links are between nodes. There, the time in transit does not count for deadlines.
                let transit_ms = if (from + self.pid).is_multiple_of(2) { network.now_ms - sent_ms } else { 0 };
                for mut item in receiver.inbox.on_batch(batch.first, &batch.items, batch.wants_ack).unwrap() {
                    item.body = to_local_clock(item.kind, item.body, -transit_ms.cast_signed());
                    self.events.push(LinkEvent::Item(receiver.sender, item));
                }
            }
            LinkPacket::Acks { stream, acks } => {
                let Some(sender) = senders.find(|sender| is_current(sender, stream)) else { return };
                let mut done = Vec::new();
                self.events.extend(sender.outbox.on_acks(&acks, &mut done).into_iter().map(LinkEvent::Refused));
                self.events.extend(done.iter().map(|completion| LinkEvent::Done(completion.token())));
            }
            LinkPacket::Reset => senders.for_each(|sender| sender.state = StreamState::Closed),
        }
    }

    pub(crate) fn flush(&mut self, network: &mut Network) {
        let sent_ms = network.now_ms;
        let mut send = |to, packet| network.send(self.pid, to, Packet::Link(packet));
        for sender in self.to_gateways.values_mut().chain([&mut self.to_owner]) {
            match (sender.receiver, sender.state) {
                (Some(to), StreamState::Closed) => {
                    sender.stream += 1;
                    sender.state = StreamState::Connecting;
                    let first = sender.outbox.first_position();
                    send(to, LinkPacket::Hello { stream: sender.stream, sender: self.identity, first });
                }
                (Some(to), StreamState::Open) => {
                    while let Some(batch) = sender.outbox.next_batch() {
                        send(to, LinkPacket::Batch { batch, sent_ms });
                    }
                }
                _ => {}
            }
        }
        for (from, receiver) in &mut self.receivers {
            if let Some(acks) = receiver.inbox.take_acks() {
                send(*from, LinkPacket::Acks { stream: receiver.stream, acks });
            }
        }
    }
}
