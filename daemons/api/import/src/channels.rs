//! Imports channels: settings, members, lists. Users who are found here for the first time are imported before they become members.

use prost::Message as _;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::{How, Kinds, List};
use wk_types::channel::{Source as Receivers, base_id, source};
use wk_types::{ChannelType, SYSTEM_UID};

use super::answers::{Channel, Log};
use super::people::{conversation, internal, put};
use super::prints::Print;
use super::progress::What;
use super::run::{Ending, Run, each};
use super::source::ListPosition;

impl Run {
    /// Imports all channels that have a row in the old server's channel table.
    pub(super) async fn channels(&self, mut place: ListPosition) -> Result<(), Ending> {
        while let Some(mut channels) = self.source.next::<Channel>(&["cluster", "channels"], &mut place).await? {
            self.progress.there(What::Channels, channels.len());
            if !self.dry {
                channels.retain(|channel| self.fits(&channel.channel_id));
                self.put_channels(&channels).await?;
                let channels = channels.into_iter().map(|channel| (channel.channel_id, channel.channel_type)).collect();
                each(channels, self.at_once, |(id, kind)| self.lists(id, kind)).await?;
            }
            self.reached(&place).await?;
        }
        Ok(())
    }

    /// Writes the rows of channels. Settings that the old server does not return (`large`, `send_ban`, `allow_stranger`) keep their current values on
    /// this server.
    pub(super) async fn put_channels(&self, channels: &[Channel]) -> Result<(), Ending> {
        let key = |channel: &Channel| pb::RowKey {
            table: pb::Table::ChannelInfo.into(),
            id: channel.channel_id.clone(),
            sub: channel.channel_type.into(),
        };
        let print = |channel: &Channel| {
            let content = format!("{} {}", channel.ban, channel.disband);
            Print::new("channel", &channel.channel_id, channel.channel_type.into(), &content)
        };
        let new: Vec<&Channel> = channels.iter().filter(|channel| !self.prints.is_same(print(channel))).collect();
        let stored = self.ours.rows(new.iter().map(|channel| key(channel)).collect()).await?;
        let mut replaced = 0;
        let row = |(channel, stored): (&&Channel, Option<Vec<u8>>)| {
            let old = stored.and_then(|row| pb::ChannelInfoRow::decode(&*row).ok());
            let row = pb::ChannelInfoRow {
                ban: channel.ban == 1,
                disband: channel.disband == 1,
                created_at_ms: channel.created_at / 1_000_000,
                updated_at_ms: channel.updated_at / 1_000_000,
                // A ban of the old server has no end.
                banned: None,
                ..old.clone().unwrap_or_default()
            };
            replaced += usize::from(old.is_some_and(|old| (old.ban, old.disband) != (row.ban, row.disband)));
            put(base_id(&channel.channel_id), key(channel), row.encode_to_vec())
        };
        let rows: Vec<pb::Command> = new.iter().zip(stored).map(row).collect();
        self.ours.write(&rows).await?;
        self.progress.taken(What::Channels, rows.len(), replaced);
        new.iter().for_each(|channel| self.prints.keep(print(channel)));
        Ok(())
    }

    /// Imports the members, the deny list and the allow list of a channel, at most once per run. The lists of a person channel are imported with the
    /// user.
    pub(super) async fn lists(&self, id: String, kind: u8) -> Result<(), Ending> {
        let channel = pb::ChannelRef { id: base_id(&id).to_owned(), r#type: kind.into() };
        if ChannelType(kind) == ChannelType::PERSON {
            return self.persons(&[id]).await;
        }
        if !self.is_new(&format!("channel {kind}"), &channel.id) {
            return Ok(());
        }
        let members = self.list_of(&channel, "subscribers").await?;
        let (denied, allowed) = self.denied_and_allowed(&channel).await?;
        // Import conversations first. A new member without a conversation would get one in which all messages are read.
        self.persons(members.as_deref().unwrap_or_default()).await?;
        self.put_list(What::Members, List::Subscribers, &channel, members).await?;
        self.put_list(What::Denied, List::Deny, &channel, denied).await?;
        self.put_list(What::Allowed, List::Allow, &channel, allowed).await?;
        self.progress.done(1);
        Ok(())
    }

    /// Imports channels that have messages but may have no row in the channel table: one-to-one chats (*pairs*), and channels for which the old
    /// server stores only member lists.
    pub(super) async fn pairs(&self, node: u64, mut place: ListPosition) -> Result<(), Ending> {
        let node = node.to_string();
        let path = ["cluster", "nodes", &*node, "channels"];
        while let Some(logs) = self.source.next::<Log>(&path, &mut place).await? {
            each(logs, self.at_once, |log| async move {
                if has_members(&log) && internal(&log.channel_id, log.channel_type).is_some() {
                    self.lists(log.channel_id.clone(), log.channel_type).await?;
                }
                self.pair(log).await
            })
            .await?;
            self.reached(&place).await?;
        }
        Ok(())
    }

    /// Creates the conversations that a channel's messages or commands imply. The channel's members must already be imported.
    pub(super) async fn pair(&self, log: Log) -> Result<(), Ending> {
        let kind = ChannelType(log.channel_type);
        let Some(id) = internal(&log.channel_id, log.channel_type) else { return Ok(()) };
        let mut users: Vec<String> = match source(kind, &id) {
            Receivers::Fixed(uids) => uids.into_iter().map(str::to_owned).collect(),
            Receivers::Members(named) => named.into_iter().map(str::to_owned).collect(),
        };
        self.persons(&users).await?;
        let channel = pb::ChannelRef { id: base_id(&id).to_owned(), r#type: kind.0.into() };
        let are_commands = channel.id != id;
        // COMPAT: the original keeps new one-to-one and command conversations in memory at first, and stores only 100 of them per minute. The stored
        // ones are already imported. This creates the rest, with all messages unread.
        let newest = if are_commands { log.last_message_seq } else { 0 };
        let print = Print::new("conversations of", &id, kind.0.into(), &newest.to_string());
        let is_new = log.last_message_seq > 0 && kind != ChannelType::LIVE && !self.prints.is_same(print);
        if !is_new || !(are_commands || matches!(kind, ChannelType::PERSON | ChannelType::CUSTOMER_SERVICE)) {
            return Ok(());
        }
        if are_commands && has_members(&log) {
            users.extend(self.ours.members(&pb::ListKey { list: List::Subscribers.into(), channel: Some(channel.clone()) }).await?);
        }
        let kinds = if are_commands { Kinds::Commands } else { Kinds::Chat }.into();
        let missing = |uid: &String| {
            let change = pb::ConversationChange { channel: Some(channel.clone()), kinds, how: How::IfMissing.into(), ..Default::default() };
            conversation(uid, change)
        };
        let missing: Vec<pb::Command> = users.iter().filter(|uid| *uid != SYSTEM_UID && self.fits(uid)).map(missing).collect();
        self.ours.write(&missing).await?;
        self.prints.keep(print);
        Ok(())
    }
}

/// Whether the channel has a member list. Person and agent channels have none: their id contains both users.
fn has_members(log: &Log) -> bool {
    !matches!(ChannelType(log.channel_type), ChannelType::PERSON | ChannelType::AGENT)
}
