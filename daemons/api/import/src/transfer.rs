//! Reads messages from the old server, and stores them here.

use std::time::Duration;

use bytes::BytesMut;
use serde_json::json;
use tokio::time::sleep;
use wk_business::events::SETTING_STREAM;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;
use wk_types::channel::{split_person_id, strip_cmd_suffix};
use wk_types::{ChannelType, SYSTEM_UID};

use super::convert;
use super::messages::ChannelPair;
use super::progress::Category;
use super::responses::{ListPage, Message, MessageSyncResponse, SourceChannel};
use super::run::{ImportError, ImportRun, try_for_each};
use super::target::{ChannelHead, TargetError, import_request_after};
use super::users::to_internal_id;
use crate::limits::{IMPORT_BATCH_BYTES, IMPORT_BATCH_MESSAGES, IMPORT_MESSAGES_BYTES_MAX, IMPORT_PAGE_SIZE};

const STREAM_TOO_LARGE: &str = "stream contents that are larger than this server accepts (1 MiB)";
/// If a channel has changed during the import, it is read again after this delay.
const CONFLICT_RETRY_DELAY: Duration = Duration::from_millis(100);

impl ImportRun {
    /// Reads messages of an old channel from this sequence on, in ascending order.
    pub(super) async fn fetch_messages(
        &self,
        source_channel: &SourceChannel,
        from_seq: u64,
        limit: usize,
    ) -> Result<Vec<Message>, ImportError> {
        let is_person = source_channel.channel_type == ChannelType::PERSON.0;
        let users = if is_person { split_person_id(&source_channel.channel_id) } else { None };
        let is_command_channel = strip_cmd_suffix(&source_channel.channel_id) != source_channel.channel_id;
        let mut messages = if users.is_some() && is_command_channel {
            self.fetch_person_commands(source_channel, from_seq, limit).await?
        } else {
            // COMPAT: the original sorts the two users of a pair by checksum. If the checksums are equal, the user in
            // `channel_id` comes first. For other channels, `login_uid` has no effect, but must be set.
            let (channel_id, login_uid) = users.unwrap_or((&*source_channel.channel_id, "import"));
            let body = json!({
                "login_uid": login_uid, "channel_id": channel_id, "channel_type": source_channel.channel_type,
                    "start_message_seq": from_seq,
                "end_message_seq": 0, "limit": limit, "pull_mode": 1, "event_summary_mode": "full",
            });
            self.source
                .post::<MessageSyncResponse>(&["channel", "messagesync"], &body, IMPORT_MESSAGES_BYTES_MAX)
                .await?
                .messages
        };
        messages.retain(|message| message.message_seq >= from_seq);
        messages.sort_unstable_by_key(|message| message.message_seq);
        messages.dedup_by_key(|message| message.message_seq);
        if is_command_channel && let Some(first) = messages.first_mut() {
            // The first message lacks its flags.
            first.header.sync_once = 1;
        }
        Ok(messages)
    }

    /// Reads the command messages of a one-to-one chat. `/channel/messagesync`, which [`ImportRun::fetch_messages`]
    /// uses, cannot address this channel because it sorts the two uids. The route used here returns no flags.
    async fn fetch_person_commands(
        &self,
        source_channel: &SourceChannel,
        from_seq: u64,
        limit: usize,
    ) -> Result<Vec<Message>, ImportError> {
        let limit = limit.min(IMPORT_PAGE_SIZE).to_string();
        let from_seq = (from_seq - 1).to_string();
        let channel_type = source_channel.channel_type.to_string();
        let query = [
            ("channel_id", &*source_channel.channel_id),
            ("channel_type", &*channel_type),
            ("pre", "1"),
            ("offset_message_seq", &*from_seq),
            ("limit", &*limit),
        ];
        let mut messages = self.source.get::<ListPage<Message>>(&["cluster", "messages"], &query).await?.data;
        messages.iter_mut().for_each(|message| message.header.sync_once = 1);
        Ok(messages)
    }

    /// Stores messages after `head`. Returns the new end of the channel, and whether all messages were handled (false
    /// if another process has written to the channel). If `is_last` is set, the channel is then opened for writing,
    /// unless the operator has asked to keep channels closed.
    pub(super) async fn store_messages(
        &self,
        pair: &ChannelPair,
        mut head: ChannelHead,
        messages: &[Message],
        is_last: bool,
    ) -> Result<(ChannelHead, bool), ImportError> {
        self.store_streams(&pair.source, messages).await?;
        let mut rest = messages;
        while !rest.is_empty() {
            let mut records = BytesMut::new();
            let mut next_head = head;
            let mut count = 0;
            let mut stored_count = 0;
            for message in rest.iter().take(IMPORT_BATCH_MESSAGES) {
                let len_before = records.len();
                match convert::append_record(&mut records, message) {
                    Ok(()) if records.len() > IMPORT_BATCH_BYTES && len_before > 0 => {
                        records.truncate(len_before);
                        break;
                    }
                    Ok(()) => {
                        next_head =
                            ChannelHead { seq: message.message_seq, message_id: message.message_id, is_closed: true };
                        stored_count += 1;
                    }
                    Err(reason) => self
                        .progress
                        .record_skipped(reason.text(), &format!("{} {}", pair.source.channel_id, message.message_seq)),
                }
                count += 1;
            }
            rest = rest.get(count..).unwrap_or_default();
            self.progress.add_done(count);
            if records.is_empty() {
                continue;
            }
            let keep_closed = self.keep_closed || !is_last || !rest.is_empty();
            let request = pb::ImportRequest {
                records: records.freeze(),
                more: keep_closed,
                ..import_request_after(&pair.target, head)
            };
            if !self.target.import(request).await?.done {
                // The previous process was still writing to this channel.
                sleep(CONFLICT_RETRY_DELAY).await;
                return Ok((
                    self.target.channel_heads(vec![pair.target.clone()]).await?.pop().unwrap_or_default(),
                    false,
                ));
            }
            self.progress.add_imported(Category::Messages, stored_count, 0);
            {
                let mut checkpoint = self.checkpoint.lock();
                checkpoint.missing_messages =
                    checkpoint.missing_messages.saturating_sub(u64::try_from(stored_count).unwrap_or(0));
            }
            head = ChannelHead { is_closed: keep_closed, ..next_head };
        }
        Ok((head, true))
    }

    /// Stores the state of the streams among `messages`. Call this before the messages are stored.
    pub(super) async fn store_streams(
        &self,
        source_channel: &SourceChannel,
        messages: &[Message],
    ) -> Result<(), ImportError> {
        let streams: Vec<&Message> = messages.iter().filter(|message| is_stream(message)).collect();
        if streams.is_empty() {
            return Ok(());
        }
        let Some(id) = to_internal_id(&source_channel.channel_id, source_channel.channel_type) else { return Ok(()) };
        let channel =
            pb::ChannelRef { id: strip_cmd_suffix(&id).to_owned(), r#type: source_channel.channel_type.into() };
        let stream_refs = streams.iter().map(|message| pb::StreamRef {
            channel: Some(channel.clone()),
            client_msg_no: message.client_msg_no.clone(),
        });
        let stored = self.target.read_events(stream_refs.collect()).await?;
        for (message, stored) in streams.into_iter().zip(stored) {
            let Some(change) = convert::to_events_change(message, &channel, stored.revision) else { continue };
            let (has_ended, is_unchanged) = change.events.as_ref().map_or((true, true), |new| {
                (new.all_keys_terminal(), new.keys.iter().all(|key| stored.keys.contains(key)))
            });
            if !has_ended {
                self.checkpoint.lock().open_streams.push((
                    source_channel.channel_id.clone(),
                    source_channel.channel_type,
                    message.message_seq,
                ));
            }
            if is_unchanged {
                continue;
            }
            let mut commands =
                vec![pb::Command { routing_id: channel.id.clone(), change: Some(Change::Events(change)) }];
            if !has_ended {
                // Later events of the stream contain neither the sender nor the message id. They look both up in this
                // row.
                let from_uid = if message.from_uid.is_empty() { SYSTEM_UID } else { &message.from_uid };
                let row = pb::StreamRow {
                    channel: Some(channel.clone()),
                    from_uid: from_uid.to_owned(),
                    message_id: message.message_id,
                    deleted: false,
                };
                commands.push(row.put_command(&message.client_msg_no));
            }
            match self.target.write(&commands).await {
                Ok(()) => self.progress.add_imported(Category::Streams, 1, 0),
                Err(TargetError::Refused(_)) => self.progress.record_skipped(
                    STREAM_TOO_LARGE,
                    &format!("{} {}", source_channel.channel_id, message.message_seq),
                ),
                Err(err) => return Err(err.into()),
            }
        }
        Ok(())
    }

    /// Re-imports the streams that had not ended when their messages were imported. They may have grown without a new
    /// message.
    pub(super) async fn refresh_open_streams(&self) -> Result<(), ImportError> {
        let pending = std::mem::take(&mut self.checkpoint.lock().open_streams);
        try_for_each(pending, self.concurrency, |(channel_id, channel_type, seq)| async move {
            let source_channel = SourceChannel { channel_id, channel_type, ..SourceChannel::default() };
            let messages = self.fetch_messages(&source_channel, seq, 1).await?;
            self.store_streams(&source_channel, &messages).await
        })
        .await
    }
}

fn is_stream(message: &Message) -> bool {
    message.setting & SETTING_STREAM != 0 && !message.client_msg_no.is_empty()
}
