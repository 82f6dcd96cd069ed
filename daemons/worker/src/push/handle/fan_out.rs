//! Sends a Deliver to the connections of its receivers.

use std::sync::Arc;

use bytes::Bytes;
use wk_link::Kind;
use wk_link::item::{self, Body as _};
use wk_types::{ChannelType, DeviceLevel, MessageId};

use super::{Job, Out, Push, token_of};
use crate::origin::{Now, Origin};
use crate::push::cache::Standing;
use crate::push::commands::Command;
use crate::push::late::{Item, Waiting};
use crate::push::recv::Common;

/// Deliver that is being handled.
struct Hand<'a> {
    common: Common<'a>,
    command: Option<Command>,
    message_id: MessageId,
    from_uid: &'a str,
    /// The backend is told which users miss the message.
    tells: bool,
    body: &'a Bytes,
    now: Now,
}

impl<'a> Hand<'a> {
    fn new(deliver: &'a item::Deliver<'a>, body: &'a Bytes, now: Now, out: &impl Out) -> Self {
        let common = Common::new(deliver);
        Self {
            common,
            command: Command::of(deliver),
            message_id: deliver.message.message_id,
            from_uid: deliver.message.from_uid,
            tells: deliver.channel_type != ChannelType::AGENT && !common.is_edit_command() && out.tells_offline(),
            body,
            now,
        }
    }

    /// True when the backend has to be told if no device of this user gets the message in the end.
    fn may_be_missed(&self, uid: &str) -> bool {
        self.tells && self.common.wants_ack() && uid != self.from_uid
    }
}

impl Push {
    pub(super) fn fan_out(&mut self, origin: Origin, body: &Bytes, now: Now, out: &mut impl Out) {
        let Ok(deliver) = item::Deliver::decode(body) else {
            self.counts.broken += 1;
            out.settle(origin);
            return;
        };
        self.counts.delivers += 1;
        let recvs = self.counts.recvs;
        let job = self.jobs.insert(Job { origin, open: 1 });
        let hand = Hand::new(&deliver, body, now, out);
        let (mut absent, mut answered) = (Vec::new(), Vec::new());
        let grows = hand.common.grows();
        let answers = !self.bound.is_empty() && hand.common.may_be_answered() && !grows;
        for uid in deliver.receivers.iter() {
            let conns = self.sessions.of(uid);
            let standing = self.sessions.standing(&conns);
            // For a streamed message, offline receivers are reported later, when its text is complete.
            if hand.tells && !grows && standing != Standing::OnlineMaster && uid != hand.from_uid {
                absent.push(uid);
            }
            if answers && standing != Standing::OnlineMaster && uid != hand.from_uid && self.bound.contains(uid) {
                answered.push(uid);
            }
            match standing {
                Standing::Offline => self.counts.offline += 1,
                Standing::OnlineSlave => self.counts.online_slave += 1,
                Standing::OnlineMaster => self.counts.online_master += 1,
            }
            for index in conns {
                self.reach(index, uid, &hand);
            }
        }
        if !answered.is_empty() {
            let (count, list) = item::Receivers::encode_list(answered);
            let told = out.receive(&hand.common.offline(item::Receivers::new(count, &list)));
            self.counts.untold += u64::from(!told);
        }
        if deliver.channel_type == ChannelType::DATA {
            self.reach_subscribers(&hand);
        }
        self.send_frames(job, out);
        out.sent(hand.message_id, self.counts.recvs - recvs);
        if !absent.is_empty() {
            let (count, list) = item::Receivers::encode_list(absent);
            out.offline(&hand.common.offline(item::Receivers::new(count, &list)), token_of(job), now);
            self.open(job, 1);
        }
        self.keep_late(job, Kind::Deliver, body);
        self.close_one(job, out);
    }

    /// Sends the message to connections that have subscribed to this data channel. Connections that already got it, as members or from an earlier
    /// Deliver, are skipped.
    fn reach_subscribers(&mut self, hand: &Hand<'_>) {
        for index in self.sessions.subscribed(hand.common.named()) {
            if let Some(uid) = self.sessions.at(index).map(|conn| Arc::clone(&conn.uid)) {
                self.one(index, &uid, hand);
            }
        }
    }

    /// Sends the gathered frames to the gateways.
    fn send_frames(&mut self, job: usize, out: &mut impl Out) {
        let items = self.frames.send(token_of(job), out);
        self.open(job, items);
    }

    /// Adds one connection of a receiver to the frames.
    fn reach(&mut self, index: usize, uid: &str, hand: &Hand<'_>) {
        if !self.one(index, uid, hand) {
            // A client that supports EVENTs got the message at the start of the stream, and may not have confirmed it.
            if let Some(conn) = self.sessions.at(index).filter(|_| hand.common.has_grown()) {
                conn.unacked.has_grown(hand.message_id, hand.body, uid);
            }
            return;
        }
        if let Some(conn) = self.sessions.at(index).filter(|conn| conn.level == DeviceLevel::MASTER) {
            hand.command.iter().for_each(|command| conn.commands.push(command));
            // Users of suspended apps were already reported together with the other offline receivers.
            if !conn.asleep && hand.may_be_missed(uid) {
                conn.unacked.may_be_missed();
            }
        }
    }

    /// Adds one connection to the frames. Returns true if it gets the message.
    fn one(&mut self, index: usize, uid: &str, hand: &Hand<'_>) -> bool {
        let Some(conn) = self.sessions.at(index) else { return false };
        if hand.common.skips(conn) || self.late.notes(conn) {
            return false;
        }
        if !conn.first_time(hand.message_id) {
            self.counts.duplicates += 1;
            return false;
        }
        let (view, keyless) = (hand.common.view(uid), conn.encrypted && conn.keys.is_none() && !conn.json);
        let added = if keyless { None } else { self.frames.add(conn, view, |frame| hand.common.encode(view, conn, frame)).ok() };
        let Some(frame_bytes) = added else {
            self.counts.unsendable += 1;
            return false;
        };
        self.counts.recvs += 1;
        self.counts.recv_bytes += u64::try_from(frame_bytes).unwrap_or(0);
        if hand.common.wants_ack() {
            self.counts.given_up += conn.unacked.push((hand.message_id, hand.common.seq()), hand.body, frame_bytes, hand.now.mono_ms);
            if !conn.listed {
                conn.listed = true;
                self.scan.push(conn.id);
            }
        }
        true
    }

    /// Sends a Deliver to connections whose gateway had no room before.
    pub(super) fn fan_out_late(&mut self, Item { job, body, conns, .. }: &Item, now: Now, out: &mut impl Out) {
        let Ok(deliver) = item::Deliver::decode(body) else { return };
        let (hand, recvs) = (Hand::new(&deliver, body, now, out), self.counts.recvs);
        for Waiting { conn, master } in conns {
            let there = self.sessions.index(*conn).and_then(|index| Some((index, Arc::clone(&self.sessions.at(index)?.uid))));
            if let Some((index, uid)) = there {
                self.reach(index, &uid, &hand);
            }
            // The connection has ended meanwhile, or its app was suspended. Treat the message like one without a RECVACK.
            if let Some(uid) = master.as_ref().filter(|uid| hand.may_be_missed(uid) && !self.has_master(uid)) {
                self.left.add(uid, std::iter::once((hand.message_id, body.clone())));
            }
        }
        self.send_frames(*job, out);
        out.sent(hand.message_id, self.counts.recvs - recvs);
    }
}
