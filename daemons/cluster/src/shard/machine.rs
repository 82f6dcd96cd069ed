//! Deterministic state machine of a slot group.

use bytes::Bytes;
use prost::Message;
use wk_proto::cluster::v1 as pb;
use wk_raft::{ApplyContext, Entry, MachineError, StateMachine};
use wk_store::keys::{SysKind, prefix_end, sys};
use wk_store::{Cf, DataDb, GroupRows, Listed, StoreError};

use super::command::{self, Command};
use super::conversation::{self, ConversationRow};
use super::keys::{self, ListPlace};
use super::offers::Offers;
use super::overlay::Overlay;
use super::rows::{MemberRow, encode_owed};
use super::spool;
use super::{dead, events};
use crate::channel::command::Misread;
use crate::channel::rows::{decode_number, encode_number};
use crate::error::Refusal;
use crate::metrics::ApplyMetrics;
use crate::node::GroupPlace;
use crate::node::snapshot::Rows;

/// State machine of one slot group.
#[derive(Debug)]
pub struct ShardMachine {
    place: GroupPlace,
    db: DataDb,
    overlay: Overlay,
    metrics: ApplyMetrics,
}

/// Reason why a command has no effect.
pub(super) enum Fault {
    /// The command is invalid or refused.
    Refused(Refusal),
    /// The database has failed.
    Store(StoreError),
}

impl From<Refusal> for Fault {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl From<StoreError> for Fault {
    fn from(error: StoreError) -> Self {
        Self::Store(error)
    }
}

impl ShardMachine {
    /// Creates a state machine over `db`.
    pub fn new(place: GroupPlace, db: DataDb, metrics: ApplyMetrics) -> Self {
        Self { place, db, overlay: Overlay::default(), metrics }
    }

    fn run(&mut self, context: &ApplyContext, entries: &[Entry]) -> Result<Vec<Bytes>, MachineError> {
        self.overlay.begin();
        let mut answers = Vec::with_capacity(entries.len());
        for entry in entries {
            let answer = match Command::decode(&entry.command) {
                Ok(command) => self.one(entry.index, command),
                Err(Misread::Broken) => Err(Refusal::rejected("command is broken").into()),
                Err(Misread::Version(_)) => {
                    return Err(MachineError { what: "command of a newer version: this node must be upgraded", source: None });
                }
            };
            answers.push(match answer {
                Ok(()) => command::answer_done(&[]),
                Err(Fault::Refused(refusal)) => command::answer_refused(&refusal),
                Err(Fault::Store(error)) => return Err(MachineError::new("read rows of a slot group", error)),
            });
        }
        let record = sys(SysKind::Applied, self.place.group);
        let batch = self.overlay.batch();
        batch.put(Cf::Sys, record, &context.record);
        let bytes = batch.bytes();
        self.db.write(self.overlay.batch()).map_err(|error| MachineError::new("write the batch of a slot group", error))?;
        self.metrics.applied(entries.len(), bytes);
        Ok(answers)
    }

    fn one(&mut self, index: u64, command: Command) -> Result<(), Fault> {
        let Command { now_ms, request } = command;
        command::check_propose(&request)?.iter().try_for_each(|bucket| self.check_shard(bucket.index()))?;
        // Checked before anything is changed, because a request is applied as a whole or not at all.
        request.commands.iter().try_for_each(|command| self.check_events(command))?;
        for change in request.commands.into_iter().filter_map(|command| command.change) {
            self.change(change, index, now_ms)?;
        }
        Ok(())
    }

    fn check_events(&self, command: &pb::Command) -> Result<(), Fault> {
        if let Some(pb::command::Change::Events(change)) = &command.change {
            events::follows(&self.overlay, &self.db, change)??;
        }
        Ok(())
    }

    fn check_shard(&self, bucket: u16) -> Result<(), Refusal> {
        let own = bucket % self.place.shards == self.place.shard;
        if own { Ok(()) } else { Err(Refusal::rejected("routing id belongs to another shard")) }
    }

    fn change(&mut self, change: pb::command::Change, index: u64, now_ms: i64) -> Result<(), Fault> {
        use pb::command::Change as C;
        match change {
            C::Put(put) => {
                let key = put.key.unwrap_or_default();
                self.touch_barred(&key, &put.value)?;
                self.overlay.put(keys::row(&key)?, &put.value);
            }
            C::Delete(key) => {
                self.touch_barred(&key, &[])?;
                self.overlay.delete(keys::row(&key)?);
            }
            C::Add(change) => self.add(&ListPlace::of(&change.list.unwrap_or_default())?, &change.members, now_ms)?,
            C::Remove(change) => self.remove(&ListPlace::of(&change.list.unwrap_or_default())?, &change.members)?,
            C::Clear(key) => {
                let place = ListPlace::of(&key)?;
                self.overlay.clear(&self.db, place.members())?;
                self.overlay.delete(place.count());
            }
            C::Conversation(change) => self.conversation(&change, now_ms)?,
            C::Owe(owe) => self.owe(&owe, index)?,
            C::Paid(key) => {
                let channel = key.channel.unwrap_or_default();
                let (first, last) = (keys::owed(&channel, 0)?, keys::owed(&channel, key.index)?);
                for key in self.overlay.keys(&self.db, &first, &prefix_end(&last))? {
                    self.overlay.delete(key);
                }
            }
            C::Offer(offer) => {
                let (key, mut offers) = self.offers(&offer.uid)?;
                offers.add(offer);
                self.overlay.put(key, &offers.encode());
            }
            C::Ack(ack) => self.acknowledge(&ack, now_ms)?,
            C::Expire(expire) => self.expire(expire, index)?,
            C::ForgetEvents(of) => self.overlay.clear(&self.db, events::StreamPrefix::of(Some(&of))?.prefix())?,
            C::Spool(row) => spool::put(&mut self.overlay, &self.db, &row)?,
            C::Unspool(key) => spool::remove(&mut self.overlay, &self.db, &key)?,
            C::DeadLetter(letter) => dead::put(&mut self.overlay, &self.db, letter)?,
            C::RemoveDead(key) => dead::remove(&mut self.overlay, &self.db, &key)?,
            C::Events(change) => {
                if events::follows(&self.overlay, &self.db, &change)?? {
                    events::save(&mut self.overlay, change)?;
                }
            }
        }
        Ok(())
    }

    /// Marks the list of bans and mutes as changed, if it contains the row before or after this change. Most rows are never in it.
    fn touch_barred(&mut self, key: &pb::RowKey, new: &[u8]) -> Result<(), Fault> {
        if key.table() == pb::Table::ChannelInfo {
            let old = self.overlay.get(&self.db, &keys::row(key)?)?.unwrap_or_default();
            if is_barred(&old) || is_barred(new) {
                self.overlay.batch().touch(Listed::Barred, keys::bucket(&key.id));
            }
        }
        Ok(())
    }

    fn conversation(&mut self, change: &pb::ConversationChange, now_ms: i64) -> Result<(), Fault> {
        let key = keys::conversation(&change.uid, change.channel.as_ref().unwrap_or(&pb::ChannelRef::default()))?;
        let old = self.overlay.get(&self.db, &key)?.map(|value| ConversationRow::decode(&value)).transpose()?;
        match conversation::changed(old, change, now_ms) {
            new if new == old => {}
            Some(row) => self.overlay.put(key, &row.encode()),
            None => self.overlay.delete(key),
        }
        Ok(())
    }

    /// Adds pending conversation changes. Changes for the same channel in one log entry share a row, in their order.
    fn owe(&mut self, owe: &pb::Owe, index: u64) -> Result<(), Fault> {
        let key = keys::owed(owe.channel.as_ref().unwrap_or(&pb::ChannelRef::default()), index)?;
        let old = self.overlay.get(&self.db, &key)?;
        self.overlay.put(key, &encode_owed(old.as_deref(), owe));
        Ok(())
    }

    /// Removes all members of a channel if none was added since `since_ms`. Their conversations are then updated as if they had left.
    fn expire(&mut self, expire: pb::Expire, index: u64) -> Result<(), Fault> {
        let place = ListPlace::of(&pb::ListKey { list: pb::List::Subscribers.into(), channel: expire.channel.clone() })?;
        let (prefix, mut uids) = (place.members(), Vec::new());
        for key in self.overlay.keys(&self.db, &prefix, &prefix_end(&prefix))? {
            let row = self.overlay.get(&self.db, &key)?.map(|value| MemberRow::decode(&value)).transpose()?;
            if row.is_some_and(|row| row.updated_at_ms >= expire.since_ms) {
                return Ok(());
            }
            uids.extend(key.get(prefix.len()..).and_then(|uid| String::from_utf8(uid.to_vec()).ok()));
        }
        if !uids.is_empty() {
            self.overlay.clear(&self.db, prefix)?;
            self.overlay.delete(place.count());
            self.owe(&pb::Owe { channel: expire.channel, how: pb::How::Leave.into(), uids, ..Default::default() }, index)?;
        }
        Ok(())
    }

    fn offers(&mut self, uid: &str) -> Result<(Vec<u8>, Offers), Fault> {
        let key = keys::offers(uid)?;
        let offers = self.overlay.get(&self.db, &key)?.map_or(Ok(Offers::default()), |value| Offers::decode(&value))?;
        Ok((key, offers))
    }

    /// Moves the user's positions to those in the acknowledged offer. Channels that the user has left are skipped.
    fn acknowledge(&mut self, ack: &pb::Ack, now_ms: i64) -> Result<(), Fault> {
        let (key, mut offers) = self.offers(&ack.uid)?;
        let before = offers.clone();
        for position in offers.acknowledge(ack.seq) {
            let uid = ack.uid.clone();
            let channel = position.channel;
            let commands = Some(position.seq);
            let change = pb::ConversationChange { uid, channel, commands, how: pb::How::IfPresent.into(), ..Default::default() };
            self.conversation(&change, now_ms)?;
        }
        match offers {
            offers if offers == before => {}
            offers if offers.is_empty() => self.overlay.delete(key),
            offers => self.overlay.put(key, &offers.encode()),
        }
        Ok(())
    }

    fn add(&mut self, place: &ListPlace, members: &[String], now_ms: i64) -> Result<(), Fault> {
        let mut added = 0;
        for uid in members {
            let key = place.member(uid)?;
            let old = self.overlay.get(&self.db, &key)?.map(|value| MemberRow::decode(&value)).transpose()?;
            added += u64::from(old.is_none());
            let created_at_ms = old.map_or(now_ms, |row| row.created_at_ms);
            self.overlay.put(key, &MemberRow { created_at_ms, updated_at_ms: now_ms }.encode());
        }
        self.count(place, |count| count.saturating_add(added))
    }

    fn remove(&mut self, place: &ListPlace, members: &[String]) -> Result<(), Fault> {
        let mut removed = 0;
        for uid in members {
            let key = place.member(uid)?;
            if self.overlay.get(&self.db, &key)?.is_some() {
                removed += 1;
                self.overlay.delete(key);
            }
        }
        self.count(place, |count| count.saturating_sub(removed))
    }

    fn count(&mut self, place: &ListPlace, change: impl FnOnce(u64) -> u64) -> Result<(), Fault> {
        let key = place.count();
        let old = self.overlay.get(&self.db, &key)?.map_or(Ok(0), |value| decode_number(&value))?;
        match change(old) {
            new if new == old => {}
            0 => self.overlay.delete(key),
            new => self.overlay.put(key, &encode_number(new)),
        }
        Ok(())
    }
}

fn is_barred(row: &[u8]) -> bool {
    pb::ChannelInfoRow::decode(row).is_ok_and(|row| row.ban || row.send_ban)
}

impl StateMachine for ShardMachine {
    fn applied(&mut self) -> Result<Option<Bytes>, MachineError> {
        let record = self.db.get(Cf::Sys, sys(SysKind::Applied, self.place.group));
        record.map_err(|error| MachineError::new("read the applied record of a slot group", error))
    }

    fn apply(&mut self, context: &ApplyContext, entries: Vec<Entry>) -> Result<Vec<Bytes>, MachineError> {
        self.run(context, &entries)
    }

    fn rows(&self) -> GroupRows {
        Rows::Metadata.of(&self.db, self.place)
    }

    fn replaced(&mut self) -> Result<(), MachineError> {
        Ok(())
    }
}
