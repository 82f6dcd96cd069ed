//! Imports users: tokens, conversations, deny and allow lists.
//!
//! A user who never got a token has no row on the old server, so users are also found in member lists and one-to-one chats ([`super::channels`]).

use std::collections::HashSet;

use futures_util::future::try_join;
use prost::Message as _;
use serde_json::json;
use tokio::time::Instant;
use wk_business::text::unix_ms;
use wk_proto::Binding;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;
use wk_proto::cluster::v1::{How, Kinds, List};
use wk_types::channel::{base_id, person_channel_id, person_parts};
use wk_types::limits::ID_BYTES_MAX;
use wk_types::{ChannelType, SYSTEM_UID};

use super::answers::{Bound, Conversation, Device, ListPage, Node, Plugin, Shows, User};
use super::prints::Print;
use super::progress::What;
use super::run::{Ending, Run, each};
use super::source::{ListPosition, SourceError};
use crate::limits::{IMPORT_ANSWER_BYTES_MAX, IMPORT_PAGE};

const LONG: &str = "ids that are longer than this server takes (512 bytes)";
/// Number of users that are read to estimate the duration for all.
const SAMPLE: usize = 100;

const PATH: &str = "lists whose id has a slash, or %, ? or #: the old server cannot be asked for them";
const REFUSED: &str = "lists that the old server does not give; the next run asks for them again";

impl Run {
    /// Imports all users in the old server's user table, and their data.
    pub(super) async fn users(&self, mut place: ListPosition) -> Result<(), Ending> {
        while let Some(mut users) = self.source.next::<User>(&["cluster", "users"], &mut place).await? {
            self.progress.there(What::Users, users.len());
            if self.dry {
                self.time(&users).await?;
            } else {
                users.retain(|user| self.fits(&user.uid));
                self.user_rows(&users).await?;
                let uids: Vec<String> = users.into_iter().map(|user| user.uid).collect();
                self.persons(&uids).await?;
            }
            self.reached(&place).await?;
        }
        Ok(())
    }

    /// Reads some users, to estimate the duration for all.
    async fn time(&self, users: &[User]) -> Result<(), Ending> {
        if self.one_takes.lock().is_zero() {
            let (some, began) = (users.iter().take(SAMPLE), Instant::now());
            each(some.collect(), self.at_once, |user| async move { self.conversations_of(&user.uid).await.map(drop) }).await?;
            *self.one_takes.lock() = began.elapsed() / u32::try_from(users.len().clamp(1, SAMPLE)).unwrap_or(1);
        }
        Ok(())
    }

    /// Whether this server accepts an id. An id that is too long is reported.
    pub(super) fn fits(&self, id: &str) -> bool {
        if !is_id(id) {
            self.progress.left(LONG, &id.chars().take(40).collect::<String>());
        }
        is_id(id)
    }

    /// Creates rows for users who have none here. Returns these users.
    pub(super) async fn user_rows(&self, users: &[User]) -> Result<Vec<String>, Ending> {
        let key = |user: &User| pb::RowKey { table: pb::Table::User.into(), id: user.uid.clone(), sub: 0 };
        let stored = self.ours.rows(users.iter().map(key).collect()).await?;
        let missing: Vec<&User> = users.iter().zip(stored).filter(|(_, row)| row.is_none()).map(|(user, _)| user).collect();
        let row = |user: &&User| put(&user.uid, key(user), pb::UserRow { created_at_ms: user.created_at / 1_000_000 }.encode_to_vec());
        self.ours.write(&missing.iter().map(row).collect::<Vec<_>>()).await?;
        self.progress.taken(What::Users, missing.len(), 0);
        Ok(missing.into_iter().map(|user| user.uid.clone()).collect())
    }

    /// Imports the data of these users, at most once per run.
    pub(super) async fn persons(&self, uids: &[String]) -> Result<(), Ending> {
        let new = |uid: &&String| **uid != SYSTEM_UID && self.fits(uid) && self.is_new("person", uid);
        let uids: Vec<&String> = uids.iter().filter(new).collect();
        each(uids, self.at_once, |uid| self.person(uid)).await
    }

    async fn person(&self, uid: &str) -> Result<(), Ending> {
        let channel = pb::ChannelRef { id: uid.to_owned(), r#type: ChannelType::PERSON.0.into() };
        let (conversations, (denied, allowed)) = try_join(self.conversations_of(uid), self.denied_and_allowed(&channel)).await?;
        self.progress.there(What::Conversations, conversations.iter().filter(|row| position(uid, row).is_some()).count());
        self.put_conversations(uid, &conversations).await?;
        self.put_list(What::Denied, List::Deny, &channel, denied).await?;
        self.put_list(What::Allowed, List::Allow, &channel, allowed).await?;
        self.progress.done(1);
        Ok(())
    }

    /// Reads the conversations of a user. COMPAT: the original returns all of them, whatever the limit.
    pub(super) async fn conversations_of(&self, uid: &str) -> Result<Vec<Conversation>, Ending> {
        let mut all = Vec::new();
        let mut known = HashSet::new();
        let limit = IMPORT_PAGE.to_string();
        for number in 1_u32.. {
            let number = number.to_string();
            let query = [("uid", uid), ("limit", &*limit), ("current_page", &*number)];
            let page: ListPage<Conversation> = self.source.get(&["cluster", "conversations"], &query).await?;
            let (count, before) = (page.data.len(), all.len());
            let rows = page.data.into_iter().filter(|row| row.uid == uid);
            all.extend(rows.filter(|row| known.insert((row.r#type, row.channel_type, row.channel_id.clone()))));
            if count != IMPORT_PAGE || all.len() == before {
                break;
            }
        }
        if uid.trim() != uid {
            // COMPAT: this route trims the spaces around a uid, so it has searched for another user. Ask the route for clients instead,
            // which also returns read positions.
            let row = |row: Shows| Conversation {
                channel_id: if row.channel_type == ChannelType::PERSON.0 {
                    person_channel_id(uid, &row.channel_id)
                } else {
                    row.channel_id
                },
                channel_type: row.channel_type,
                readed_to_msg_seq: row.readed_to_msg_seq,
                ..Conversation::default()
            };
            all.extend(self.shown(uid).await?.into_iter().flatten().map(row));
        }
        Ok(all)
    }

    /// Reads conversations as the old server returns them to clients. `None`: it cannot return them. COMPAT: this is always the case for a cluster
    /// with a `managerToken`, because its nodes do not send the token to each other.
    pub(super) async fn shown(&self, uid: &str) -> Result<Option<Vec<Shows>>, Ending> {
        if self.source.wants_token() && self.saved.lock().nodes.len() > 1 {
            return Ok(None);
        }
        let body = json!({ "uid": uid, "msg_count": 1 });
        match self.source.post::<Option<Vec<Shows>>>(&["conversation", "sync"], &body, IMPORT_ANSWER_BYTES_MAX).await {
            Ok(shows) => Ok(Some(shows.unwrap_or_default())),
            Err(SourceError::Missing(_) | SourceError::Refused { .. }) => Ok(None),
            Err(err) => Err(err.into()),
        }
    }

    pub(super) async fn put_conversations(&self, uid: &str, there: &[Conversation]) -> Result<(), Ending> {
        let mut lines: Vec<String> =
            there.iter().map(|row| format!("{} {} {} {}", row.r#type, row.channel_type, row.readed_to_msg_seq, row.channel_id)).collect();
        lines.sort_unstable();
        let print = Print::new("conversations", uid, 0, &lines.join("\n"));
        if self.prints.is_same(print) || (there.is_empty() && !self.prints.knows(print)) {
            return Ok(());
        }
        let mut commands: Vec<pb::Command> = there.iter().filter_map(|row| position(uid, row)).collect();
        let taken = commands.len();
        if self.prints.knows(print) {
            commands.extend(self.gone(uid, there).await?);
        }
        self.ours.write(&commands).await?;
        self.progress.taken(What::Conversations, taken, 0);
        self.prints.keep(print);
        Ok(())
    }

    /// Finds conversations that the old server has removed, because the user has left the group. It never removes a one-to-one conversation.
    async fn gone(&self, uid: &str, there: &[Conversation]) -> Result<Vec<pb::Command>, Ending> {
        let kept: HashSet<(u32, &str)> =
            there.iter().filter(|row| row.r#type == 0).map(|row| (row.channel_type.into(), &*row.channel_id)).collect();
        let is_gone = |row: &pb::Conversation| {
            let Some(channel) = &row.channel else { return false };
            let was_there = self.prints.knows(Print::new("channel", &channel.id, channel.r#type.into(), ""));
            let is_chat = row.kinds & Kinds::Chat as i32 != 0 && channel.r#type != u32::from(ChannelType::PERSON.0);
            is_chat && was_there && !kept.contains(&(channel.r#type, &*channel.id))
        };
        let ours = self.ours.conversations(uid).await?;
        let leave = |row: pb::Conversation| {
            let change =
                pb::ConversationChange { channel: row.channel, kinds: Kinds::Chat.into(), how: How::Leave.into(), ..Default::default() };
            conversation(uid, change)
        };
        Ok(ours.into_iter().filter(is_gone).map(leave).collect())
    }

    /// Reads the deny list and the allow list of a channel or person.
    pub(super) async fn denied_and_allowed(&self, channel: &pb::ChannelRef) -> Result<(Option<Vec<String>>, Option<Vec<String>>), Ending> {
        let name = Self::name_of(&channel.id, u8::try_from(channel.r#type).unwrap_or(0));
        if self.listed.lock().as_ref().is_some_and(|listed| !listed.contains(&name)) {
            return Ok((Some(Vec::new()), Some(Vec::new())));
        }
        try_join(self.list_of(channel, "denylist"), self.list_of(channel, "allowlist")).await
    }

    /// Reads a list of a channel. `None`: the old server cannot return it.
    pub(super) async fn list_of(&self, channel: &pb::ChannelRef, list: &'static str) -> Result<Option<Vec<String>>, Ending> {
        if !self.can_ask(&channel.id) {
            let told = self.told_by_logs(&channel.id, u8::try_from(channel.r#type).unwrap_or(0), list).await?;
            if told.is_none() {
                self.progress.left(PATH, &channel.id);
            }
            return Ok(told);
        }
        let kind = channel.r#type.to_string();
        let path = ["cluster", "channels", &*channel.id, &*kind, list];
        match self.source.get::<Option<Vec<String>>>(&path, &[]).await {
            Ok(uids) => Ok(Some(uids.unwrap_or_default())),
            Err(err @ (SourceError::Refused { .. } | SourceError::Missing(_))) => {
                self.progress.left(REFUSED, &format!("{} ({err})", channel.id));
                self.saved.lock().refused = true;
                Ok(None)
            }
            Err(err) => Err(err.into()),
        }
    }

    /// Replaces a list on this server with `there`, the old server's list, if that has changed since the last run. Does nothing if `there` is `None`.
    pub(super) async fn put_list(
        &self,
        what: What,
        list: List,
        channel: &pb::ChannelRef,
        there: Option<Vec<String>>,
    ) -> Result<(), Ending> {
        let Some(there) = there else { return Ok(()) };
        let mut there: Vec<String> = there.into_iter().filter(|uid| self.fits(uid)).collect();
        there.sort_unstable();
        there.dedup();
        self.progress.there(what, there.len());
        let print = Print::new(list.as_str_name(), &channel.id, channel.r#type.into(), &there.join("\n"));
        if self.prints.is_same(print) || (there.is_empty() && !self.prints.knows(print)) {
            return Ok(());
        }
        let key = pb::ListKey { list: list.into(), channel: Some(channel.clone()) };
        let mut ours = self.ours.members(&key).await?;
        let new: Vec<String> = there.into_iter().filter(|uid| !ours.remove(uid)).collect();
        let gone: Vec<String> = ours.into_iter().collect();
        self.ours.change(&key, true, &new).await?;
        self.ours.change(&key, false, &gone).await?;
        self.progress.taken(what, new.len(), gone.len());
        self.prints.keep(print);
        Ok(())
    }

    /// Imports tokens.
    pub(super) async fn devices(&self, mut place: ListPosition) -> Result<(), Ending> {
        while let Some(devices) = self.source.next::<Device>(&["cluster", "devices"], &mut place).await? {
            self.progress.there(What::Tokens, devices.len());
            if !self.dry {
                self.put_devices(&devices).await?;
            }
            self.reached(&place).await?;
        }
        Ok(())
    }

    pub(super) async fn put_devices(&self, devices: &[Device]) -> Result<(), Ending> {
        let mut new = Vec::new();
        for device in devices {
            let print = Print::new("device", &device.uid, device.device_flag, &format!("{} {}", device.device_level, device.token));
            match device_key(device) {
                Some(key) if self.fits(&device.uid) && !self.prints.is_same(print) => new.push((key, device, print)),
                Some(_) => {}
                None => self.progress.left("devices of a type that this server does not know", &device.uid),
            }
        }
        let stored = self.ours.rows(new.iter().map(|(key, ..)| key.clone()).collect()).await?;
        let is_other = |(row, (_, device, _)): &(Option<Vec<u8>>, &(pb::RowKey, &Device, Print))| {
            row.as_ref().and_then(|row| pb::DeviceRow::decode(&**row).ok()).is_some_and(|row| row.token != device.token)
        };
        let replaced = stored.into_iter().zip(&new).filter(is_other).count();
        let row = |device: &Device| pb::DeviceRow {
            token: device.token.clone(),
            level: device.device_level.into(),
            updated_at_ms: if device.updated_at > 0 { device.updated_at / 1_000_000 } else { unix_ms() },
            quit_ms: 0,
        };
        let rows: Vec<pb::Command> =
            new.iter().map(|(key, device, _)| put(&device.uid, key.clone(), row(device).encode_to_vec())).collect();
        self.ours.write(&rows).await?;
        self.progress.taken(What::Tokens, rows.len(), replaced);
        new.iter().for_each(|(.., print)| self.prints.keep(*print));
        Ok(())
    }

    /// Imports system accounts, and the bindings of users to plugins.
    pub(super) async fn accounts(&self) -> Result<(), Ending> {
        let accounts = self.source.get::<Option<Vec<String>>>(&["user", "systemuids"], &[]).await?.unwrap_or_default();
        let plugins: Vec<Plugin> = known(self.source.get::<Option<Vec<Plugin>>>(&["plugins"], &[]).await)?;
        for Plugin { no, version } in plugins {
            self.progress.left("programs of plugins: install them by hand, with `wkctl plugin install`", &format!("{no} {version}"));
        }
        let node = self.source.get::<Node>(&["cluster", "node"], &[]).await.map_or(0, |node| node.id).to_string();
        // COMPAT: the nodes do not send the token to each other. So if a token is set, ask only the node at the given address.
        let alone = [("node_id", &*node)];
        let query = if self.source.wants_token() { &alone[..] } else { &[] };
        let mut bound: Vec<Bound> = known(self.source.get::<Option<Vec<Bound>>>(&["plugin", "bind"], query).await)?;
        // Each node of the old cluster returns the same entries.
        bound.sort_unstable();
        bound.dedup();
        if self.dry {
            self.progress.there(What::SystemAccounts, accounts.len());
            self.progress.there(What::PluginUsers, bound.len());
            return Ok(());
        }
        self.put_list(What::SystemAccounts, List::SystemUids, &pb::ChannelRef::default(), Some(accounts)).await?;
        let members = bound.into_iter().map(|Bound { uid, plugin_no: no }| Binding { uid, no }.member()).collect();
        let place = Binding::list().channel.unwrap_or_default();
        self.put_list(What::PluginUsers, List::Plugins, &place, Some(members)).await
    }
}

/// Whether this server accepts an id of this length.
pub(super) fn is_id(id: &str) -> bool {
    (1..=ID_BYTES_MAX).contains(&id.len())
}

/// Key of a token on this server. `None`: the type of device is not known here.
pub(super) fn device_key(device: &Device) -> Option<pb::RowKey> {
    let flag = u8::try_from(device.device_flag).ok()?;
    Some(pb::RowKey { table: pb::Table::Device.into(), id: device.uid.clone(), sub: flag.into() })
}

/// Returns an empty list if the old release does not have the route.
fn known<T>(answer: Result<Option<Vec<T>>, SourceError>) -> Result<Vec<T>, SourceError> {
    match answer {
        Ok(list) => Ok(list.unwrap_or_default()),
        Err(SourceError::Missing(_)) => Ok(Vec::new()),
        Err(err) => Err(err),
    }
}

pub(super) fn put(routing_id: &str, key: pb::RowKey, value: Vec<u8>) -> pb::Command {
    pb::Command { routing_id: routing_id.to_owned(), change: Some(Change::Put(pb::PutRow { key: Some(key), value })) }
}

pub(super) fn conversation(uid: &str, change: pb::ConversationChange) -> pb::Command {
    let change = pb::ConversationChange { uid: uid.to_owned(), ..change };
    pb::Command { routing_id: uid.to_owned(), change: Some(Change::Conversation(change)) }
}

/// Converts a channel id of the old server to the internal id on this server. `None`: the id is not valid. The id of a one-to-one chat can change,
/// because the original does not sort two uids that have equal checksums.
pub(super) fn internal(id: &str, kind: u8) -> Option<String> {
    let (kind, base) = (ChannelType(kind), base_id(id));
    if kind != ChannelType::PERSON {
        let longest = if kind == ChannelType::AGENT { 2 * ID_BYTES_MAX } else { ID_BYTES_MAX };
        return (1..=longest).contains(&base.len()).then(|| id.to_owned());
    }
    let (a, b) = person_parts(id).filter(|(a, b)| a.len().max(b.len()) <= ID_BYTES_MAX)?;
    Some(person_channel_id(a, b) + id.get(base.len()..).unwrap_or_default())
}

/// Builds the command that sets a user's read position. COMPAT: the original has one-to-one conversations whose channel id contains only one user.
/// They belong to no channel, so the result is `None`.
fn position(uid: &str, row: &Conversation) -> Option<pb::Command> {
    let channel = pb::ChannelRef { id: base_id(&internal(&row.channel_id, row.channel_type)?).to_owned(), r#type: row.channel_type.into() };
    let seq = Some(u32::try_from(row.readed_to_msg_seq).unwrap_or(u32::MAX));
    let change = pb::ConversationChange { channel: Some(channel), how: How::Change.into(), ..Default::default() };
    Some(conversation(
        uid,
        match row.r#type {
            0 => pb::ConversationChange { kinds: Kinds::Chat.into(), read: seq, ..change },
            _ => pb::ConversationChange { kinds: Kinds::Commands.into(), commands: seq, ..change },
        },
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn channels_have_the_ids_of_this_server() {
        assert_eq!(internal("bob@alice", 1).as_deref(), Some("bob@alice"));
        assert_eq!(internal("alice@bob____cmd", 1).as_deref(), Some("bob@alice____cmd"));
        assert_eq!((internal("alice", 1), internal("", 2), internal(&"x".repeat(513), 2)), (None, None, None));
        assert_eq!(internal("ann@bot", 11).as_deref(), Some("ann@bot"), "the id of an agent channel is unchanged");
    }

    #[test]
    fn positions_of_messages_and_of_commands_meet_in_one_conversation() {
        let row = |kind, id: &str| Conversation {
            r#type: kind,
            channel_id: id.to_owned(),
            channel_type: 2,
            readed_to_msg_seq: 5,
            uid: "u".to_owned(),
        };
        let change = |row| match position("u", &row).unwrap().change {
            Some(Change::Conversation(change)) => change,
            other => unreachable!("{other:?}"),
        };
        let (chat, commands) = (change(row(0, "g")), change(row(1, "g____cmd")));
        assert_eq!(chat.channel, commands.channel);
        assert_eq!((chat.read, chat.commands, commands.read, commands.commands), (Some(5), None, None, Some(5)));
        assert_eq!(position("u", &Conversation { channel_type: 1, ..row(0, "ann") }), None);
    }
}
