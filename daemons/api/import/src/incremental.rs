//! Incremental import, used after the first run. Imports only the changes recorded in the old server's metadata logs,
//! and the messages sent since the last run.

use std::collections::BTreeMap;

use prost::Message as _;
use wk_os::clock::unix_ms;
use wk_proto::api::v1::ImportPhase;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::{Kinds, MergeMode};
use wk_telemetry::OkOrReport as _;
use wk_types::NodeId;
use wk_types::channel::strip_cmd_suffix;
use wk_types::message_ids::first_id;

use super::messages::ChannelPair;
use super::metadata_log::{ChannelFlags, LogPositions, MetadataChanges, Slot, SourceChannelKey};
use super::progress::Category;
use super::responses::{Channel, Device, ListPage, Message, SourceChannel, User};
use super::run::{ImportError, ImportRun, try_for_each};
use super::source::{ListPosition, SourceError};
use super::target::conversation_command;
use super::users::{put_command, to_internal_id};
use crate::limits::{IMPORT_SCAN_MESSAGES_MAX, IMPORT_SCAN_PAGE_SIZE};

/// Overlap with the last run: clocks of the old cluster may differ, and a message is stored after it has received its
/// id.
const OVERLAP_MS: i64 = 120_000;

impl ImportRun {
    /// Imports the changes since the last run. Returns false if the changes cannot be determined, so that everything
    /// has to be compared.
    pub(super) async fn import_incremental(&self, slots: &[Slot], since: &LogPositions) -> Result<bool, ImportError> {
        let Some(changes) = self.changes_since(slots, since).await? else { return Ok(false) };
        let source_channels = self.channels_with_new_messages(since.at_ms).await?;
        self.progress.begin_phase(ImportPhase::People, 0);
        self.import_accounts().await?;
        let uids: Vec<String> = changes.users.iter().cloned().collect();
        let device_owners: Vec<User> = changes
            .devices
            .keys()
            .map(|(uid, _)| User { uid: uid.clone(), created_at: unix_ms() * 1_000_000 })
            .collect();
        self.create_user_rows(&device_owners).await?;
        self.import_user_data(&uids).await?;
        let devices: Vec<Device> = changes.devices.values().cloned().collect();
        self.write_devices(&devices).await?;

        self.progress.begin_phase(ImportPhase::Channels, 0);
        try_for_each(changes.channels.iter().cloned().collect(), self.concurrency, |channel_key| {
            self.reimport_channel(channel_key)
        })
        .await?;
        self.write_flags_and_deletions(&changes).await?;
        self.target.invalidate_caches().await?;

        self.progress.begin_phase(ImportPhase::Messages, 0);
        match source_channels {
            Some(source_channels) => {
                try_for_each(source_channels, self.concurrency, |source_channel| {
                    self.import_new_messages(source_channel)
                })
                .await?
            }
            None => self.import_all_new_messages().await?,
        }
        try_for_each(changes.streams.into_iter().collect(), self.concurrency, |(channel_key, client_msg_no)| {
            self.reimport_stream(channel_key, client_msg_no)
        })
        .await?;
        Ok(true)
    }

    /// Imports the new messages of a channel.
    async fn import_new_messages(&self, source_channel: SourceChannel) -> Result<(), ImportError> {
        self.create_conversations(source_channel.clone()).await?;
        let Some(pair) = ChannelPair::new(source_channel) else { return Ok(()) };
        let head = self.target.channel_heads(vec![pair.target.clone()]).await?.pop().unwrap_or_default();
        self.progress.add_found(
            Category::Messages,
            usize::try_from(pair.source.last_message_seq.saturating_sub(head.seq)).unwrap_or(0),
        );
        self.import_channel_messages(pair, head).await
    }

    /// Imports the new messages of all channels.
    async fn import_all_new_messages(&self) -> Result<(), ImportError> {
        let nodes = self.checkpoint.lock().nodes.clone();
        for node in nodes {
            let mut position = ListPosition::default();
            while let Some(pairs) = self.next_channel_pairs(node, &mut position).await? {
                let behind = pairs
                    .into_iter()
                    .filter(|(pair, head)| head.seq < pair.source.last_message_seq)
                    .map(|(pair, _)| pair.source);
                try_for_each(behind.collect(), self.concurrency, |channel| self.import_new_messages(channel)).await?;
            }
        }
        Ok(())
    }

    /// Finds channels with messages since this time, each with its newest sequence. `None`: there are so many that it
    /// is faster to check all channels.
    async fn channels_with_new_messages(&self, since_ms: i64) -> Result<Option<Vec<SourceChannel>>, ImportError> {
        let mut last_seqs: BTreeMap<SourceChannelKey, u64> = BTreeMap::new();
        let mut after = first_id(since_ms - OVERLAP_MS, NodeId(0), 0).max(1);
        for _ in 0..IMPORT_SCAN_MESSAGES_MAX / IMPORT_SCAN_PAGE_SIZE {
            let from = after.to_string();
            let limit = IMPORT_SCAN_PAGE_SIZE.to_string();
            let query = [("pre", "1"), ("offset_message_id", &*from), ("limit", &*limit)];
            let page: ListPage<Message> = match self.source.get(&["cluster", "messages"], &query).await {
                Ok(page) => page,
                Err(SourceError::Refused { .. } | SourceError::TooLarge(_)) => return Ok(None),
                Err(err) => return Err(err.into()),
            };
            let last_id = page.data.iter().map(|message| message.message_id).max().unwrap_or(0);
            for message in page.data {
                let seq = last_seqs.entry((message.channel_id, message.channel_type)).or_default();
                *seq = message.message_seq.max(*seq);
            }
            if last_id <= after {
                let channels = last_seqs.into_iter().map(|((channel_id, channel_type), last_message_seq)| {
                    SourceChannel { channel_id, channel_type, last_message_seq, created_at: 0 }
                });
                return Ok(Some(channels.collect()));
            }
            after = last_id;
        }
        Ok(None)
    }

    async fn reimport_channel(&self, (id, channel_type): SourceChannelKey) -> Result<(), ImportError> {
        let type_param = channel_type.to_string();
        let query = [("channel_id", &*id), ("channel_type", &*type_param)];
        let mut rows = self.source.get::<ListPage<Channel>>(&["cluster", "channels"], &query).await?.data;
        // COMPAT: for a channel without a row, the original returns a row of zeros.
        rows.retain(|row| {
            (&*row.channel_id, row.channel_type) == (&*id, channel_type) && self.check_id(&row.channel_id)
        });
        self.write_channels(&rows).await?;
        self.import_lists(id, channel_type).await
    }

    async fn reimport_stream(
        &self,
        (channel_id, channel_type): SourceChannelKey,
        client_msg_no: String,
    ) -> Result<(), ImportError> {
        let type_param = channel_type.to_string();
        let query = [("channel_id", &*channel_id), ("channel_type", &*type_param), ("client_msg_no", &*client_msg_no)];
        let seq = self.source.get::<Message>(&["message", "byclientmsgno"], &query).await?.message_seq;
        let source_channel = SourceChannel { channel_id, channel_type, ..SourceChannel::default() };
        let messages = if seq == 0 { Vec::new() } else { self.fetch_messages(&source_channel, seq, 1).await? };
        self.store_streams(&source_channel, &messages).await
    }

    /// Reads the old server's metadata logs from the start, to import channel flags and conversation deletions. No list
    /// route returns these.
    pub(super) async fn import_flags_and_deletions(&self, slots: &[Slot]) -> Result<(), ImportError> {
        try_for_each(slots.to_vec(), self.concurrency, |slot| async move {
            let mut after = LogPositions::default().index_for(&slot);
            while let Some((changes, last)) = self.next_changes(&slot, after).await? {
                self.write_flags_and_deletions(&changes).await?;
                after = last;
            }
            Ok(())
        })
        .await
    }

    async fn write_flags_and_deletions(&self, changes: &MetadataChanges) -> Result<(), ImportError> {
        let deleted = changes.deleted_seqs.iter().filter_map(|((uid, (id, channel_type)), seq)| {
            let channel = pb::ChannelRef {
                id: strip_cmd_suffix(&to_internal_id(id, *channel_type)?).to_owned(),
                r#type: (*channel_type).into(),
            };
            Some((
                pb::ConversationKey { uid: uid.clone(), channel: Some(channel) },
                u32::try_from(*seq).unwrap_or(u32::MAX),
            ))
        });
        let (keys, seqs): (Vec<_>, Vec<_>) = deleted.unzip();
        let kinds = self.target.conversation_kinds(&keys).await?;
        // Only chat conversations have messages to delete. A user who has left a channel may still have a command
        // conversation for it.
        let chats = keys.into_iter().zip(seqs).zip(kinds).filter(|(_, kinds)| kinds & Kinds::Chat as i32 != 0);
        let commands = chats.map(|((pb::ConversationKey { uid, channel }, seq), _)| {
            let deleted = Some(seq);
            let mode = MergeMode::IfPresent.into();
            conversation_command(
                &uid,
                pb::ConversationChange {
                    channel,
                    kinds: Kinds::Chat.into(),
                    deleted,
                    merge_mode: mode,
                    ..Default::default()
                },
            )
        });
        self.target.write(&commands.collect::<Vec<_>>()).await?;
        let flag_changes: Vec<(&SourceChannelKey, &ChannelFlags)> =
            changes.flags.iter().filter(|((id, _), _)| self.check_id(id)).collect();
        let keys = flag_changes.iter().map(|(channel_key, _)| info_row_key(channel_key)).collect();
        let rows = self.target.read_rows(keys).await?;
        let mut changed = Vec::new();
        for ((channel_key, flags), row) in flag_changes.into_iter().zip(rows) {
            let Some(row) = row else { continue };
            let Some(old) = pb::ChannelInfoRow::decode(&*row).ok_or_report_row("channel row", &channel_key.0) else {
                continue;
            };
            let large = flags.large;
            let send_ban = flags.send_ban;
            let allow_stranger = flags.allow_stranger;
            // A mute of the old server has no end.
            let new = pb::ChannelInfoRow { large, send_ban, allow_stranger, muted: None, ..old.clone() };
            if new != old {
                changed.push(put_command(
                    strip_cmd_suffix(&channel_key.0),
                    info_row_key(channel_key),
                    new.encode_to_vec(),
                ));
            }
        }
        Ok(self.target.write(&changed).await?)
    }
}

fn info_row_key((id, channel_type): &SourceChannelKey) -> pb::RowKey {
    pb::RowKey { table: pb::Table::ChannelInfo.into(), id: id.clone(), sub: (*channel_type).into() }
}
