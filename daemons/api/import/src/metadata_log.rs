//! Finds out what has changed on the old server, by reading its metadata logs. The old server keeps one log for each
//! slot (partition), and never trims it. After the first run only new log entries are read, and only the data that they
//! refer to is requested. This takes seconds. The logs also contain data that no list route returns: `send_ban`, and
//! the sequence up to which a conversation was deleted.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use serde::Deserialize;
use serde_json::Value;
use wk_types::ChannelType;
use wk_types::hash::hash_payload;

use super::responses::{Device, ListPage};
use super::run::{ImportError, ImportRun};
use super::source::SourceError;
use crate::limits::{IMPORT_CHANGES_MAX, IMPORT_PAGE_SIZE};

/// Maximum number of requests for the slots, because the old server may leave out some of them.
const SLOT_FETCH_ATTEMPTS: usize = 10;

/// `GET /cluster/allslot`.
#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(default)]
pub(super) struct Slot {
    id: u32,
    leader_id: u64,
    /// Index of the last entry in the slot's log.
    pub(super) log_index: u64,
}

/// `GET /cluster/logs`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct LogPage {
    /// Newest first.
    logs: Option<Vec<LogEntry>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct LogEntry {
    pub(super) index: u64,
    pub(super) cmd: String,
    /// JSON.
    pub(super) data: String,
}

/// Parsed form of `LogEntry::data`.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct EntryData {
    uid: String,
    /// A list, or a map by uid.
    uids: Value,
    #[serde(alias = "channelId")]
    channel_id: String,
    #[serde(alias = "channelType")]
    channel_type: u8,
    token: String,
    device_flag: u64,
    device_level: u8,
    large: bool,
    send_ban: bool,
    allow_stranger: bool,
    client_msg_no: String,
    #[serde(rename = "deletedAtMsgSeq")]
    deleted_seq: u64,
}

/// A channel of the old server: id and type.
pub(super) type SourceChannelKey = (String, u8);

/// Channel settings that the old server's list routes do not return.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ChannelFlags {
    pub(super) large: bool,
    pub(super) send_ban: bool,
    pub(super) allow_stranger: bool,
}

/// Data that the entries have changed.
#[derive(Default)]
pub(super) struct MetadataChanges {
    pub(super) users: BTreeSet<String>,
    pub(super) devices: BTreeMap<(String, u64), Device>,
    /// Channels with changes in their row, members or lists.
    pub(super) channels: BTreeSet<SourceChannelKey>,
    pub(super) flags: BTreeMap<SourceChannelKey, ChannelFlags>,
    /// Channels where users were added to the deny or allow list.
    pub(super) access_list_channels: BTreeSet<SourceChannelKey>,
    /// Sequence up to which a conversation was deleted, by user and channel.
    pub(super) deleted_seqs: BTreeMap<(String, SourceChannelKey), u64>,
    /// Changed stream messages: channel and `client_msg_no`.
    pub(super) streams: BTreeSet<(SourceChannelKey, String)>,
}

impl MetadataChanges {
    /// Adds the changes of an entry. Returns false if the entry is of an unknown kind: changes may then be missed.
    fn add_entry(&mut self, entry: &LogEntry) -> bool {
        let Ok(value) = serde_json::from_str::<Value>(&entry.data) else {
            return entry.data.is_empty() && self.add_command(&entry.cmd, EntryData::default());
        };
        let items = if value.is_array() {
            serde_json::from_value(value)
        } else {
            serde_json::from_value(value).map(|data| vec![data])
        };
        // An entry with a plain list of uids is about system accounts, which every run compares.
        let items: Vec<EntryData> = items.unwrap_or_default();
        items.into_iter().all(|data| self.add_command(&entry.cmd, data))
    }

    fn add_command(&mut self, cmd: &str, data: EntryData) -> bool {
        let channel = (data.channel_id.clone(), data.channel_type);
        let cmd = cmd.trim_start_matches("CMD");
        if matches!(cmd, "AddDenylist" | "AddAllowlist") {
            self.access_list_channels.insert(channel.clone());
        }
        match cmd {
            "AddUser" | "UpdateUser" => drop(self.users.insert(data.uid)),
            "AddDevice" | "UpdateDevice" => {
                let EntryData { uid, token, device_flag, device_level, .. } = data;
                self.users.insert(uid.clone());
                self.devices.insert(
                    (uid.clone(), device_flag),
                    Device { uid, token, device_flag, device_level, ..Device::default() },
                );
            }
            "AddChannelInfo" | "UpdateChannelInfo" => {
                let EntryData { large, send_ban, allow_stranger, .. } = data;
                self.flags.insert(channel.clone(), ChannelFlags { large, send_ban, allow_stranger });
                self.channels.insert(channel);
            }
            "AddSubscribers"
            | "RemoveSubscribers"
            | "RemoveAllSubscriber"
            | "AddDenylist"
            | "RemoveDenylist"
            | "RemoveAllDenylist"
            | "AddAllowlist"
            | "RemoveAllowlist"
            | "RemoveAllAllowlist"
            | "DeleteChannel" => {
                if ChannelType(channel.1) == ChannelType::PERSON {
                    self.users.insert(channel.0)
                } else {
                    self.channels.insert(channel)
                };
            }
            "AppendMessageEvent" => drop(self.streams.insert((channel, data.client_msg_no))),
            "UpdateConversationDeletedAtMsgSeq" => {
                self.deleted_seqs.insert((data.uid, channel), data.deleted_seq);
            }
            "AddOrUpdateUserConversations"
            | "DeleteConversation"
            | "DeleteConversations"
            | "BatchUpdateConversation"
            | "AddOrUpdateConversations"
            | "AddOrUpdateConversationsBatchIfNotExist"
            | "UpdateConversationIfSeqGreater" => {
                self.users.extend(data.uids.as_object().into_iter().flatten().map(|(uid, _)| uid.clone()));
                self.users.extend(Some(data.uid).filter(|uid| !uid.is_empty()));
            }
            // Every run compares system accounts and plugins. The entries in the next arm have no data to import.
            "SystemUIDsAdd" | "SystemUIDsRemove" | "UpdateUserPluginNo" | "RemovePluginUser" | "AddOrUpdatePlugin"
            | "UpdatePluginConfig" => {}
            "ChannelClusterConfigSave"
            | "AddOrUpdateTester"
            | "RemoveTester"
            | "AppendMessagesOfNotifyQueue"
            | "RemoveMessagesOfNotifyQueue" => {}
            _ => return false,
        }
        true
    }

    fn count(&self) -> usize {
        self.users.len()
            + self.devices.len()
            + self.channels.len()
            + self.flags.len()
            + self.deleted_seqs.len()
            + self.streams.len()
    }
}

/// Positions of the old server's logs at a certain time.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize, Deserialize)]
#[serde(default)]
pub(super) struct LogPositions {
    /// Index of the last log entry, by slot.
    pub(super) slots: BTreeMap<u32, u64>,
    /// Hash of the last entry of the longest log. If that entry is different in a later run, the address now belongs to
    /// another server.
    #[serde(rename = "seal")]
    pub(super) checksum: u64,
    /// Time of these positions, by the clock of the old server. Unit: ms since 1970.
    pub(super) at_ms: i64,
}

impl LogPositions {
    /// Index after which to continue in the log of a slot; 0: at its beginning.
    pub(super) fn index_for(&self, slot: &Slot) -> u64 {
        self.slots.get(&slot.id).copied().unwrap_or(0)
    }
}

impl ImportRun {
    /// Reads the current positions of the logs. Slots or positions are empty if the old server does not return them.
    pub(super) async fn fetch_log_positions(&self) -> Result<(Vec<Slot>, LogPositions), ImportError> {
        let at_ms = wk_os::clock::unix_ms() + self.source.clock_skew_ms();
        let slots = self.fetch_slots().await?;
        let last_indexes: BTreeMap<u32, u64> = slots.iter().map(|slot| (slot.id, slot.log_index)).collect();
        let checksum = self.log_checksum(&slots, &last_indexes).await?;
        Ok((
            slots,
            checksum.map_or_else(LogPositions::default, |checksum| LogPositions {
                slots: last_indexes,
                checksum,
                at_ms,
            }),
        ))
    }

    /// Reads all slots in the order of their ids, which count from 0. Empty: the old server does not return them.
    ///
    /// COMPAT: a node of a cluster sometimes leaves out the slots of another node. So the request is repeated until a
    /// response adds no new slot.
    async fn fetch_slots(&self) -> Result<Vec<Slot>, ImportError> {
        let mut slots: BTreeMap<u32, Slot> = BTreeMap::new();
        for _ in 0..SLOT_FETCH_ATTEMPTS {
            let page = match self.source.get::<ListPage<Slot>>(&["cluster", "allslot"], &[]).await {
                Ok(page) => page,
                Err(SourceError::NotFound(_) | SourceError::Refused { .. } | SourceError::UnexpectedFormat(..)) => {
                    break;
                }
                Err(err) => return Err(err.into()),
            };
            let len_before = slots.len();
            for slot in page.data {
                slots.entry(slot.id).or_insert(slot);
            }
            if slots.len() == len_before && (0..).zip(slots.keys()).all(|(index, id)| index == *id) {
                return Ok(slots.into_values().collect());
            }
        }
        Ok(Vec::new())
    }

    /// Hashes the log entry at the highest index in `last_indexes`. `None`: the entry cannot be read.
    async fn log_checksum(
        &self,
        slots: &[Slot],
        last_indexes: &BTreeMap<u32, u64>,
    ) -> Result<Option<u64>, ImportError> {
        let longest = slots.iter().max_by_key(|slot| (last_indexes.get(&slot.id).copied().unwrap_or(0), slot.id));
        let Some((slot, index)) =
            longest.and_then(|slot| Some((slot, *last_indexes.get(&slot.id)?))).filter(|(_, index)| *index > 0)
        else {
            return Ok(None);
        };
        let Some(entries) = self.fetch_entries(slot, index - 1, 1).await? else { return Ok(None) };
        let entry = entries.first().filter(|entry| entry.index == index);
        Ok(entry.map(|entry| hash_payload(format!("{} {} {}", slot.id, entry.cmd, entry.data).as_bytes())))
    }

    /// Reads the entries after an index, in ascending order. `None`: they cannot be read.
    ///
    /// COMPAT: the original does not accept index 0 as a position. So the first entry is read separately, by asking for
    /// the entry before index 2.
    async fn fetch_entries(&self, slot: &Slot, after: u64, limit: usize) -> Result<Option<Vec<LogEntry>>, ImportError> {
        let (direction, anchor, limit) = if after == 0 { ("next", 2, 1) } else { ("pre", after, limit) };
        let [id, leader, anchor, limit] =
            [slot.id.to_string(), slot.leader_id.to_string(), anchor.to_string(), limit.to_string()];
        let query =
            [("log_type", "2"), ("slot", &*id), ("node_id", &*leader), (direction, &*anchor), ("limit", &*limit)];
        match self.source.get::<LogPage>(&["cluster", "logs"], &query).await {
            Ok(LogPage { logs }) => {
                let mut entries = logs.unwrap_or_default();
                let is_empty = entries.is_empty();
                entries.retain(|entry| entry.index > after);
                entries.sort_unstable_by_key(|entry| entry.index);
                // A response that has only entries which were not requested might repeat forever, so the log counts as
                // unreadable.
                Ok(Some(entries).filter(|entries| is_empty || !entries.is_empty()))
            }
            // COMPAT: if the original cannot read one of the entries, its whole response is an error.
            Err(SourceError::NotFound(_) | SourceError::Refused { .. } | SourceError::UnexpectedFormat(..)) => Ok(None),
            Err(err) => Err(err.into()),
        }
    }

    /// Collects the changes since these positions. `None`: there are too many changes, or the logs cannot be used.
    pub(super) async fn changes_since(
        &self,
        slots: &[Slot],
        since: &LogPositions,
    ) -> Result<Option<MetadataChanges>, ImportError> {
        let is_known = |id: &u32| slots.iter().any(|slot| slot.id == *id);
        if since.slots.is_empty()
            || !since.slots.keys().all(is_known)
            || self.log_checksum(slots, &since.slots).await? != Some(since.checksum)
        {
            return Ok(None);
        }
        let mut changes = MetadataChanges::default();
        for slot in slots {
            let mut after = since.index_for(slot);
            while after < slot.log_index {
                let Some(entries) = self.fetch_entries(slot, after, IMPORT_PAGE_SIZE).await? else { return Ok(None) };
                let Some(last) = entries.last().map(|entry| entry.index) else { break };
                if !entries.iter().all(|entry| changes.add_entry(entry)) || changes.count() > IMPORT_CHANGES_MAX {
                    return Ok(None);
                }
                after = last;
            }
        }
        Ok(Some(changes))
    }

    /// Finds the channels that ever had a user on the deny or allow list, and returns their hashes
    /// ([`ImportRun::channel_hash`]). `None`: the logs cannot be read.
    pub(super) async fn channels_with_access_lists(&self, slots: &[Slot]) -> Result<Option<HashSet<u64>>, ImportError> {
        if slots.is_empty() {
            return Ok(None);
        }
        let mut hashes = HashSet::new();
        for slot in slots {
            let mut after = 0;
            while let Some((changes, last)) = self.next_changes(slot, after).await? {
                hashes.extend(
                    changes.access_list_channels.iter().map(|(id, channel_type)| Self::channel_hash(id, *channel_type)),
                );
                after = last;
            }
            if after < slot.log_index {
                return Ok(None);
            }
        }
        Ok(Some(hashes))
    }

    /// Hash of a channel's id and type. It takes less memory than the id.
    pub(super) fn channel_hash(id: &str, channel_type: u8) -> u64 {
        hash_payload(format!("{channel_type}\n{id}").as_bytes())
    }

    /// Reads the next entries in the log of a slot, in ascending order. Empty: there are no more, or they cannot be
    /// read.
    pub(super) async fn next_entries(&self, slot: &Slot, after: u64) -> Result<Vec<LogEntry>, ImportError> {
        Ok(if after < slot.log_index {
            self.fetch_entries(slot, after, IMPORT_PAGE_SIZE).await?.unwrap_or_default()
        } else {
            Vec::new()
        })
    }

    /// Reads the next changes in the log of a slot, and the index of the last entry. `None`: there are no more, or they
    /// cannot be read.
    pub(super) async fn next_changes(
        &self,
        slot: &Slot,
        after: u64,
    ) -> Result<Option<(MetadataChanges, u64)>, ImportError> {
        let entries = self.next_entries(slot, after).await?;
        let Some(last) = entries.last().map(|entry| entry.index) else { return Ok(None) };
        let mut changes = MetadataChanges::default();
        // Unknown entries can be skipped: the callers need only certain known kinds.
        for entry in &entries {
            changes.add_entry(entry);
        }
        Ok(Some((changes, last)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changes(entries: &[(&str, &str)]) -> (MetadataChanges, bool) {
        let mut changes = MetadataChanges::default();
        let all_known = entries.iter().all(|(cmd, data)| {
            changes.add_entry(&LogEntry { index: 1, cmd: (*cmd).to_owned(), data: (*data).to_owned() })
        });
        (changes, all_known)
    }

    #[test]
    fn entries_yield_the_affected_users_and_channels() {
        let (changes, all_known) = changes(&[
            ("CMDAddDevice", r#"{"uid":"ann","token":"t","device_flag":1,"created_at":"2026-01-01T00:00:00Z"}"#),
            ("CMDAddSubscribers", r#"{"channelId":"g","channelType":2,"uids":["ann"]}"#),
            ("CMDAddDenylist", r#"{"channelId":"ben","channelType":1,"uids":["ann"]}"#),
            ("CMDUpdateChannelInfo", r#"{"channel_id":"cat","channel_type":1,"send_ban":true}"#),
            ("CMDAddOrUpdateConversations", r#"[{"uid":"dan"},{"uid":"eve"}]"#),
            ("CMDBatchUpdateConversation", r#"[{"uids":{"fay":7},"channel_id":"g","channel_type":2}]"#),
            (
                "CMDUpdateConversationDeletedAtMsgSeq",
                r#"{"uid":"ann","channelId":"g","channelType":2,"deletedAtMsgSeq":9}"#,
            ),
            ("CMDSystemUIDsAdd", r#"["robot"]"#),
        ]);
        assert!(all_known);
        assert_eq!(changes.users.iter().map(String::as_str).collect::<Vec<_>>(), ["ann", "ben", "dan", "eve", "fay"]);
        assert_eq!(changes.channels.len(), 2);
        assert!(changes.flags[&("cat".to_owned(), 1)].send_ban);
        assert_eq!(changes.devices.len(), 1);
        assert_eq!(changes.deleted_seqs[&("ann".to_owned(), ("g".to_owned(), 2))], 9);
    }

    #[test]
    fn unknown_command_is_reported() {
        assert!(!changes(&[("CMDUnknown[99]", "")]).1);
    }
}
