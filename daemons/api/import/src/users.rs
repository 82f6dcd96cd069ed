//! Imports users: tokens, conversations, deny and allow lists.
//!
//! A user who never got a token has no row on the old server, so users are also found in member lists and one-to-one
//! chats ([`super::channels`]).

use std::collections::HashSet;

use futures_util::future::try_join;
use prost::Message as _;
use serde_json::json;
use tokio::time::Instant;
use wk_os::clock::unix_ms;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;
use wk_proto::cluster::v1::{Kinds, List, Membership, MergeMode};
use wk_proto::{Binding, search_plugin};
use wk_telemetry::OkOrReport as _;
use wk_types::channel::{person_channel_id, split_person_id, strip_cmd_suffix};
use wk_types::limits::ID_BYTES_MAX;
use wk_types::{ChannelType, SYSTEM_UID};

use super::fingerprints::Fingerprint;
use super::memberships;
use super::progress::Category;
use super::responses::{Conversation, Device, ListPage, Node, Plugin, PluginBinding, SyncedConversation, User};
use super::run::{ImportError, ImportRun, try_for_each};
use super::source::{ListPosition, SourceError};
use super::target::conversation_command;
use crate::limits::{IMPORT_PAGE_SIZE, IMPORT_RESPONSE_BYTES_MAX};

const ID_TOO_LONG: &str = "ids that are longer than this server accepts (512 bytes)";
/// Number of users that are read to estimate the duration for all.
const TIMING_SAMPLE_SIZE: usize = 100;

const ID_NOT_PATH_SAFE: &str = "lists whose id has a slash, or %, ? or #: the old server cannot be asked for them";
const LIST_REFUSED: &str = "lists that the old server does not return; the next run asks for them again";

impl ImportRun {
    /// Imports all users in the old server's user table, and their data.
    pub(super) async fn import_users(&self, mut position: ListPosition) -> Result<(), ImportError> {
        while let Some(mut users) = self.source.next_page::<User>(&["cluster", "users"], &mut position).await? {
            self.progress.add_found(Category::Users, users.len());
            if self.is_dry_run {
                self.measure_user_time(&users).await?;
            } else {
                users.retain(|user| self.check_id(&user.uid));
                self.create_user_rows(&users).await?;
                let uids: Vec<String> = users.into_iter().map(|user| user.uid).collect();
                self.import_user_data(&uids).await?;
            }
            self.save_position(&position).await?;
        }
        Ok(())
    }

    /// Reads some users, to estimate the duration for all.
    async fn measure_user_time(&self, users: &[User]) -> Result<(), ImportError> {
        if self.time_per_user.lock().is_zero() {
            let sample = users.iter().take(TIMING_SAMPLE_SIZE);
            let started = Instant::now();
            try_for_each(sample.collect(), self.concurrency, |user| async move {
                self.fetch_conversations(&user.uid).await.map(drop)
            })
            .await?;
            *self.time_per_user.lock() =
                started.elapsed() / u32::try_from(users.len().clamp(1, TIMING_SAMPLE_SIZE)).unwrap_or(1);
        }
        Ok(())
    }

    /// Whether this server accepts an id. An id that is too long is reported.
    pub(super) fn check_id(&self, id: &str) -> bool {
        if !is_valid_id(id) {
            self.progress.record_skipped(ID_TOO_LONG, &id.chars().take(40).collect::<String>());
        }
        is_valid_id(id)
    }

    /// Creates rows for users who have none here. Returns these users.
    pub(super) async fn create_user_rows(&self, users: &[User]) -> Result<Vec<String>, ImportError> {
        let stored = self.target.read_rows(users.iter().map(|user| user_row_key(&user.uid)).collect()).await?;
        let missing: Vec<&User> =
            users.iter().zip(stored).filter(|(_, row)| row.is_none()).map(|(user, _)| user).collect();
        let mut commands = Vec::with_capacity(missing.len());
        for user in &missing {
            let row = pb::UserRow { created_at_ms: user.created_at / 1_000_000 };
            commands.push(put_command(&user.uid, user_row_key(&user.uid), row.encode_to_vec()));
        }
        self.target.write(&commands).await?;
        self.progress.add_imported(Category::Users, missing.len(), 0);
        Ok(missing.into_iter().map(|user| user.uid.clone()).collect())
    }

    /// Imports the data of these users, at most once per run.
    pub(super) async fn import_user_data(&self, uids: &[String]) -> Result<(), ImportError> {
        let is_pending = |uid: &&String| **uid != SYSTEM_UID && self.check_id(uid) && self.mark_visited("person", uid);
        let uids: Vec<&String> = uids.iter().filter(is_pending).collect();
        let rows = self.target.read_rows(uids.iter().map(|uid| user_row_key(uid)).collect()).await?;
        self.progress.add_found(Category::WithoutToken, rows.iter().filter(|row| row.is_none()).count());
        try_for_each(uids, self.concurrency, |uid| self.import_one_user(uid)).await
    }

    /// Warns about the members who cannot log in, because the old server has admitted them without a token.
    pub(super) fn warn_about_missing_tokens(&self) {
        let count = self.progress.found_count(Category::WithoutToken);
        if count > 0 {
            self.progress.add_warning(format!(
                "members without a token: {count}. They cannot log in until your backend gives them one, unless \
                 tokenAuthOn is false"
            ));
        }
    }

    async fn import_one_user(&self, uid: &str) -> Result<(), ImportError> {
        let channel = pb::ChannelRef { id: uid.to_owned(), r#type: ChannelType::PERSON.0.into() };
        let (conversations, (denied, allowed)) =
            try_join(self.fetch_conversations(uid), self.fetch_access_lists(&channel)).await?;
        self.progress.add_found(
            Category::Conversations,
            conversations.iter().filter(|row| read_position_command(uid, row).is_some()).count(),
        );
        self.write_conversations(uid, &conversations).await?;
        self.write_list(Category::DeniedUsers, List::Deny, &channel, denied).await?;
        self.write_list(Category::AllowedUsers, List::Allow, &channel, allowed).await?;
        self.progress.add_done(1);
        Ok(())
    }

    /// Reads the conversations of a user. COMPAT: the original returns all of them, whatever the limit.
    pub(super) async fn fetch_conversations(&self, uid: &str) -> Result<Vec<Conversation>, ImportError> {
        let mut all = Vec::new();
        let mut unique_keys = HashSet::new();
        let limit = IMPORT_PAGE_SIZE.to_string();
        for page_number in 1_u32.. {
            let page_number = page_number.to_string();
            let query = [("uid", uid), ("limit", &*limit), ("current_page", &*page_number)];
            let page: ListPage<Conversation> = self.source.get(&["cluster", "conversations"], &query).await?;
            let count = page.data.len();
            let len_before = all.len();
            let rows = page.data.into_iter().filter(|row| row.uid == uid);
            all.extend(rows.filter(|row| unique_keys.insert((row.r#type, row.channel_type, row.channel_id.clone()))));
            if count != IMPORT_PAGE_SIZE || all.len() == len_before {
                break;
            }
        }
        if uid.trim() != uid {
            // COMPAT: this route trims the spaces around a uid, so it has searched for another user. Ask the route for
            // clients instead, which also returns read positions.
            let synced = self.sync_conversations(uid).await?;
            all.extend(synced.into_iter().flatten().map(|row| to_conversation(uid, row)));
        }
        Ok(all)
    }

    /// Reads conversations as the old server returns them to clients. `None`: it cannot return them. COMPAT: this is
    /// always the case for a cluster with a `managerToken`, because its nodes do not send the token to each other.
    pub(super) async fn sync_conversations(&self, uid: &str) -> Result<Option<Vec<SyncedConversation>>, ImportError> {
        if self.source.has_token() && self.checkpoint.lock().nodes.len() > 1 {
            return Ok(None);
        }
        let body = json!({ "uid": uid, "msg_count": 1 });
        match self
            .source
            .post::<Option<Vec<SyncedConversation>>>(&["conversation", "sync"], &body, IMPORT_RESPONSE_BYTES_MAX)
            .await
        {
            Ok(synced) => Ok(Some(synced.unwrap_or_default())),
            Err(SourceError::NotFound(_) | SourceError::Refused { .. }) => Ok(None),
            Err(err) => Err(err.into()),
        }
    }

    pub(super) async fn write_conversations(&self, uid: &str, remote: &[Conversation]) -> Result<(), ImportError> {
        let mut lines: Vec<String> = remote
            .iter()
            .map(|row| format!("{} {} {} {}", row.r#type, row.channel_type, row.readed_to_msg_seq, row.channel_id))
            .collect();
        lines.sort_unstable();
        let fingerprint = Fingerprint::new("conversations", uid, 0, &lines.join("\n"));
        if self.fingerprints.is_unchanged(fingerprint)
            || (remote.is_empty() && !self.fingerprints.contains_key(fingerprint))
        {
            return Ok(());
        }
        let mut commands: Vec<pb::Command> = remote.iter().filter_map(|row| read_position_command(uid, row)).collect();
        let imported = commands.len();
        if self.fingerprints.contains_key(fingerprint) {
            let local = self.target.read_conversations(uid).await?;
            keep_tombstones(&mut commands, &local);
            commands.extend(self.removed_conversations(uid, remote, local));
        }
        self.target.write(&commands).await?;
        self.progress.add_imported(Category::Conversations, imported, 0);
        self.fingerprints.insert(fingerprint);
        Ok(())
    }

    /// Finds conversations that the old server has removed, because the user has left the group. It never removes a
    /// one-to-one conversation.
    fn removed_conversations(
        &self,
        uid: &str,
        remote: &[Conversation],
        local: Vec<pb::Conversation>,
    ) -> Vec<pb::Command> {
        let retained: HashSet<(u32, &str)> = remote
            .iter()
            .filter(|row| row.r#type == 0)
            .map(|row| (row.channel_type.into(), &*row.channel_id))
            .collect();
        let is_removed = |row: &pb::Conversation| {
            let Some(channel) = &row.channel else { return false };
            let was_imported =
                self.fingerprints.contains_key(Fingerprint::new("channel", &channel.id, channel.r#type.into(), ""));
            let is_chat = row.kinds & Kinds::Chat as i32 != 0 && channel.r#type != u32::from(ChannelType::PERSON.0);
            is_chat && was_imported && !retained.contains(&(channel.r#type, &*channel.id))
        };
        local.into_iter().filter(is_removed).map(|row| leave_command(uid, row)).collect()
    }

    /// Reads the deny list and the allow list of a channel or user.
    pub(super) async fn fetch_access_lists(
        &self,
        channel: &pb::ChannelRef,
    ) -> Result<(Option<Vec<String>>, Option<Vec<String>>), ImportError> {
        let hash = Self::channel_hash(&channel.id, u8::try_from(channel.r#type).unwrap_or(0));
        if self.access_list_channels.lock().as_ref().is_some_and(|hashes| !hashes.contains(&hash)) {
            return Ok((Some(Vec::new()), Some(Vec::new())));
        }
        try_join(self.fetch_list(channel, "denylist"), self.fetch_list(channel, "allowlist")).await
    }

    /// Reads a list of a channel. `None`: the old server cannot return it.
    pub(super) async fn fetch_list(
        &self,
        channel: &pb::ChannelRef,
        list: &'static str,
    ) -> Result<Option<Vec<String>>, ImportError> {
        if !self.is_path_safe(&channel.id) {
            let replayed =
                self.list_from_metadata_log(&channel.id, u8::try_from(channel.r#type).unwrap_or(0), list).await?;
            if replayed.is_none() {
                self.progress.record_skipped(ID_NOT_PATH_SAFE, &channel.id);
            }
            return Ok(replayed);
        }
        let channel_type = channel.r#type.to_string();
        let path = ["cluster", "channels", &*channel.id, &*channel_type, list];
        match self.source.get::<Option<Vec<String>>>(&path, &[]).await {
            Ok(uids) => Ok(Some(uids.unwrap_or_default())),
            Err(err @ (SourceError::Refused { .. } | SourceError::NotFound(_))) => {
                self.progress.record_skipped(LIST_REFUSED, &format!("{} ({err})", channel.id));
                self.checkpoint.lock().had_refusal = true;
                Ok(None)
            }
            Err(err) => Err(err.into()),
        }
    }

    /// Replaces a list on this server with `remote`, the old server's list, if that has changed since the last run.
    /// Does nothing if `remote` is `None`.
    pub(super) async fn write_list(
        &self,
        category: Category,
        list: List,
        channel: &pb::ChannelRef,
        remote: Option<Vec<String>>,
    ) -> Result<(), ImportError> {
        let Some(remote) = remote else { return Ok(()) };
        let mut remote: Vec<String> = remote.into_iter().filter(|uid| self.check_id(uid)).collect();
        remote.sort_unstable();
        remote.dedup();
        self.progress.add_found(category, remote.len());
        let fingerprint = Fingerprint::new(list.as_str_name(), &channel.id, channel.r#type.into(), &remote.join("\n"));
        if self.fingerprints.is_unchanged(fingerprint)
            || (remote.is_empty() && !self.fingerprints.contains_key(fingerprint))
        {
            return Ok(());
        }
        let key = pb::ListKey { list: list.into(), channel: Some(channel.clone()) };
        let mut local = self.target.read_members(&key).await?;
        let to_add: Vec<String> = remote.into_iter().filter(|uid| !local.remove(uid)).collect();
        let to_remove: Vec<String> = local.into_iter().collect();
        if list == List::Subscribers {
            memberships::record_left(&self.target, channel, &to_remove).await?;
            if self.fingerprints.contains_key(fingerprint) {
                memberships::record_returned(&self.target, channel, &to_add).await?;
            }
        }
        self.target.change_members(&key, true, &to_add).await?;
        self.target.change_members(&key, false, &to_remove).await?;
        self.progress.add_imported(category, to_add.len(), to_remove.len());
        self.fingerprints.insert(fingerprint);
        Ok(())
    }

    /// Imports tokens.
    pub(super) async fn import_devices(&self, mut position: ListPosition) -> Result<(), ImportError> {
        while let Some(devices) = self.source.next_page::<Device>(&["cluster", "devices"], &mut position).await? {
            self.progress.add_found(Category::Tokens, devices.len());
            if !self.is_dry_run {
                self.write_devices(&devices).await?;
            }
            self.save_position(&position).await?;
        }
        Ok(())
    }

    pub(super) async fn write_devices(&self, devices: &[Device]) -> Result<(), ImportError> {
        let mut changed = Vec::new();
        for device in devices {
            let fingerprint = Fingerprint::new(
                "device",
                &device.uid,
                device.device_flag,
                &format!("{} {}", device.device_level, device.token),
            );
            match device_key(device) {
                Some(key) if self.check_id(&device.uid) && !self.fingerprints.is_unchanged(fingerprint) => {
                    changed.push((key, device, fingerprint))
                }
                Some(_) => {}
                None => self.progress.record_skipped("devices of a type that this server does not know", &device.uid),
            }
        }
        let stored = self.target.read_rows(changed.iter().map(|(key, ..)| key.clone()).collect()).await?;
        let mut replaced = 0;
        for (row, (_, device, _)) in stored.into_iter().zip(&changed) {
            if let Some(row) = row
                && let Some(old) = pb::DeviceRow::decode(&*row).ok_or_report_row("device row", &device.uid)
                && old.token != device.token
            {
                replaced += 1;
            }
        }
        let rows: Vec<pb::Command> = changed
            .iter()
            .map(|(key, device, _)| put_command(&device.uid, key.clone(), to_device_row(device).encode_to_vec()))
            .collect();
        self.target.write(&rows).await?;
        self.progress.add_imported(Category::Tokens, rows.len(), replaced);
        changed.iter().for_each(|(.., fingerprint)| self.fingerprints.insert(*fingerprint));
        Ok(())
    }

    /// Imports system accounts, and the bindings of users to plugins.
    pub(super) async fn import_accounts(&self) -> Result<(), ImportError> {
        let accounts = self.source.get::<Option<Vec<String>>>(&["user", "systemuids"], &[]).await?.unwrap_or_default();
        let plugins: Vec<Plugin> = empty_if_missing(self.source.get::<Option<Vec<Plugin>>>(&["plugins"], &[]).await)?;
        for Plugin { no: plugin_no, version } in plugins {
            let reason = if plugin_no == search_plugin::PLUGIN_NO {
                "the search plugin: this node answers /usersearch itself, so remove the plugin from WK_PLUGIN_INSTALL"
            } else {
                "programs of plugins: install them by hand, with `wkctl plugin install`"
            };
            self.progress.record_skipped(reason, &format!("{plugin_no} {version}"));
        }
        let node = self.source.get::<Node>(&["cluster", "node"], &[]).await.map_or(0, |node| node.id).to_string();
        // COMPAT: the nodes do not send the token to each other. So if a token is set, ask only the node at the given
        // address.
        let single_node = [("node_id", &*node)];
        let query = if self.source.has_token() { &single_node[..] } else { &[] };
        let mut bindings: Vec<PluginBinding> =
            empty_if_missing(self.source.get::<Option<Vec<PluginBinding>>>(&["plugin", "bind"], query).await)?;
        // Each node of the old cluster returns the same entries.
        bindings.sort_unstable();
        bindings.dedup();
        if self.is_dry_run {
            self.progress.add_found(Category::SystemAccounts, accounts.len());
            self.progress.add_found(Category::PluginUsers, bindings.len());
            return Ok(());
        }
        self.write_list(Category::SystemAccounts, List::SystemUids, &pb::ChannelRef::default(), Some(accounts)).await?;
        let members = bindings
            .into_iter()
            .map(|PluginBinding { uid, plugin_no }| Binding { uid, plugin_no }.to_member())
            .collect();
        let bindings_channel = Binding::list_key().channel.unwrap_or_default();
        self.write_list(Category::PluginUsers, List::Plugins, &bindings_channel, Some(members)).await
    }
}

fn user_row_key(uid: &str) -> pb::RowKey {
    pb::RowKey { table: pb::Table::User.into(), id: uid.to_owned(), sub: 0 }
}

fn to_conversation(uid: &str, row: SyncedConversation) -> Conversation {
    Conversation {
        channel_id: if row.channel_type == ChannelType::PERSON.0 {
            person_channel_id(uid, &row.channel_id)
        } else {
            row.channel_id
        },
        channel_type: row.channel_type,
        readed_to_msg_seq: row.readed_to_msg_seq,
        ..Conversation::default()
    }
}

fn leave_command(uid: &str, row: pb::Conversation) -> pb::Command {
    let change = pb::ConversationChange {
        channel: row.channel,
        kinds: Kinds::Chat.into(),
        merge_mode: MergeMode::Leave.into(),
        ..Default::default()
    };
    conversation_command(uid, change)
}

fn to_device_row(device: &Device) -> pb::DeviceRow {
    pb::DeviceRow {
        token: device.token.clone(),
        level: device.device_level.into(),
        updated_at_ms: if device.updated_at > 0 { device.updated_at / 1_000_000 } else { unix_ms() },
        quit_ms: 0,
    }
}

/// Whether this server accepts an id of this length.
pub(super) fn is_valid_id(id: &str) -> bool {
    (1..=ID_BYTES_MAX).contains(&id.len())
}

/// Key of a token on this server. `None`: the type of device is not known here.
pub(super) fn device_key(device: &Device) -> Option<pb::RowKey> {
    let flag = u8::try_from(device.device_flag).ok()?;
    Some(pb::RowKey { table: pb::Table::Device.into(), id: device.uid.clone(), sub: flag.into() })
}

/// Returns an empty list if the old release does not have the route.
fn empty_if_missing<T>(response: Result<Option<Vec<T>>, SourceError>) -> Result<Vec<T>, SourceError> {
    match response {
        Ok(list) => Ok(list.unwrap_or_default()),
        Err(SourceError::NotFound(_)) => Ok(Vec::new()),
        Err(err) => Err(err),
    }
}

pub(super) fn put_command(routing_id: &str, key: pb::RowKey, value: Vec<u8>) -> pb::Command {
    pb::Command { routing_id: routing_id.to_owned(), change: Some(Change::Put(pb::PutRow { key: Some(key), value })) }
}

/// Converts a channel id of the old server to the internal id on this server. `None`: the id is not valid. The id of a
/// one-to-one chat can change, because the original does not sort two uids that have equal checksums.
pub(super) fn to_internal_id(id: &str, channel_type: u8) -> Option<String> {
    let channel_type = ChannelType(channel_type);
    let base = strip_cmd_suffix(id);
    if channel_type != ChannelType::PERSON {
        let len_max = if channel_type == ChannelType::AGENT { 2 * ID_BYTES_MAX } else { ID_BYTES_MAX };
        return if (1..=len_max).contains(&base.len()) { Some(id.to_owned()) } else { None };
    }
    let (a, b) = split_person_id(id).filter(|(a, b)| a.len().max(b.len()) <= ID_BYTES_MAX)?;
    Some(person_channel_id(a, b) + id.get(base.len()..).unwrap_or_default())
}

/// Builds the command that sets a user's read position. COMPAT: the original has one-to-one conversations whose channel
/// id contains only one user. They belong to no channel, so the result is `None`.
fn read_position_command(uid: &str, row: &Conversation) -> Option<pb::Command> {
    let channel = pb::ChannelRef {
        id: strip_cmd_suffix(&to_internal_id(&row.channel_id, row.channel_type)?).to_owned(),
        r#type: row.channel_type.into(),
    };
    let seq = Some(u32::try_from(row.readed_to_msg_seq).unwrap_or(u32::MAX));
    let change =
        pb::ConversationChange { channel: Some(channel), merge_mode: MergeMode::Change.into(), ..Default::default() };
    Some(conversation_command(
        uid,
        match row.r#type {
            0 => pb::ConversationChange { kinds: Kinds::Chat.into(), read: seq, ..change },
            _ => pb::ConversationChange { kinds: Kinds::Commands.into(), commands: seq, ..change },
        },
    ))
}

/// Reduces the changes that would replace a tombstone to an acknowledgement of commands. The old server may still list
/// the conversations of a removed member.
fn keep_tombstones(commands: &mut [pb::Command], local: &[pb::Conversation]) {
    let tombstones = local.iter().filter(|row| row.membership() == Membership::Left);
    let channels: HashSet<_> =
        tombstones.filter_map(|row| row.channel.as_ref()).map(|channel| (channel.r#type, &channel.id)).collect();
    for command in commands {
        if let Some(Change::Conversation(change)) = &mut command.change
            && change.channel.as_ref().is_some_and(|channel| channels.contains(&(channel.r#type, &channel.id)))
        {
            change.set_kinds(Kinds::Unspecified);
            change.set_merge_mode(MergeMode::AckCommands);
            change.acked_commands = Some(pb::SeqRange { first: 1, last: change.commands() });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn converts_channel_ids_to_internal_ids() {
        assert_eq!(to_internal_id("bob@alice", 1).as_deref(), Some("bob@alice"));
        assert_eq!(to_internal_id("alice@bob____cmd", 1).as_deref(), Some("bob@alice____cmd"));
        assert_eq!(
            (to_internal_id("alice", 1), to_internal_id("", 2), to_internal_id(&"x".repeat(513), 2)),
            (None, None, None)
        );
        assert_eq!(
            to_internal_id("ann@bot", 11).as_deref(),
            Some("ann@bot"),
            "the id of an agent channel is unchanged"
        );
    }

    #[test]
    fn chat_and_command_positions_share_a_conversation() {
        let row = |conversation_type, id: &str| Conversation {
            r#type: conversation_type,
            channel_id: id.to_owned(),
            channel_type: 2,
            readed_to_msg_seq: 5,
            uid: "u".to_owned(),
        };
        let change = |row| match read_position_command("u", &row).unwrap().change {
            Some(Change::Conversation(change)) => change,
            other => unreachable!("{other:?}"),
        };
        let chat = change(row(0, "g"));
        let commands = change(row(1, "g____cmd"));
        assert_eq!(chat.channel, commands.channel);
        assert_eq!((chat.read, chat.commands, commands.read, commands.commands), (Some(5), None, None, Some(5)));
        assert_eq!(read_position_command("u", &Conversation { channel_type: 1, ..row(0, "ann") }), None);
    }
}
