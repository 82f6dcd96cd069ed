//! Imports channels: settings, members, lists. Users who are found here for the first time are imported before they
//! become members.

use prost::Message as _;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::{Kinds, List, MergeMode};
use wk_telemetry::OkOrReport as _;
use wk_types::channel::{Recipients, recipients, strip_cmd_suffix};
use wk_types::{ChannelType, SYSTEM_UID};

use super::fingerprints::Fingerprint;
use super::progress::Category;
use super::responses::{Channel, SourceChannel};
use super::run::{ImportError, ImportRun, try_for_each};
use super::source::ListPosition;
use super::target::conversation_command;
use super::users::{put_command, to_internal_id};

impl ImportRun {
    /// Imports all channels that have a row in the old server's channel table.
    pub(super) async fn import_channels(&self, mut position: ListPosition) -> Result<(), ImportError> {
        while let Some(mut channels) = self.source.next_page::<Channel>(&["cluster", "channels"], &mut position).await?
        {
            self.progress.add_found(Category::Channels, channels.len());
            if !self.is_dry_run {
                channels.retain(|channel| self.check_id(&channel.channel_id));
                self.write_channels(&channels).await?;
                let channels = channels.into_iter().map(|channel| (channel.channel_id, channel.channel_type)).collect();
                try_for_each(channels, self.concurrency, |(id, channel_type)| self.import_lists(id, channel_type))
                    .await?;
            }
            self.save_position(&position).await?;
        }
        Ok(())
    }

    /// Writes the rows of channels. Settings that the old server does not return (`large`, `send_ban`,
    /// `allow_stranger`) keep their current values on this server.
    pub(super) async fn write_channels(&self, channels: &[Channel]) -> Result<(), ImportError> {
        let changed: Vec<&Channel> =
            channels.iter().filter(|channel| !self.fingerprints.is_unchanged(channel_fingerprint(channel))).collect();
        let stored = self.target.read_rows(changed.iter().map(|channel| channel_row_key(channel)).collect()).await?;
        let mut replaced = 0;
        let mut rows = Vec::with_capacity(changed.len());
        for (channel, stored) in changed.iter().zip(stored) {
            let old = stored
                .and_then(|row| pb::ChannelInfoRow::decode(&*row).ok_or_report_row("channel row", &channel.channel_id));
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
            rows.push(put_command(
                strip_cmd_suffix(&channel.channel_id),
                channel_row_key(channel),
                row.encode_to_vec(),
            ));
        }
        self.target.write(&rows).await?;
        self.progress.add_imported(Category::Channels, rows.len(), replaced);
        for channel in changed {
            self.fingerprints.insert(channel_fingerprint(channel));
        }
        Ok(())
    }

    /// Imports the members, the deny list and the allow list of a channel, at most once per run. The lists of a person
    /// channel are imported with the user.
    pub(super) async fn import_lists(&self, id: String, channel_type: u8) -> Result<(), ImportError> {
        let channel = pb::ChannelRef { id: strip_cmd_suffix(&id).to_owned(), r#type: channel_type.into() };
        if ChannelType(channel_type) == ChannelType::PERSON {
            return self.import_user_data(&[id]).await;
        }
        if !self.mark_visited(&format!("channel {channel_type}"), &channel.id) {
            return Ok(());
        }
        let members = self.fetch_list(&channel, "subscribers").await?;
        let (denied, allowed) = self.fetch_access_lists(&channel).await?;
        // Import conversations first. A new member without a conversation would get one in which all messages are read.
        self.import_user_data(members.as_deref().unwrap_or_default()).await?;
        self.write_list(Category::Members, List::Subscribers, &channel, members).await?;
        self.write_list(Category::DeniedUsers, List::Deny, &channel, denied).await?;
        self.write_list(Category::AllowedUsers, List::Allow, &channel, allowed).await?;
        self.progress.add_done(1);
        Ok(())
    }

    /// Imports channels that have messages but may have no row in the channel table: one-to-one chats, and channels for
    /// which the old server stores only member lists.
    pub(super) async fn import_implicit_channels(
        &self,
        node: u64,
        mut position: ListPosition,
    ) -> Result<(), ImportError> {
        let node = node.to_string();
        let path = ["cluster", "nodes", &*node, "channels"];
        while let Some(source_channels) = self.source.next_page::<SourceChannel>(&path, &mut position).await? {
            try_for_each(source_channels, self.concurrency, |source_channel| async move {
                if has_member_list(&source_channel)
                    && to_internal_id(&source_channel.channel_id, source_channel.channel_type).is_some()
                {
                    self.import_lists(source_channel.channel_id.clone(), source_channel.channel_type).await?;
                }
                self.create_conversations(source_channel).await
            })
            .await?;
            self.save_position(&position).await?;
        }
        Ok(())
    }

    /// Creates the conversations that a channel's messages or commands imply. The channel's members must already be
    /// imported.
    pub(super) async fn create_conversations(&self, source_channel: SourceChannel) -> Result<(), ImportError> {
        let channel_type = ChannelType(source_channel.channel_type);
        let Some(id) = to_internal_id(&source_channel.channel_id, source_channel.channel_type) else { return Ok(()) };
        let mut users: Vec<String> = match recipients(channel_type, &id) {
            Recipients::Fixed(uids) => uids.into_iter().map(str::to_owned).collect(),
            Recipients::Members(embedded) => embedded.into_iter().map(str::to_owned).collect(),
        };
        self.import_user_data(&users).await?;
        let channel = pb::ChannelRef { id: strip_cmd_suffix(&id).to_owned(), r#type: channel_type.0.into() };
        let is_command_channel = channel.id != id;
        // COMPAT: the original keeps new one-to-one and command conversations in memory at first, and stores only 100
        // of them per minute. The stored ones are already imported. This creates the rest, with all messages unread.
        let last_command_seq = if is_command_channel { source_channel.last_message_seq } else { 0 };
        let fingerprint =
            Fingerprint::new("conversations of", &id, channel_type.0.into(), &last_command_seq.to_string());
        let is_new = source_channel.last_message_seq > 0
            && channel_type != ChannelType::LIVE
            && !self.fingerprints.is_unchanged(fingerprint);
        if !is_new
            || !(is_command_channel || matches!(channel_type, ChannelType::PERSON | ChannelType::CUSTOMER_SERVICE))
        {
            return Ok(());
        }
        if is_command_channel && has_member_list(&source_channel) {
            users.extend(
                self.target
                    .read_members(&pb::ListKey { list: List::Subscribers.into(), channel: Some(channel.clone()) })
                    .await?,
            );
        }
        let kinds = if is_command_channel { Kinds::Commands } else { Kinds::Chat }.into();
        let mut commands = Vec::new();
        for uid in users.iter().filter(|uid| *uid != SYSTEM_UID && self.check_id(uid)) {
            let change = pb::ConversationChange {
                channel: Some(channel.clone()),
                kinds,
                merge_mode: MergeMode::IfMissing.into(),
                ..Default::default()
            };
            commands.push(conversation_command(uid, change));
        }
        self.target.write(&commands).await?;
        self.fingerprints.insert(fingerprint);
        Ok(())
    }
}

fn channel_row_key(channel: &Channel) -> pb::RowKey {
    pb::RowKey {
        table: pb::Table::ChannelInfo.into(),
        id: channel.channel_id.clone(),
        sub: channel.channel_type.into(),
    }
}

fn channel_fingerprint(channel: &Channel) -> Fingerprint {
    let content = format!("{} {}", channel.ban, channel.disband);
    Fingerprint::new("channel", &channel.channel_id, channel.channel_type.into(), &content)
}

/// Whether the channel has a member list. Person and agent channels have none: their id contains both users.
fn has_member_list(source_channel: &SourceChannel) -> bool {
    !matches!(ChannelType(source_channel.channel_type), ChannelType::PERSON | ChannelType::AGENT)
}
