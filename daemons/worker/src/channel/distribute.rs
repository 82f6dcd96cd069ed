//! Distributes messages in order, with one queue per channel. A message is sent to the push workers in Deliver items, each with up to a thousand
//! receivers.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use slab::Slab;
use wk_link::item::{self, Body as _, Receivers};
use wk_link::record::{Message, Stored as Row, encode_message};
use wk_link::sender::Lost;
use wk_link::{Keep, Kind};
use wk_proto::cluster::v1 as pb;
use wk_rpc::Table;
use wk_types::channel::{Source, base_id, source};
use wk_types::{Bucket, ChannelType, ConnId, Daemon, Place, Pool, Reason};

use super::cache::{Answer, Chan, Distributing, Incoming, Since, TagState};
use super::handle::{Channels, Counts, Out, Sizes};
use super::stream::complete::grows;
use super::tag::{Owners, Tag};
use crate::fault::Bug;
use crate::limits::{EDIT_NAMED_MEMBERS_MAX, UNDISTRIBUTED_BYTES_MAX};
use crate::origin::{Now, Origin};

/// Delivers of one message that are in flight.
#[derive(Debug)]
struct Delivers {
    bucket: Bucket,
    /// Journal index; 0: no cursor waits for the message.
    index: u64,
    /// [`super::cursor::Tracker::life`] of this cursor.
    life: u32,
    /// Delivers that are not settled, plus one while they are being sent.
    open: u32,
    /// Number of open Delivers whose push worker is permanently gone. They wait until their receivers have an owner again.
    back: u32,
    /// Answer to an unstored message, sent when all Delivers are settled.
    answer: Option<(Answer, ConnId)>,
    /// Item to settle when all Delivers are settled.
    settles: Option<Origin>,
}

/// Top bit of a token, set for every Deliver. A token without this bit encodes an [`Origin`].
const DELIVERS: u64 = 1 << 63;

/// State of the distribution to push workers.
#[derive(Debug, Default)]
pub struct Distribution {
    owners: Owners,
    /// Receivers are moving between push workers, so distribution is paused.
    receivers_move: bool,
    /// Channels that wait until distribution continues, in order.
    blocked: VecDeque<usize>,
    /// Messages with Delivers in flight.
    delivering: Slab<Delivers>,
    /// Delivers that were returned because their push worker is permanently gone, in order.
    back: Vec<Lost>,
    /// Push workers that own receivers but have no process.
    missing: BTreeSet<Place>,
    /// Bytes of messages that wait for distribution.
    undistributed_bytes: usize,
}

impl Distribution {
    /// Applies the push workers of a node table. Returns the channels that can continue because owners of receivers have changed.
    pub(super) fn table(&mut self, table: &Table) -> VecDeque<usize> {
        let push = Daemon::Worker(Pool::Push);
        self.receivers_move = table.is_moving(push);
        self.missing = table.owners(push).filter_map(|[owner, _]| owner).filter(|owner| table.row(push, *owner).is_none()).collect();
        if self.owners.set(table) { std::mem::take(&mut self.blocked) } else { VecDeque::new() }
    }

    fn stands_still(&self, out: &impl Out) -> bool {
        self.owners.version == 0 || self.receivers_move || out.congested()
    }

    /// True while more messages may be queued for distribution.
    pub(super) fn has_room(&self) -> bool {
        self.undistributed_bytes <= UNDISTRIBUTED_BYTES_MAX
    }

    /// Sizes for metrics; `channels` is the number of channels in memory.
    pub(super) fn sizes(&self, channels: usize) -> Sizes {
        Sizes { channels, delivering: self.delivering.len(), undistributed_bytes: self.undistributed_bytes }
    }

    /// True while Delivers in flight block a move of receivers to other push workers. `owed` is the number of Delivers that no push worker has
    /// settled. Returned Delivers do not count, because they wait for the move itself.
    pub(super) fn keeps_receivers(&self, owed: usize) -> bool {
        self.receivers_move && (owed > 0 || self.delivering.iter().any(|(_, delivers)| delivers.open > delivers.back))
    }

    /// True when a message of one of these buckets has Delivers in flight.
    pub(super) fn is_delivering(&self, of: impl Fn(Bucket) -> bool) -> bool {
        self.delivering.iter().any(|(_, delivers)| of(delivers.bucket))
    }
}

impl Channels {
    /// Adds a stored message to the distribution queue of its channel.
    pub(super) fn enqueue(&mut self, chan: usize, incoming: Incoming, seq: u64, timestamp_s: i64, index: u64) {
        let Incoming { message, conn, named, .. } = incoming;
        let life = self.chans.get(chan).map_or(0, |c| self.buckets.tracker(c.bucket).life());
        self.push(chan, Distributing { seq, timestamp_s, sender_conn: conn, named, index, life, ..Distributing::new(message) });
    }

    /// Adds an unstored message to the distribution queue of its channel.
    pub(super) fn enqueue_unstored(&mut self, chan: usize, incoming: Incoming, now: Now) {
        let answer = Some(Answer { origin: incoming.origin, message_id: incoming.message_id });
        let Incoming { message, conn, named, receivers, .. } = incoming;
        let timestamp_s = now.unix_ms / 1000;
        self.push(chan, Distributing { timestamp_s, sender_conn: conn, named, receivers, answer, ..Distributing::new(message) });
    }

    pub(super) fn push(&mut self, index: usize, distributing: Distributing) {
        if let Some(chan) = self.chans.touch(index) {
            self.distribution.undistributed_bytes += distributing.message.len();
            chan.distributing.push_back(distributing);
        }
    }

    /// Distributes the messages of a journal entry again, because their Delivers were not settled before this worker took the bucket over. For
    /// messages that come from a backup, only missing conversations are created.
    pub fn replay(&mut self, entry: &pb::JournalEntry, now: Now) {
        let Some(channel) = &entry.channel else { return };
        let kind = wk_types::ChannelType(u8::try_from(channel.r#type).unwrap_or(0));
        let index = self.chans.place(&channel.id, kind, now.mono_ms);
        let Some(bucket) = self.chans.get(index).map(|c| c.bucket) else { return };
        if entry.index <= self.buckets.tracker(bucket).cursor() || self.buckets.moves(bucket) {
            return;
        }
        let Ok(rows) = Row::read_all(&entry.records) else {
            self.counts.broken += 1;
            return;
        };
        let tracker = self.buckets.tracker(bucket);
        tracker.opened(entry.index, u32::try_from(rows.len()).unwrap_or(u32::MAX));
        self.counts.replayed += u64::try_from(rows.len()).unwrap_or(0);
        let life = tracker.life();
        let senders = entry.senders.iter().map(|conn| ConnId(*conn)).chain(std::iter::repeat(ConnId::NONE));
        let names = entry.named.iter().map(String::as_str).chain(std::iter::repeat(""));
        for ((row, sender_conn), named) in rows.into_iter().zip(senders).zip(names) {
            let (message, named) = (encode_message(&row.message), named.into());
            let (seq, timestamp_s) = (row.message_seq, row.timestamp_s);
            // A message that was delivered before the backup gets no receivers. It is still queued, because its conversations may be missing.
            let receivers = entry.delivered.then(Box::default);
            let distributing =
                Distributing { seq, timestamp_s, sender_conn, named, receivers, index: entry.index, life, ..Distributing::new(message) };
            self.push(index, Distributing { edited: row.edited.is_some(), ..distributing });
        }
        if self.conversations {
            self.ask_named(index);
        }
    }

    /// Sends the Delivers of a channel's queue, in order. Stops when receivers are not known or distribution is paused.
    pub(super) fn distribute(&mut self, index: usize, now: Now, out: &mut impl Out) {
        loop {
            let Some(chan) = self.chans.get_mut(index) else { return };
            if chan.distributing.is_empty() || chan.blocked {
                return;
            }
            if self.distribution.stands_still(out) {
                chan.blocked = true;
                self.distribution.blocked.push_back(index);
                return;
            }
            let Some(tag) = receivers(index, chan, &self.distribution.owners, &mut self.counts, now, out) else { return };
            let Some(distributing) = chan.distributing.pop_front() else { return };
            let bytes = &mut self.distribution.undistributed_bytes;
            *bytes = bytes.saturating_sub(distributing.message.len());
            self.send_out(index, distributing, &tag, out);
        }
    }

    /// Handles the members of a channel; `None`: they could not be read, and the next tick tries again.
    pub fn members(&mut self, index: usize, epoch: u32, members: Option<Vec<String>>, now: Now) {
        let Some(chan) = self.chans.get_mut(index) else { return };
        if !matches!(chan.tag, TagState::Loading(since) if since == epoch) {
            // The receivers were dropped meanwhile. The channel reads them again when it needs them.
            return;
        }
        let Some(members) = members else {
            self.reload.push(index);
            return;
        };
        let extra = match source(chan.key.kind, &chan.key.id) {
            Source::Members(extra) => extra.filter(|e| !members.iter().any(|m| m == e)),
            Source::Fixed(_) => None,
        };
        let mut tag = Tag::build(members.iter().map(String::as_str).chain(extra), &self.distribution.owners);
        if chan.key.kind == ChannelType::DATA {
            tag = tag.everywhere(&self.distribution.owners);
        }
        self.counts.tags += 1;
        chan.put_tag(Arc::new(tag), now);
        self.chans.touch(index);
    }

    fn send_out(&mut self, index: usize, distributing: Distributing, tag: &Tag, out: &mut impl Out) {
        let Some(chan) = self.chans.get_mut(index) else { return };
        let bucket = chan.bucket;
        match distributing.kind {
            Kind::EventOut => return send_event(bucket, &distributing.message, tag, out),
            Kind::EditNotice => return send_edited(bucket, &distributing.message, tag, out),
            _ => {}
        }
        let keep = if distributing.answer.is_some() { Keep::UntilConfirmed } else { Keep::UntilSettled };
        let answer = distributing.answer.map(|answer| (answer, distributing.sender_conn));
        let delivers = self.distribution.delivering.insert(Delivers {
            bucket,
            index: distributing.index,
            life: distributing.life,
            open: 1,
            back: 0,
            answer,
            settles: distributing.settles,
        });
        if let Ok(message) = Message::decode(&distributing.message) {
            let is_new = distributing.index > 0 && distributing.sender_conn.is_none() && !distributing.edited;
            let grows = is_new && self.completes_streams && grows(&message);
            for part in &tag.parts {
                let x = item::Deliver {
                    sender_conn: if grows { item::Deliver::GROWS } else { distributing.sender_conn },
                    message_seq: distributing.seq,
                    timestamp_s: distributing.timestamp_s,
                    channel_type: chan.key.kind,
                    channel_id: &chan.key.id,
                    named: &distributing.named,
                    message,
                    receivers: Receivers::new(part.count, &part.bytes),
                };
                out.deliver(part.to, bucket, &x, keep, DELIVERS | u64::try_from(delivers).unwrap_or(0));
                self.counts.delivers += 1;
                if let Some(delivers) = self.distribution.delivering.get_mut(delivers) {
                    delivers.open += 1;
                }
            }
        }
        // The cursor also waits for the conversations that a first message creates.
        let place = if self.rules.bug == Some(Bug::NoRowWait) { usize::MAX } else { delivers };
        let waits = distributing.index > 0 && chan.named.hold(distributing.seq, place);
        if !waits || place != delivers {
            self.deliver_done(delivers, out);
        }
    }

    /// Index in `delivering` of the message whose Deliver has this token; `None` for other tokens.
    pub fn delivers_of(token: u64) -> Option<usize> {
        (token & DELIVERS != 0).then(|| usize::try_from(token & !DELIVERS).ok()).flatten()
    }

    /// Keeps a Deliver whose push worker or node is permanently gone. The Deliver is sent again to the next owners of its receivers.
    pub fn deliver_back(&mut self, lost: Lost) {
        if let Some(delivers) = Self::delivers_of(lost.token).and_then(|index| self.distribution.delivering.get_mut(index)) {
            delivers.back += 1;
            self.distribution.back.push(lost);
        }
    }

    /// Sends returned Delivers again, before anything newer, as soon as all their receivers have an owner. After a cancelled move, this owner can be
    /// the same slot as before.
    fn deliver_again(&mut self, out: &mut impl Out) {
        let Distribution { missing, receivers_move, back, .. } = &self.distribution;
        if back.is_empty() || *receivers_move || back.iter().any(|lost| missing.contains(&lost.from)) {
            return;
        }
        for Lost { bucket, body, token, .. } in std::mem::take(&mut self.distribution.back) {
            let Some(index) = Self::delivers_of(token) else { continue };
            let Some(delivers) = self.distribution.delivering.get_mut(index) else { continue };
            delivers.back -= 1;
            if let Ok(x) = item::Deliver::decode(&body) {
                let owners = &self.distribution.owners;
                let tag = Tag::build(x.receivers.iter(), owners);
                // In a data channel, the Deliver was also for connections that had subscribed at that push worker.
                let tag = if x.channel_type == ChannelType::DATA { tag.everywhere(owners) } else { tag };
                let keep = if delivers.answer.is_some() { Keep::UntilConfirmed } else { Keep::UntilSettled };
                for part in &tag.parts {
                    out.deliver(part.to, bucket, &item::Deliver { receivers: Receivers::new(part.count, &part.bytes), ..x }, keep, token);
                    delivers.open += 1;
                }
            }
            self.deliver_done(index, out);
        }
    }

    /// Notes that one Deliver of this message is settled. After the last one, the cursor may pass the message, and an unstored message is
    /// answered.
    pub fn deliver_done(&mut self, index: usize, out: &mut impl Out) {
        let Some(delivers) = self.distribution.delivering.get_mut(index) else { return };
        delivers.open = delivers.open.saturating_sub(1);
        if delivers.open > 0 {
            return;
        }
        let delivers = self.distribution.delivering.remove(index);
        if delivers.index > 0 {
            self.buckets.tracker(delivers.bucket).closed(delivers.index, delivers.life);
        }
        delivers.settles.into_iter().for_each(|origin| out.settle(origin));
        if let Some((Answer { origin, message_id }, conn)) = delivers.answer {
            let ack = item::Sendack { message_id, stored_id: message_id, message_seq: 0, reason: Reason::SUCCESS };
            out.sendack(conn, &ack, pb::Code::Unspecified, origin);
        }
    }

    /// Resumes paused channels, until none is left or distribution has to pause again.
    pub fn unblock_all(&mut self, now: Now, out: &mut impl Out) {
        self.deliver_again(out);
        while !self.distribution.stands_still(out) {
            let Some(index) = self.distribution.blocked.pop_front() else { return };
            self.unblock(index);
            self.distribute(index, now, out);
        }
    }

    pub(super) fn unblock(&mut self, index: usize) {
        if let Some(chan) = self.chans.touch(index) {
            chan.blocked = false;
        }
    }
}

/// Sends an event to the push workers. Nothing waits until it is settled.
fn send_event(bucket: Bucket, body: &[u8], tag: &Tag, out: &mut impl Out) {
    let Ok(event) = item::EventOut::decode(body) else { return };
    for part in &tag.parts {
        out.event(part.to, bucket, &item::EventOut { receivers: Receivers::new(part.count, &part.bytes), ..event });
    }
}

/// Sends the notice of an edited message to the push workers, like an event.
fn send_edited(bucket: Bucket, body: &[u8], tag: &Tag, out: &mut impl Out) {
    let Ok(edited) = item::EditNotice::decode(body) else { return };
    // Clients that show this message in their list of conversations read the list again. In a large channel, this would cause thousands of reads at
    // once, so the notice leaves out the message id.
    let message_id = if tag.uids > EDIT_NAMED_MEMBERS_MAX { 0 } else { edited.message_id };
    for part in &tag.parts {
        out.edited(part.to, bucket, &item::EditNotice { message_id, receivers: Receivers::new(part.count, &part.bytes), ..edited });
    }
}

/// Current receivers of a channel, if they are known.
fn known(chan: &mut Chan, owners: &Owners) -> Option<Arc<Tag>> {
    let TagState::Ready(tag) = &mut chan.tag else { return None };
    if tag.version != owners.version {
        return None;
    }
    if !chan.since.is_empty() {
        let changed = tag.after(&chan.since, owners);
        *tag = Arc::new(if chan.key.kind == ChannelType::DATA { changed.everywhere(owners) } else { changed });
        chan.since = Since::default();
    }
    Some(Arc::clone(tag))
}

/// Receivers of the first message in the queue: its explicit receivers, or else those of the channel. `None` while they are being read.
fn receivers(index: usize, chan: &mut Chan, owners: &Owners, counts: &mut Counts, now: Now, out: &mut impl Out) -> Option<Arc<Tag>> {
    if let Some(uids) = chan.distributing.front().and_then(|d| d.receivers.as_ref()) {
        counts.tags += 1;
        return Some(Arc::new(Tag::build(uids.iter().map(|uid| &**uid), owners)));
    }
    if let Some(tag) = known(chan, owners) {
        chan.tag_used_ms = now.mono_ms;
        chan.tag_uses += 1;
        return Some(tag);
    }
    if matches!(chan.tag, TagState::Loading(_)) {
        return None;
    }
    match source(chan.key.kind, &chan.key.id) {
        Source::Fixed(uids) => {
            let tag = Arc::new(Tag::build(uids, owners));
            counts.tags += 1;
            chan.put_tag(Arc::clone(&tag), now);
            chan.tag_uses = 1;
            Some(tag)
        }
        Source::Members(_) => {
            (chan.tag, chan.since) = (TagState::Loading(chan.facts.epoch), Since::default());
            let channel = pb::ChannelRef { id: base_id(&chan.key.id).to_owned(), r#type: u32::from(chan.key.kind.0) };
            let list = pb::ListKey { list: pb::List::Subscribers.into(), channel: Some(channel) };
            out.members(index, chan.facts.epoch, list);
            None
        }
    }
}
