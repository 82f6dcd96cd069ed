//! Incremental import, used after the first run. Imports only the changes recorded in the old server's logs, and the
//! messages sent since the last run.

use std::collections::BTreeMap;

use prost::Message as _;
use wk_base::clock::unix_ms;
use wk_proto::api::v1::ImportPhase;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::{How, Kinds};
use wk_telemetry::OkOrReport as _;
use wk_types::NodeId;
use wk_types::channel::base_id;
use wk_types::message_ids::first_id;

use super::messages::LogPair;
use super::metadata_log::{Changes, ChannelFlags, LogPositions, Slot, SourceChannelKey};
use super::progress::Category;
use super::responses::{Channel, ChannelLog, Device, ListPage, Message, User};
use super::run::{ImportError, ImportRun, try_for_each};
use super::source::{ListPosition, SourceError};
use super::users::{conversation_command, put_command, to_internal_id};
use crate::limits::{IMPORT_SCAN_MESSAGES_MAX, IMPORT_SCAN_PAGE_SIZE};

/// Overlap with the last run: clocks of the old cluster may differ, and a message is stored after it has received its
/// id.
const OVERLAP_MS: i64 = 120_000;

impl ImportRun {
    /// Imports the changes since the last run. Returns false if the changes cannot be determined, so that everything
    /// has to be compared.
    pub(super) async fn import_incremental(&self, slots: &[Slot], since: &LogPositions) -> Result<bool, ImportError> {
        let Some(changes) = self.changes_since(slots, since).await? else { return Ok(false) };
        let logs = self.logs_changed_since(since.at_ms).await?;
        self.progress.begin_phase(ImportPhase::People, 0);
        self.import_accounts().await?;
        let uids: Vec<String> = changes.users.iter().cloned().collect();
        let user = |uid: &String| User { uid: uid.clone(), created_at: unix_ms() * 1_000_000 };
        self.create_user_rows(&changes.devices.keys().map(|(uid, _)| user(uid)).collect::<Vec<_>>()).await?;
        self.import_user_data(&uids).await?;
        let devices: Vec<Device> = changes.devices.values().cloned().collect();
        self.write_devices(&devices).await?;

        self.progress.begin_phase(ImportPhase::Channels, 0);
        try_for_each(changes.channels.iter().cloned().collect(), self.concurrency, |channel_key| {
            self.reimport_channel(channel_key)
        })
        .await?;
        self.write_details(&changes).await?;
        self.target.invalidate_caches().await?;

        self.progress.begin_phase(ImportPhase::Messages, 0);
        match logs {
            Some(logs) => try_for_each(logs, self.concurrency, |log| self.import_log_tail(log)).await?,
            None => self.import_all_tails().await?,
        }
        try_for_each(changes.streams.into_iter().collect(), self.concurrency, |(channel_key, client_msg_no)| {
            self.reimport_stream(channel_key, client_msg_no)
        })
        .await?;
        Ok(true)
    }

    /// Imports the new messages of a log.
    async fn import_log_tail(&self, log: ChannelLog) -> Result<(), ImportError> {
        self.create_conversations(log.clone()).await?;
        let Some(log) = LogPair::new(log) else { return Ok(()) };
        let head = self.target.log_heads(vec![log.channel.clone()]).await?.pop().unwrap_or_default();
        self.progress.add_found(
            Category::Messages,
            usize::try_from(log.source_log.last_message_seq.saturating_sub(head.seq)).unwrap_or(0),
        );
        self.import_log(log, head).await
    }

    /// Imports the new messages of all logs.
    async fn import_all_tails(&self) -> Result<(), ImportError> {
        let nodes = self.checkpoint.lock().nodes.clone();
        for node in nodes {
            let mut position = ListPosition::default();
            while let Some(logs) = self.next_logs(node, &mut position).await? {
                let behind = logs
                    .into_iter()
                    .filter(|(log, head)| head.seq < log.source_log.last_message_seq)
                    .map(|(log, _)| log.source_log);
                try_for_each(behind.collect(), self.concurrency, |log| self.import_log_tail(log)).await?;
            }
        }
        Ok(())
    }

    /// Finds logs with messages since this time, each with its newest sequence. `None`: there are so many that it is
    /// faster to check all logs.
    async fn logs_changed_since(&self, since_ms: i64) -> Result<Option<Vec<ChannelLog>>, ImportError> {
        let mut last_seqs: BTreeMap<SourceChannelKey, u64> = BTreeMap::new();
        let mut after = first_id(since_ms - OVERLAP_MS, NodeId(0), 0).max(1);
        for _ in 0..IMPORT_SCAN_MESSAGES_MAX / IMPORT_SCAN_PAGE_SIZE {
            let (from, limit) = (after.to_string(), IMPORT_SCAN_PAGE_SIZE.to_string());
            let query = [("pre", "1"), ("offset_message_id", &*from), ("limit", &*limit)];
            let page: ListPage<Message> = match self.source.get(&["cluster", "messages"], &query).await {
                Ok(page) => page,
                Err(SourceError::Refused { .. } | SourceError::TooLarge(_)) => return Ok(None),
                Err(err) => return Err(err.into()),
            };
            let last = page.data.iter().map(|message| message.message_id).max().unwrap_or(0);
            for message in page.data {
                let seq = last_seqs.entry((message.channel_id, message.channel_type)).or_default();
                *seq = message.message_seq.max(*seq);
            }
            if last <= after {
                let log = |((channel_id, channel_type), last_message_seq)| ChannelLog {
                    channel_id,
                    channel_type,
                    last_message_seq,
                    created_at: 0,
                };
                return Ok(Some(last_seqs.into_iter().map(log).collect()));
            }
            after = last;
        }
        Ok(None)
    }

    async fn reimport_channel(&self, (id, kind): SourceChannelKey) -> Result<(), ImportError> {
        let channel_type = kind.to_string();
        let query = [("channel_id", &*id), ("channel_type", &*channel_type)];
        let mut rows = self.source.get::<ListPage<Channel>>(&["cluster", "channels"], &query).await?.data;
        // COMPAT: for a channel without a row, the original returns a row of zeros.
        rows.retain(|row| (&*row.channel_id, row.channel_type) == (&*id, kind) && self.check_id(&row.channel_id));
        self.write_channels(&rows).await?;
        self.import_lists(id, kind).await
    }

    async fn reimport_stream(
        &self,
        (channel_id, channel_type): SourceChannelKey,
        client_msg_no: String,
    ) -> Result<(), ImportError> {
        let kind = channel_type.to_string();
        let query = [("channel_id", &*channel_id), ("channel_type", &*kind), ("client_msg_no", &*client_msg_no)];
        let seq = self.source.get::<Message>(&["message", "byclientmsgno"], &query).await?.message_seq;
        let source_log = ChannelLog { channel_id, channel_type, ..ChannelLog::default() };
        let messages = if seq == 0 { Vec::new() } else { self.fetch_messages(&source_log, seq, 1).await? };
        self.store_streams(&source_log, &messages).await
    }

    /// Reads the old server's metadata logs from the start, to import channel flags and conversation deletions. No list
    /// route returns these.
    pub(super) async fn import_log_details(&self, slots: &[Slot]) -> Result<(), ImportError> {
        try_for_each(slots.to_vec(), self.concurrency, |slot| async move {
            let mut after = LogPositions::default().index_for(&slot);
            while let Some((changes, last)) = self.next_changes(&slot, after).await? {
                self.write_details(&changes).await?;
                after = last;
            }
            Ok(())
        })
        .await
    }

    async fn write_details(&self, changes: &Changes) -> Result<(), ImportError> {
        let deleted = changes.deleted_seqs.iter().filter_map(|((uid, (id, kind)), seq)| {
            let channel =
                pb::ChannelRef { id: base_id(&to_internal_id(id, *kind)?).to_owned(), r#type: (*kind).into() };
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
        let deleted = chats.map(|((pb::ConversationKey { uid, channel }, seq), _)| {
            let (deleted, mode) = (Some(seq), How::IfPresent.into());
            conversation_command(
                &uid,
                pb::ConversationChange { channel, kinds: Kinds::Chat.into(), deleted, how: mode, ..Default::default() },
            )
        });
        self.target.write(&deleted.collect::<Vec<_>>()).await?;
        let flag_changes: Vec<(&SourceChannelKey, &ChannelFlags)> =
            changes.flags.iter().filter(|((id, _), _)| self.check_id(id)).collect();
        let key = |(id, kind): &SourceChannelKey| pb::RowKey {
            table: pb::Table::ChannelInfo.into(),
            id: id.clone(),
            sub: (*kind).into(),
        };
        let rows =
            self.target.read_rows(flag_changes.iter().map(|(channel_key, _)| key(channel_key)).collect()).await?;
        let changed = flag_changes.into_iter().zip(rows).filter_map(|((channel_key, flags), row)| {
            let old = pb::ChannelInfoRow::decode(&*row?).ok_or_report_row("channel row", &channel_key.0)?;
            let large = flags.large;
            let send_ban = flags.send_ban;
            let allow_stranger = flags.allow_stranger;
            // A mute of the old server has no end.
            let new = pb::ChannelInfoRow { large, send_ban, allow_stranger, muted: None, ..old.clone() };
            (new != old).then(|| put_command(base_id(&channel_key.0), key(channel_key), new.encode_to_vec()))
        });
        Ok(self.target.write(&changed.collect::<Vec<_>>()).await?)
    }
}
