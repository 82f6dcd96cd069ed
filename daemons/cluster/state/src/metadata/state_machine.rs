//! Deterministic state machine of a slot group.

use bytes::Bytes;
use prost::Message;
use wk_proto::cluster::v1 as pb;
use wk_raft::{ApplyContext, Entry, MachineError, StateMachine};
use wk_store::keys::{SysKind, prefix_end, sys};
use wk_store::{Cf, DataDb, GroupRows, ListKind, StoreError};
use wk_telemetry::{Damaged, OkOrReport as _};

use super::command::{self, SlotCommand};
use super::command_syncs::UnackedCommandSyncs;
use super::conversation::{self, ConversationRow};
use super::keys::{self, ListKeys};
use super::overlay::Overlay;
use super::rows::{MemberRow, append_pending_update};
use super::{dead_letters, member_changes, spool, stream_events};
use crate::apply_metrics::ApplyMetrics;
use crate::error::RequestRefusal;
use crate::group::GroupPlacement;
use crate::messages::command::CommandError;
use crate::messages::rows::{decode_number, encode_number};
use crate::snapshot::GroupKind;

/// State machine of one slot group.
#[derive(Debug)]
pub struct MetadataStateMachine {
    placement: GroupPlacement,
    db: DataDb,
    overlay: Overlay,
    metrics: ApplyMetrics,
}

/// Reason why a command has no effect.
pub(super) enum ApplyError {
    /// The command is invalid or refused.
    Refused(RequestRefusal),
    /// The database has failed.
    Store(StoreError),
}

impl From<RequestRefusal> for ApplyError {
    fn from(refusal: RequestRefusal) -> Self {
        Self::Refused(refusal)
    }
}

impl From<StoreError> for ApplyError {
    fn from(error: StoreError) -> Self {
        Self::Store(error)
    }
}

impl MetadataStateMachine {
    /// Creates a state machine over `db`.
    pub fn new(placement: GroupPlacement, db: DataDb, metrics: ApplyMetrics) -> Self {
        Self { placement, db, overlay: Overlay::default(), metrics }
    }

    fn apply_entries(&mut self, context: &ApplyContext, entries: &[Entry]) -> Result<Vec<Bytes>, MachineError> {
        self.overlay.reset();
        let mut responses = Vec::with_capacity(entries.len());
        for entry in entries {
            let response = match SlotCommand::decode(&entry.command) {
                Ok(command) => self.apply_command(entry.index, command),
                Err(CommandError::Malformed) => {
                    Damaged::Row.report("entry of the raft log", "malformed command");
                    Err(RequestRefusal::rejected("command is broken").into())
                }
                Err(CommandError::UnsupportedVersion(_)) => {
                    return Err(MachineError {
                        what: "command of a newer version: this node must be upgraded",
                        source: None,
                    });
                }
            };
            responses.push(match response {
                Ok(()) => command::encode_success(&[]),
                Err(ApplyError::Refused(refusal)) => command::encode_refusal(&refusal),
                Err(ApplyError::Store(error)) => return Err(MachineError::new("read rows of a slot group", error)),
            });
        }
        let applied_key = sys(SysKind::Applied, self.placement.group);
        let batch = self.overlay.batch();
        batch.put(Cf::Sys, applied_key, &context.applied_record);
        let bytes = batch.bytes();
        self.db
            .write(self.overlay.batch())
            .map_err(|error| MachineError::new("write the batch of a slot group", error))?;
        self.metrics.record(entries.len(), bytes);
        Ok(responses)
    }

    fn apply_command(&mut self, index: u64, command: SlotCommand) -> Result<(), ApplyError> {
        let SlotCommand { now_ms, request } = command;
        command::check_propose(&request)?.iter().try_for_each(|bucket| self.check_shard(bucket.index()))?;
        // Checked before anything is changed, because a request is applied as a whole or not at all.
        request.commands.iter().try_for_each(|command| self.check_stream_revision(command))?;
        for change in request.commands.into_iter().filter_map(|command| command.change) {
            self.apply_change(change, index, now_ms)?;
        }
        Ok(())
    }

    fn check_stream_revision(&self, command: &pb::Command) -> Result<(), ApplyError> {
        if let Some(pb::command::Change::Events(change)) = &command.change {
            stream_events::check_revision(&self.overlay, &self.db, change)??;
        }
        Ok(())
    }

    fn check_shard(&self, bucket: u16) -> Result<(), RequestRefusal> {
        let is_local = bucket % self.placement.shard_count == self.placement.shard;
        if is_local { Ok(()) } else { Err(RequestRefusal::rejected("routing id belongs to another shard")) }
    }

    fn apply_change(&mut self, change: pb::command::Change, index: u64, now_ms: i64) -> Result<(), ApplyError> {
        use pb::command::Change;
        match change {
            Change::Put(put) => {
                let key = put.key.unwrap_or_default();
                self.mark_restrictions_changed(&key, &put.value)?;
                self.overlay.put(keys::row(&key)?, &put.value);
            }
            Change::Delete(key) => {
                self.mark_restrictions_changed(&key, &[])?;
                self.overlay.delete(keys::row(&key)?);
            }
            Change::Add(change) => {
                self.add_members(&ListKeys::new(&change.list.unwrap_or_default())?, &change.members, now_ms)?
            }
            Change::Remove(change) => {
                self.remove_members(&ListKeys::new(&change.list.unwrap_or_default())?, &change.members)?
            }
            Change::Clear(key) => {
                let list_keys = ListKeys::new(&key)?;
                self.overlay.delete_prefix(&self.db, list_keys.members_prefix())?;
                self.overlay.delete(list_keys.count_key());
            }
            Change::Conversation(change) => self.change_conversation(&change, now_ms)?,
            Change::AddPendingUpdate(update) => self.add_pending_update(&update, index)?,
            Change::ClearPendingUpdates(key) => {
                let channel = key.channel.unwrap_or_default();
                let first = keys::pending_update(&channel, 0)?;
                let last = keys::pending_update(&channel, key.index)?;
                for key in self.overlay.keys(&self.db, &first, &prefix_end(&last))? {
                    self.overlay.delete(key);
                }
            }
            Change::RecordCommandSync(sync) => {
                let (key, mut unacked) = self.load_command_syncs(&sync.uid)?;
                unacked.add(sync);
                self.overlay.put(key, &unacked.encode());
            }
            Change::AckCommandSync(ack) => self.ack_offline_commands(&ack, now_ms)?,
            Change::ExpireChannel(expire) => self.expire_members(expire, index)?,
            Change::RecordMemberChange(change) => {
                self.overlay.put(member_changes::key(&change, index)?, &member_changes::encode(&change, now_ms));
            }
            Change::ExpireRow(pb::ExpireRow { key, expected_value }) => {
                if expected_value.is_none() || self.overlay.get(&self.db, &key)?.as_deref() == expected_value.as_deref()
                {
                    self.overlay.delete(key);
                }
            }
            Change::RemoveEvents(stream_ref) => {
                self.overlay.delete_prefix(&self.db, stream_events::StreamKeys::new(Some(&stream_ref))?.prefix())?
            }
            Change::Spool(row) => spool::put(&mut self.overlay, &self.db, &row)?,
            Change::Unspool(key) => spool::remove(&mut self.overlay, &self.db, &key)?,
            Change::DeadLetter(dead_letter) => dead_letters::put(&mut self.overlay, &self.db, dead_letter)?,
            Change::RemoveDeadLetter(key) => dead_letters::remove(&mut self.overlay, &self.db, &key)?,
            Change::Events(change) => {
                if stream_events::check_revision(&self.overlay, &self.db, &change)?? {
                    stream_events::save(&mut self.overlay, change)?;
                }
            }
        }
        Ok(())
    }

    /// Marks the list of bans and mutes as changed, if it contains the row before or after this change. Most rows are
    /// never in it.
    fn mark_restrictions_changed(&mut self, key: &pb::RowKey, new: &[u8]) -> Result<(), ApplyError> {
        if key.table() == pb::Table::ChannelInfo {
            let old = self.overlay.get(&self.db, &keys::row(key)?)?.unwrap_or_default();
            if is_restricted(&key.id, &old) || is_restricted(&key.id, new) {
                self.overlay.batch().mark_list_changed(ListKind::Restricted, keys::bucket(&key.id));
            }
        }
        Ok(())
    }

    fn change_conversation(&mut self, change: &pb::ConversationChange, now_ms: i64) -> Result<(), ApplyError> {
        let key = keys::conversation(&change.uid, change.channel.as_ref().unwrap_or(&pb::ChannelRef::default()))?;
        let old = self.overlay.get(&self.db, &key)?.map(|value| ConversationRow::decode(&value)).transpose()?;
        match conversation::apply_change(old.clone(), change, now_ms) {
            new if new == old => {}
            Some(row) => self.overlay.put(key, &row.encode()),
            None => self.overlay.delete(key),
        }
        Ok(())
    }

    /// Adds pending conversation changes. Changes for the same channel in one log entry share a row, in their order.
    fn add_pending_update(&mut self, update: &pb::AddPendingUpdate, index: u64) -> Result<(), ApplyError> {
        let key = keys::pending_update(update.channel.as_ref().unwrap_or(&pb::ChannelRef::default()), index)?;
        let old = self.overlay.get(&self.db, &key)?;
        self.overlay.put(key, &append_pending_update(old.as_deref(), update));
        Ok(())
    }

    /// Removes all members of a channel if none was added since `since_ms`. Their conversations are then updated as if
    /// they had left.
    fn expire_members(&mut self, expire: pb::ExpireChannel, index: u64) -> Result<(), ApplyError> {
        let list_keys =
            ListKeys::new(&pb::ListKey { list: pb::List::Subscribers.into(), channel: expire.channel.clone() })?;
        let prefix = list_keys.members_prefix();
        let mut uids = Vec::new();
        for key in self.overlay.keys(&self.db, &prefix, &prefix_end(&prefix))? {
            let row = self.overlay.get(&self.db, &key)?.map(|value| MemberRow::decode(&value)).transpose()?;
            if row.is_some_and(|row| row.updated_at_ms >= expire.since_ms) {
                return Ok(());
            }
            uids.extend(key.get(prefix.len()..).and_then(|uid| String::from_utf8(uid.to_vec()).ok()));
        }
        if !uids.is_empty() {
            self.overlay.delete_prefix(&self.db, prefix)?;
            self.overlay.delete(list_keys.count_key());
            self.add_pending_update(
                &pb::AddPendingUpdate {
                    channel: expire.channel,
                    merge_mode: pb::MergeMode::Leave.into(),
                    uids,
                    ..Default::default()
                },
                index,
            )?;
        }
        Ok(())
    }

    fn load_command_syncs(&mut self, uid: &str) -> Result<(Vec<u8>, UnackedCommandSyncs), ApplyError> {
        let key = keys::unacked_command_syncs(uid)?;
        let unacked = self
            .overlay
            .get(&self.db, &key)?
            .map_or(Ok(UnackedCommandSyncs::default()), |value| UnackedCommandSyncs::decode(&value))?;
        Ok((key, unacked))
    }

    /// Moves the user's positions to those in the acknowledged sync. Missing conversations are skipped.
    fn ack_offline_commands(&mut self, ack: &pb::AckCommandSync, now_ms: i64) -> Result<(), ApplyError> {
        let (key, mut unacked) = self.load_command_syncs(&ack.uid)?;
        let before = unacked.clone();
        for position in unacked.acknowledge(ack.seq) {
            let uid = ack.uid.clone();
            let channel = position.channel;
            let command_seq = Some(position.seq);
            let change = pb::ConversationChange {
                uid,
                channel,
                commands: command_seq,
                merge_mode: pb::MergeMode::IfPresent.into(),
                ..Default::default()
            };
            self.change_conversation(&change, now_ms)?;
        }
        match unacked {
            unacked if unacked == before => {}
            unacked if unacked.is_empty() => self.overlay.delete(key),
            unacked => self.overlay.put(key, &unacked.encode()),
        }
        Ok(())
    }

    fn add_members(&mut self, list_keys: &ListKeys, members: &[String], now_ms: i64) -> Result<(), ApplyError> {
        let mut added = 0;
        for uid in members {
            let key = list_keys.member_key(uid)?;
            let old = self.overlay.get(&self.db, &key)?.map(|value| MemberRow::decode(&value)).transpose()?;
            added += u64::from(old.is_none());
            let created_at_ms = old.map_or(now_ms, |row| row.created_at_ms);
            self.overlay.put(key, &MemberRow { created_at_ms, updated_at_ms: now_ms }.encode());
        }
        self.update_count(list_keys, |count| count.saturating_add(added))
    }

    fn remove_members(&mut self, list_keys: &ListKeys, members: &[String]) -> Result<(), ApplyError> {
        let mut removed = 0;
        for uid in members {
            let key = list_keys.member_key(uid)?;
            if self.overlay.get(&self.db, &key)?.is_some() {
                removed += 1;
                self.overlay.delete(key);
            }
        }
        self.update_count(list_keys, |count| count.saturating_sub(removed))
    }

    fn update_count(&mut self, list_keys: &ListKeys, change: impl FnOnce(u64) -> u64) -> Result<(), ApplyError> {
        let key = list_keys.count_key();
        let old = self.overlay.get(&self.db, &key)?.map_or(Ok(0), |value| decode_number(&value))?;
        match change(old) {
            new if new == old => {}
            0 => self.overlay.delete(key),
            new => self.overlay.put(key, &encode_number(new)),
        }
        Ok(())
    }
}

fn is_restricted(id: &str, row: &[u8]) -> bool {
    pb::ChannelInfoRow::decode(row).ok_or_report_row("channel row", id).is_some_and(|row| row.ban || row.send_ban)
}

impl StateMachine for MetadataStateMachine {
    fn applied_record(&mut self) -> Result<Option<Bytes>, MachineError> {
        let record = self.db.get(Cf::Sys, sys(SysKind::Applied, self.placement.group));
        record.map_err(|error| MachineError::new("read the applied record of a slot group", error))
    }

    fn apply(&mut self, context: &ApplyContext, entries: Vec<Entry>) -> Result<Vec<Bytes>, MachineError> {
        self.apply_entries(context, &entries)
    }

    fn rows(&self) -> GroupRows {
        GroupKind::Slot.rows(&self.db, self.placement)
    }

    fn on_snapshot_installed(&mut self) -> Result<(), MachineError> {
        Ok(())
    }
}
