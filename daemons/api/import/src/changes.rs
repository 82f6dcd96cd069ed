//! Finds out what has changed on the old server, by reading its metadata logs. The old server keeps one log for each slot (partition), and never
//! trims it. After the first run only new log entries are read, and only the data that they refer to is requested. This takes seconds. The logs also
//! contain data that no list route returns: `send_ban`, and the sequence up to which a conversation was deleted.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use serde::Deserialize;
use serde_json::Value;
use wk_types::ChannelType;
use wk_types::hash::hash_payload;

use super::answers::{Device, ListPage};
use super::run::{Ending, Run};
use super::source::SourceError;
use crate::limits::{IMPORT_CHANGES_MAX, IMPORT_PAGE};

/// Maximum number of requests for the slots, because the old server may leave out some of them.
const SLOTS_ATTEMPTS: usize = 10;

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
struct Logs {
    /// Newest first.
    logs: Option<Vec<Entry>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Entry {
    pub(super) index: u64,
    pub(super) cmd: String,
    /// JSON.
    pub(super) data: String,
}

/// Parsed form of `Entry::data`.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct Content {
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
    deleted: u64,
}

/// A channel of the old server: id and type.
pub(super) type Name = (String, u8);

/// Channel settings that the old server's list routes do not return.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Flags {
    pub(super) large: bool,
    pub(super) send_ban: bool,
    pub(super) allow_stranger: bool,
}

/// Data that the entries have changed.
#[derive(Default)]
pub(super) struct Changes {
    pub(super) users: BTreeSet<String>,
    pub(super) devices: BTreeMap<(String, u64), Device>,
    /// Channels with changes in their row, members or lists.
    pub(super) channels: BTreeSet<Name>,
    pub(super) flags: BTreeMap<Name, Flags>,
    /// Channels where users were added to the deny or allow list.
    pub(super) listed: BTreeSet<Name>,
    /// Sequence up to which a conversation was deleted, by user and channel.
    pub(super) deleted: BTreeMap<(String, Name), u64>,
    /// Changed stream messages: channel and client number.
    pub(super) streams: BTreeSet<(Name, String)>,
}

impl Changes {
    /// Adds the changes of an entry. Returns false if the entry is of an unknown kind: changes may then be missed.
    fn add(&mut self, entry: &Entry) -> bool {
        let Ok(value) = serde_json::from_str::<Value>(&entry.data) else {
            return entry.data.is_empty() && self.add_one(&entry.cmd, Content::default());
        };
        let contents =
            if value.is_array() { serde_json::from_value(value) } else { serde_json::from_value(value).map(|content| vec![content]) };
        // An entry with a plain list of uids is about system accounts, which every run compares.
        let contents: Vec<Content> = contents.unwrap_or_default();
        contents.into_iter().all(|content| self.add_one(&entry.cmd, content))
    }

    fn add_one(&mut self, cmd: &str, content: Content) -> bool {
        let name = (content.channel_id.clone(), content.channel_type);
        let cmd = cmd.trim_start_matches("CMD");
        if matches!(cmd, "AddDenylist" | "AddAllowlist") {
            self.listed.insert(name.clone());
        }
        match cmd {
            "AddUser" | "UpdateUser" => drop(self.users.insert(content.uid)),
            "AddDevice" | "UpdateDevice" => {
                let Content { uid, token, device_flag, device_level, .. } = content;
                self.users.insert(uid.clone());
                self.devices.insert((uid.clone(), device_flag), Device { uid, token, device_flag, device_level, ..Device::default() });
            }
            "AddChannelInfo" | "UpdateChannelInfo" => {
                let Content { large, send_ban, allow_stranger, .. } = content;
                self.flags.insert(name.clone(), Flags { large, send_ban, allow_stranger });
                self.channels.insert(name);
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
                if ChannelType(name.1) == ChannelType::PERSON {
                    self.users.insert(name.0)
                } else {
                    self.channels.insert(name)
                };
            }
            "AppendMessageEvent" => drop(self.streams.insert((name, content.client_msg_no))),
            "UpdateConversationDeletedAtMsgSeq" => drop(self.deleted.insert((content.uid, name), content.deleted)),
            "AddOrUpdateUserConversations"
            | "DeleteConversation"
            | "DeleteConversations"
            | "BatchUpdateConversation"
            | "AddOrUpdateConversations"
            | "AddOrUpdateConversationsBatchIfNotExist"
            | "UpdateConversationIfSeqGreater" => {
                self.users.extend(content.uids.as_object().into_iter().flatten().map(|(uid, _)| uid.clone()));
                self.users.extend(Some(content.uid).filter(|uid| !uid.is_empty()));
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
        self.users.len() + self.devices.len() + self.channels.len() + self.flags.len() + self.deleted.len() + self.streams.len()
    }
}

/// Positions of the old server's logs at a certain time.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Marks {
    /// Index of the last log entry, by slot.
    pub(super) slots: BTreeMap<u32, u64>,
    /// Hash of the last entry of the longest log. If that entry is different in a later run, the address now belongs to another server.
    pub(super) seal: u64,
    /// Time of these positions, by the clock of the old server. Unit: ms since 1970.
    pub(super) at_ms: i64,
}

impl Marks {
    /// Index after which to continue in the log of a slot; 0: at its beginning.
    pub(super) fn after(&self, slot: &Slot) -> u64 {
        self.slots.get(&slot.id).copied().unwrap_or(0)
    }
}

impl Run {
    /// Reads the current positions of the logs. Slots or marks are empty if the old server does not return them.
    pub(super) async fn marks(&self) -> Result<(Vec<Slot>, Marks), Ending> {
        let at_ms = wk_rpc::clock::unix_ms() + self.source.ahead_ms();
        let slots = self.slots().await?;
        let ends: BTreeMap<u32, u64> = slots.iter().map(|slot| (slot.id, slot.log_index)).collect();
        let seal = self.seal(&slots, &ends).await?;
        Ok((slots, seal.map_or_else(Marks::default, |seal| Marks { slots: ends, seal, at_ms })))
    }

    /// Reads all slots in the order of their ids, which count from 0. Empty: the old server does not return them.
    ///
    /// COMPAT: a node of a cluster sometimes leaves out the slots of another node. So the request is repeated until an answer adds no new slot.
    async fn slots(&self) -> Result<Vec<Slot>, Ending> {
        let mut slots: BTreeMap<u32, Slot> = BTreeMap::new();
        for _ in 0..SLOTS_ATTEMPTS {
            let page = match self.source.get::<ListPage<Slot>>(&["cluster", "allslot"], &[]).await {
                Ok(page) => page,
                Err(SourceError::Missing(_) | SourceError::Refused { .. } | SourceError::Strange(..)) => break,
                Err(err) => return Err(err.into()),
            };
            let before = slots.len();
            for slot in page.data {
                slots.entry(slot.id).or_insert(slot);
            }
            if slots.len() == before && (0..).zip(slots.keys()).all(|(place, id)| place == *id) {
                return Ok(slots.into_values().collect());
            }
        }
        Ok(Vec::new())
    }

    /// Hashes the log entry at the highest index in `marks`. `None`: the entry cannot be read.
    async fn seal(&self, slots: &[Slot], marks: &BTreeMap<u32, u64>) -> Result<Option<u64>, Ending> {
        let largest = slots.iter().max_by_key(|slot| (marks.get(&slot.id).copied().unwrap_or(0), slot.id));
        let Some((slot, index)) = largest.and_then(|slot| Some((slot, *marks.get(&slot.id)?))).filter(|(_, index)| *index > 0) else {
            return Ok(None);
        };
        let Some(entries) = self.entries(slot, index - 1, 1).await? else { return Ok(None) };
        let entry = entries.first().filter(|entry| entry.index == index);
        Ok(entry.map(|entry| hash_payload(format!("{} {} {}", slot.id, entry.cmd, entry.data).as_bytes())))
    }

    /// Reads the entries after an index, in ascending order. `None`: they cannot be read.
    ///
    /// COMPAT: the original does not accept index 0 as a position. So the first entry is read separately, by asking for the entry before index 2.
    async fn entries(&self, slot: &Slot, after: u64, limit: usize) -> Result<Option<Vec<Entry>>, Ending> {
        let (side, place, limit) = if after == 0 { ("next", 2, 1) } else { ("pre", after, limit) };
        let [id, leader, place, limit] = [slot.id.to_string(), slot.leader_id.to_string(), place.to_string(), limit.to_string()];
        let query = [("log_type", "2"), ("slot", &*id), ("node_id", &*leader), (side, &*place), ("limit", &*limit)];
        match self.source.get::<Logs>(&["cluster", "logs"], &query).await {
            Ok(Logs { logs }) => {
                let mut entries = logs.unwrap_or_default();
                let is_empty = entries.is_empty();
                entries.retain(|entry| entry.index > after);
                entries.sort_unstable_by_key(|entry| entry.index);
                // An answer that has only entries which were not requested might repeat forever, so the log counts as unreadable.
                Ok(Some(entries).filter(|entries| is_empty || !entries.is_empty()))
            }
            // COMPAT: if the original cannot read one of the entries, its whole answer is an error.
            Err(SourceError::Missing(_) | SourceError::Refused { .. } | SourceError::Strange(..)) => Ok(None),
            Err(err) => Err(err.into()),
        }
    }

    /// Collects the changes since these marks. `None`: there are too many changes, or the logs cannot be used.
    pub(super) async fn changes(&self, slots: &[Slot], since: &Marks) -> Result<Option<Changes>, Ending> {
        let is_known = |id: &u32| slots.iter().any(|slot| slot.id == *id);
        if since.slots.is_empty() || !since.slots.keys().all(is_known) || self.seal(slots, &since.slots).await? != Some(since.seal) {
            return Ok(None);
        }
        let mut changes = Changes::default();
        for slot in slots {
            let mut after = since.after(slot);
            while after < slot.log_index {
                let Some(entries) = self.entries(slot, after, IMPORT_PAGE).await? else { return Ok(None) };
                let Some(last) = entries.last().map(|entry| entry.index) else { break };
                if !entries.iter().all(|entry| changes.add(entry)) || changes.count() > IMPORT_CHANGES_MAX {
                    return Ok(None);
                }
                after = last;
            }
        }
        Ok(Some(changes))
    }

    /// Finds the channels that ever had a user on the deny or allow list, and returns their hashes ([`Run::name_of`]). `None`: the logs cannot be
    /// read.
    pub(super) async fn ever_listed(&self, slots: &[Slot]) -> Result<Option<HashSet<u64>>, Ending> {
        let mut listed = HashSet::new();
        for slot in slots {
            let mut after = 0;
            while let Some((changes, last)) = self.next_changes(slot, after).await? {
                listed.extend(changes.listed.iter().map(|(id, kind)| Self::name_of(id, *kind)));
                after = last;
            }
            if after < slot.log_index {
                return Ok(None);
            }
        }
        Ok(Some(listed).filter(|_| !slots.is_empty()))
    }

    /// Hash of a channel's id and type. It takes less memory than the id.
    pub(super) fn name_of(id: &str, kind: u8) -> u64 {
        hash_payload(format!("{kind}\n{id}").as_bytes())
    }

    /// Reads the next entries in the log of a slot, in ascending order. Empty: there are no more, or they cannot be read.
    pub(super) async fn entries_behind(&self, slot: &Slot, after: u64) -> Result<Vec<Entry>, Ending> {
        Ok(if after < slot.log_index { self.entries(slot, after, IMPORT_PAGE).await?.unwrap_or_default() } else { Vec::new() })
    }

    /// Reads the next changes in the log of a slot, and the index of the last entry. `None`: there are no more, or they cannot be read.
    pub(super) async fn next_changes(&self, slot: &Slot, after: u64) -> Result<Option<(Changes, u64)>, Ending> {
        let entries = self.entries_behind(slot, after).await?;
        let Some(last) = entries.last().map(|entry| entry.index) else { return Ok(None) };
        let mut changes = Changes::default();
        // Unknown entries can be skipped: the callers need only certain known kinds.
        for entry in &entries {
            changes.add(entry);
        }
        Ok(Some((changes, last)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changes(entries: &[(&str, &str)]) -> (Changes, bool) {
        let mut changes = Changes::default();
        let known = entries.iter().all(|(cmd, data)| changes.add(&Entry { index: 1, cmd: (*cmd).to_owned(), data: (*data).to_owned() }));
        (changes, known)
    }

    #[test]
    fn entries_name_who_has_to_be_asked() {
        let (changes, known) = changes(&[
            ("CMDAddDevice", r#"{"uid":"ann","token":"t","device_flag":1,"created_at":"2026-01-01T00:00:00Z"}"#),
            ("CMDAddSubscribers", r#"{"channelId":"g","channelType":2,"uids":["ann"]}"#),
            ("CMDAddDenylist", r#"{"channelId":"ben","channelType":1,"uids":["ann"]}"#),
            ("CMDUpdateChannelInfo", r#"{"channel_id":"cat","channel_type":1,"send_ban":true}"#),
            ("CMDAddOrUpdateConversations", r#"[{"uid":"dan"},{"uid":"eve"}]"#),
            ("CMDBatchUpdateConversation", r#"[{"uids":{"fay":7},"channel_id":"g","channel_type":2}]"#),
            ("CMDUpdateConversationDeletedAtMsgSeq", r#"{"uid":"ann","channelId":"g","channelType":2,"deletedAtMsgSeq":9}"#),
            ("CMDSystemUIDsAdd", r#"["robot"]"#),
        ]);
        assert!(known);
        assert_eq!(changes.users.iter().map(String::as_str).collect::<Vec<_>>(), ["ann", "ben", "dan", "eve", "fay"]);
        assert_eq!(changes.channels.len(), 2);
        assert!(changes.flags[&("cat".to_owned(), 1)].send_ban && changes.devices.len() == 1);
        assert_eq!(changes.deleted[&("ann".to_owned(), ("g".to_owned(), 2))], 9);
    }

    #[test]
    fn what_a_later_release_writes_is_not_guessed() {
        assert!(!changes(&[("CMDUnknown[99]", "")]).1);
    }
}
