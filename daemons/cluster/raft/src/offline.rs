//! Checks and repairs of a replica while its group is not open.

use bytes::Bytes;
use openraft::EntryPayload;
use wk_store::{Durability, GroupId, LogBackend, LogWrite, MetaTag, StoreError};
use wk_types::NodeId;

use crate::codec;
use crate::error::ReplicaError;
use crate::limits::READ_CHUNK_BYTES;
use crate::log_store::defects::{self, ReplicaDefects, unknown_log_id};
use crate::log_store::next_index;
use crate::state_machine::{ApplyContext, Entry, MachineError, StateMachine};
use crate::types::{LogId, RawEntry, StoredMembership, to_raw_node_id};

/// Reads the whole log of a group, and checks that it continues the state. `applied_record`: that of the state.
pub fn check_replica(
    log: &dyn LogBackend,
    group: GroupId,
    applied_record: Option<Bytes>,
    node: NodeId,
) -> Result<(), ReplicaError> {
    MetaTag::ALL.into_iter().try_for_each(|tag| log.meta(group, tag).map(drop))?;
    let (applied, membership) = decode_applied(applied_record)?;
    let purged = read_purged(log, group)?;
    let defects = read_defects(log, group)?;
    if !defects.needs_reset && next_index(purged.as_ref()) > next_index(applied.as_ref()) {
        let missing_from = next_index(applied.as_ref());
        let log_start = next_index(purged.as_ref());
        return Err(ReplicaError::StateBehindLog { group, missing_from, log_start });
    }
    let mut end = next_index(purged.as_ref());
    loop {
        let entries = log.entries(group, end, u64::MAX, READ_CHUNK_BYTES)?;
        let Some((first, _)) = entries.first() else { break };
        // After an accepted loss, a new log begins where the state ends.
        if end == 0 && *first <= next_index(applied.as_ref()) {
            end = *first;
        }
        for (index, _) in entries {
            if index != end {
                return Err(ReplicaError::LogGap { group, index: end });
            }
            end += 1;
        }
    }
    // With other voters, the state may come from a snapshot that is newer than the log.
    let is_sole_voter = membership.membership().voter_ids().eq([to_raw_node_id(node)]);
    match applied.filter(|applied| applied.index >= end && is_sole_voter && defects.required_log_id.is_none()) {
        Some(applied) => Err(ReplicaError::LogBehindState { group, applied: applied.index }),
        None => Ok(()),
    }
}

/// Records that the state of these groups is about to be discarded. Their logs are removed when they are opened, and
/// the votes stay. Until a group has its last entry again, this node is no candidate in it, and votes only for nodes
/// that have this entry.
pub fn record_state_loss(log: &dyn LogBackend, groups: &[GroupId]) -> Result<(), StoreError> {
    let mut writes = Vec::new();
    for group in groups.iter().copied() {
        let defects = read_defects(log, group)?;
        let last = read_last(log, group).unwrap_or(Some(unknown_log_id()));
        let required_log_id = defects.required_log_id.max(last);
        writes.push(defects_write(group, &ReplicaDefects { required_log_id, needs_reset: true, ..defects }));
    }
    log.write(&writes.iter().collect::<Vec<_>>(), Durability::Synced)
}

/// Removes the entries of these groups from a salvaged log, which may have gaps. The votes stay. This node votes for
/// nobody until a leader has reported which entries are committed.
pub fn record_log_loss(log: &dyn LogBackend, groups: &[GroupId]) -> Result<(), StoreError> {
    let mut writes = Vec::new();
    for group in groups.iter().copied() {
        let defects = ReplicaDefects { required_log_id: Some(unknown_log_id()), ..read_defects(log, group)? };
        let mut write = defects_write(group, &defects);
        write.remove = Some(0..u64::MAX);
        write.meta.extend([MetaTag::Purged, MetaTag::Committed].map(|tag| (tag, Bytes::new())));
        writes.push(write);
    }
    log.write(&writes.iter().collect::<Vec<_>>(), Durability::Synced)
}

/// What [`replay_log`] does at missing entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnGap {
    /// Continue after them, as in a salvaged log.
    Skip,
    /// Apply nothing more. The log of an open group may have been purged since the state was copied.
    Stop,
}

/// Applies the entries of a log that the state lacks, committed or not. Returns how many of them are missing in the
/// log, as far as that can be seen.
pub fn replay_log(
    log: &dyn LogBackend,
    group: GroupId,
    machine: &mut dyn StateMachine,
    on_gap: OnGap,
) -> Result<u64, MachineError> {
    let read_error = |error| MachineError::new("read the log", error);
    let (mut applied, mut membership) = decode_applied(machine.applied_record()?).map_err(read_error)?;
    let mut missing = 0;
    loop {
        let stored =
            log.entries(group, next_index(applied.as_ref()), u64::MAX, READ_CHUNK_BYTES).map_err(read_error)?;
        if stored.first().is_none_or(|(index, _)| on_gap == OnGap::Stop && *index != next_index(applied.as_ref())) {
            let purged = read_purged(log, group).map_err(read_error)?;
            return Ok(missing + next_index(purged.as_ref()).saturating_sub(next_index(applied.as_ref())));
        }
        let mut commands = Vec::new();
        for (index, value) in stored {
            let RawEntry { log_id, payload } = decode_entry(index, value).map_err(read_error)?;
            missing += index - next_index(applied.as_ref());
            applied = Some(log_id);
            match payload {
                EntryPayload::Blank => {}
                EntryPayload::Normal(command) => {
                    commands.push(Entry { index, term: log_id.leader_id.term, command: command.0 });
                }
                EntryPayload::Membership(members) => membership = StoredMembership::new(applied, members),
            }
        }
        let applied_record = codec::applied_encode(applied.as_ref(), &membership);
        let index = applied.map_or(0, |id| id.index);
        machine.apply(&ApplyContext { applied_record, index, is_replay: true }, commands)?;
    }
}

fn decode_applied(record: Option<Bytes>) -> Result<(Option<LogId>, StoredMembership), StoreError> {
    let decoded = record.map_or(Some(Default::default()), codec::applied_decode);
    decoded.ok_or(StoreError::Malformed { what: "applied record" })
}

fn decode_entry(index: u64, value: Bytes) -> Result<RawEntry, StoreError> {
    codec::entry_decode(index, value).ok_or(StoreError::Malformed { what: "entry of the raft log" })
}

fn read_purged(log: &dyn LogBackend, group: GroupId) -> Result<Option<LogId>, StoreError> {
    let Some(value) = log.meta(group, MetaTag::Purged)? else { return Ok(None) };
    codec::log_id_decode(value).map(Some).ok_or(StoreError::Malformed { what: "purged id" })
}

fn read_defects(log: &dyn LogBackend, group: GroupId) -> Result<ReplicaDefects, StoreError> {
    let defects = log.meta(group, MetaTag::Defects)?.map_or(Some(ReplicaDefects::default()), defects::decode);
    defects.ok_or(StoreError::Malformed { what: "defects of a replica" })
}

/// Id of the last entry, even if it was purged.
fn read_last(log: &dyn LogBackend, group: GroupId) -> Result<Option<LogId>, StoreError> {
    let purged = read_purged(log, group)?;
    let Some(bounds) = log.bounds(group, next_index(purged.as_ref()))? else { return Ok(purged) };
    let newest = log.entries(group, bounds.last, u64::MAX, usize::MAX)?.pop();
    newest.map(|(index, value)| Ok(decode_entry(index, value)?.log_id)).transpose()
}

fn defects_write(group: GroupId, defects: &ReplicaDefects) -> LogWrite {
    LogWrite { meta: vec![(MetaTag::Defects, defects::encode(defects))], ..LogWrite::new(group, Durability::Synced) }
}
