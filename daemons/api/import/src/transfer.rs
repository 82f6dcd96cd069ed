//! Reads messages from the old server, and stores them here.

use std::time::Duration;

use bytes::BytesMut;
use serde_json::json;
use tokio::time::sleep;
use wk_business::sending::SETTING_STREAM;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;
use wk_types::channel::{base_id, person_parts};
use wk_types::{ChannelType, SYSTEM_UID};

use super::answers::{ListPage, Log, Message, Synced};
use super::messages::Both;
use super::ours::{Head, OursError, after};
use super::people::internal;
use super::progress::What;
use super::record;
use super::run::{Ending, Run, each};
use crate::limits::{IMPORT_BATCH_BYTES, IMPORT_BATCH_MESSAGES, IMPORT_MESSAGES_BYTES_MAX, IMPORT_PAGE};

const STREAMS: &str = "stream contents that are larger than this server accepts (1 MiB)";
/// If a log has changed during the import, it is read again after this pause.
const AGAIN: Duration = Duration::from_millis(100);

impl Run {
    /// Reads messages of an old log from this sequence on, in ascending order.
    pub(super) async fn old_messages(&self, old: &Log, from: u64, limit: usize) -> Result<Vec<Message>, Ending> {
        let pair = person_parts(&old.channel_id).filter(|_| old.channel_type == ChannelType::PERSON.0);
        let are_commands = base_id(&old.channel_id) != old.channel_id;
        let mut messages = if pair.is_some() && are_commands {
            self.commands(old, from, limit).await?
        } else {
            // COMPAT: the original sorts the two users of a pair by checksum. If the checksums are equal, the user in `channel_id` comes first.
            // For other channels, `login_uid` has no effect, but must be set.
            let (channel_id, login_uid) = pair.unwrap_or((&*old.channel_id, "import"));
            let body = json!({
                "login_uid": login_uid, "channel_id": channel_id, "channel_type": old.channel_type, "start_message_seq": from,
                "end_message_seq": 0, "limit": limit, "pull_mode": 1, "event_summary_mode": "full",
            });
            self.source.post::<Synced>(&["channel", "messagesync"], &body, IMPORT_MESSAGES_BYTES_MAX).await?.messages
        };
        messages.retain(|message| message.message_seq >= from);
        messages.sort_unstable_by_key(|message| message.message_seq);
        messages.dedup_by_key(|message| message.message_seq);
        if let Some(first) = messages.first_mut().filter(|_| are_commands) {
            // The first message lacks its flags.
            first.header.sync_once = 1;
        }
        Ok(messages)
    }

    /// Reads the command messages of a one-to-one chat. `/channel/messagesync`, which [`Run::old_messages`] uses, cannot address this log because it
    /// sorts the two uids. The route used here returns no flags.
    async fn commands(&self, old: &Log, from: u64, limit: usize) -> Result<Vec<Message>, Ending> {
        let limit = limit.min(IMPORT_PAGE).to_string();
        let from = (from - 1).to_string();
        let kind = old.channel_type.to_string();
        let query =
            [("channel_id", &*old.channel_id), ("channel_type", &*kind), ("pre", "1"), ("offset_message_seq", &*from), ("limit", &*limit)];
        let mut messages = self.source.get::<ListPage<Message>>(&["cluster", "messages"], &query).await?.data;
        messages.iter_mut().for_each(|message| message.header.sync_once = 1);
        Ok(messages)
    }

    /// Stores messages after `head`. Returns the new end of the log, and whether all messages were handled (false if another process has written to
    /// the log). If `is_last` is set, the log is then opened for writing, unless the operator has asked to keep channels closed.
    pub(super) async fn take(&self, log: &Both, mut head: Head, messages: &[Message], is_last: bool) -> Result<(Head, bool), Ending> {
        self.streams(&log.old, messages).await?;
        let mut rest = messages;
        while !rest.is_empty() {
            let mut records = BytesMut::new();
            let mut next = head;
            let mut count = 0;
            let mut stored = 0;
            for message in rest.iter().take(IMPORT_BATCH_MESSAGES) {
                let before = records.len();
                match record::put(&mut records, message) {
                    Ok(()) if records.len() > IMPORT_BATCH_BYTES && before > 0 => {
                        records.truncate(before);
                        break;
                    }
                    Ok(()) => {
                        next = Head { seq: message.message_seq, id: message.message_id, claimed: true };
                        stored += 1;
                    }
                    Err(unfit) => self.progress.left(unfit.text(), &format!("{} {}", log.old.channel_id, message.message_seq)),
                }
                count += 1;
            }
            rest = rest.get(count..).unwrap_or_default();
            self.progress.done(count);
            if records.is_empty() {
                continue;
            }
            let more = self.hold || !is_last || !rest.is_empty();
            let request = pb::ImportRequest { records: records.freeze(), more, ..after(&log.channel, head) };
            if !self.ours.import(request).await?.done {
                // The previous process was still writing to this log.
                sleep(AGAIN).await;
                return Ok((self.ours.logs(vec![log.channel.clone()]).await?.pop().unwrap_or_default(), false));
            }
            self.progress.taken(What::Messages, stored, 0);
            {
                let mut saved = self.saved.lock();
                saved.missing = saved.missing.saturating_sub(u64::try_from(stored).unwrap_or(0));
            }
            head = Head { claimed: more, ..next };
        }
        Ok((head, true))
    }

    /// Stores the state of the streams among `messages`. Call this before the messages are stored.
    pub(super) async fn streams(&self, old: &Log, messages: &[Message]) -> Result<(), Ending> {
        let is_stream = |message: &&Message| message.setting & SETTING_STREAM != 0 && !message.client_msg_no.is_empty();
        let streams: Vec<&Message> = messages.iter().filter(is_stream).collect();
        let Some(id) = internal(&old.channel_id, old.channel_type).filter(|_| !streams.is_empty()) else { return Ok(()) };
        let channel = pb::ChannelRef { id: base_id(&id).to_owned(), r#type: old.channel_type.into() };
        let of = |message: &&Message| pb::EventsOf { channel: Some(channel.clone()), client_msg_no: message.client_msg_no.clone() };
        let stored = self.ours.events(streams.iter().map(of).collect()).await?;
        for (message, stored) in streams.into_iter().zip(stored) {
            let Some(change) = record::events(message, &channel, stored.revision) else { continue };
            let (is_over, is_same) =
                change.events.as_ref().map_or((true, true), |new| (new.are_over(), new.keys.iter().all(|key| stored.keys.contains(key))));
            if !is_over {
                self.saved.lock().open.push((old.channel_id.clone(), old.channel_type, message.message_seq));
            }
            if is_same {
                continue;
            }
            let mut commands = vec![pb::Command { routing_id: channel.id.clone(), change: Some(Change::Events(change)) }];
            if !is_over {
                // Later events of the stream contain neither the sender nor the message id. They look both up in this row.
                let from_uid = if message.from_uid.is_empty() { SYSTEM_UID } else { &message.from_uid };
                let row = pb::StreamRow {
                    channel: Some(channel.clone()),
                    from_uid: from_uid.to_owned(),
                    message_id: message.message_id,
                    deleted: false,
                };
                commands.push(row.put(&message.client_msg_no));
            }
            match self.ours.write(&commands).await {
                Ok(()) => self.progress.taken(What::Streams, 1, 0),
                Err(OursError::Refused(_)) => self.progress.left(STREAMS, &format!("{} {}", old.channel_id, message.message_seq)),
                Err(err) => return Err(err.into()),
            }
        }
        Ok(())
    }

    /// Re-imports the streams that had not ended when their messages were imported. They may have grown without a new message.
    pub(super) async fn open_streams(&self) -> Result<(), Ending> {
        let open = std::mem::take(&mut self.saved.lock().open);
        each(open, self.at_once, |(channel_id, channel_type, seq)| async move {
            let old = Log { channel_id, channel_type, ..Log::default() };
            let messages = self.old_messages(&old, seq, 1).await?;
            self.streams(&old, &messages).await
        })
        .await
    }
}
