//! Incremental import, used after the first run. Imports only the changes recorded in the old server's logs, and the messages sent since the last
//! run.

use std::collections::BTreeMap;

use prost::Message as _;
use wk_business::text::unix_ms;
use wk_proto::api::v1::ImportPhase;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::{How, Kinds};
use wk_types::NodeId;
use wk_types::channel::base_id;
use wk_types::message_ids::first_id;

use super::answers::{Channel, Device, ListPage, Log, Message, User};
use super::changes::{Changes, Flags, Marks, Name, Slot};
use super::messages::Both;
use super::people::{conversation, internal, put};
use super::progress::What;
use super::run::{Ending, Run, each};
use super::source::{ListPosition, SourceError};
use crate::limits::{IMPORT_YOUNG_MAX, IMPORT_YOUNG_PAGE};

/// Overlap with the last run: clocks of the old cluster may differ, and a message is stored after it has received its id.
const OVERLAP_MS: i64 = 120_000;

impl Run {
    /// Imports the changes since the last run. Returns false if the changes cannot be determined, so that everything has to be compared.
    pub(super) async fn take_news(&self, slots: &[Slot], since: &Marks) -> Result<bool, Ending> {
        let Some(changes) = self.changes(slots, since).await? else { return Ok(false) };
        let logs = self.younger_logs(since.at_ms).await?;
        self.progress.begin(ImportPhase::People, 0);
        self.accounts().await?;
        let uids: Vec<String> = changes.users.iter().cloned().collect();
        let user = |uid: &String| User { uid: uid.clone(), created_at: unix_ms() * 1_000_000 };
        self.user_rows(&changes.devices.keys().map(|(uid, _)| user(uid)).collect::<Vec<_>>()).await?;
        self.persons(&uids).await?;
        let devices: Vec<Device> = changes.devices.values().cloned().collect();
        self.put_devices(&devices).await?;

        self.progress.begin(ImportPhase::Channels, 0);
        each(changes.channels.iter().cloned().collect(), self.at_once, |name| self.changed_channel(name)).await?;
        self.put_details(&changes).await?;
        self.ours.forget().await?;

        self.progress.begin(ImportPhase::Messages, 0);
        match logs {
            Some(logs) => each(logs, self.at_once, |log| self.grown(log)).await?,
            None => self.all_grown().await?,
        }
        each(changes.streams.into_iter().collect(), self.at_once, |(name, number)| self.changed_stream(name, number)).await?;
        Ok(true)
    }

    /// Imports the new messages of a log.
    async fn grown(&self, log: Log) -> Result<(), Ending> {
        self.pair(log.clone()).await?;
        let Some(log) = Both::of(log) else { return Ok(()) };
        let head = self.ours.logs(vec![log.channel.clone()]).await?.pop().unwrap_or_default();
        self.progress.there(What::Messages, usize::try_from(log.old.last_message_seq.saturating_sub(head.seq)).unwrap_or(0));
        self.log(log, head).await
    }

    /// Imports the new messages of all logs.
    async fn all_grown(&self) -> Result<(), Ending> {
        let nodes = self.saved.lock().nodes.clone();
        for node in nodes {
            let mut place = ListPosition::default();
            while let Some(logs) = self.next_logs(node, &mut place).await? {
                let grown = logs.into_iter().filter(|(log, head)| head.seq < log.old.last_message_seq).map(|(log, _)| log.old);
                each(grown.collect(), self.at_once, |log| self.grown(log)).await?;
            }
        }
        Ok(())
    }

    /// Finds logs with messages since this time, each with its newest sequence. `None`: there are so many that it is faster to check all logs.
    async fn younger_logs(&self, since_ms: i64) -> Result<Option<Vec<Log>>, Ending> {
        let mut newest: BTreeMap<Name, u64> = BTreeMap::new();
        let mut after = first_id(since_ms - OVERLAP_MS, NodeId(0), 0).max(1);
        for _ in 0..IMPORT_YOUNG_MAX / IMPORT_YOUNG_PAGE {
            let (from, limit) = (after.to_string(), IMPORT_YOUNG_PAGE.to_string());
            let query = [("pre", "1"), ("offset_message_id", &*from), ("limit", &*limit)];
            let page: ListPage<Message> = match self.source.get(&["cluster", "messages"], &query).await {
                Ok(page) => page,
                Err(SourceError::Refused { .. } | SourceError::TooLarge(_)) => return Ok(None),
                Err(err) => return Err(err.into()),
            };
            let last = page.data.iter().map(|message| message.message_id).max().unwrap_or(0);
            for message in page.data {
                let seq = newest.entry((message.channel_id, message.channel_type)).or_default();
                *seq = message.message_seq.max(*seq);
            }
            if last <= after {
                let log =
                    |((channel_id, channel_type), last_message_seq)| Log { channel_id, channel_type, last_message_seq, created_at: 0 };
                return Ok(Some(newest.into_iter().map(log).collect()));
            }
            after = last;
        }
        Ok(None)
    }

    async fn changed_channel(&self, (id, kind): Name) -> Result<(), Ending> {
        let number = kind.to_string();
        let query = [("channel_id", &*id), ("channel_type", &*number)];
        let mut rows = self.source.get::<ListPage<Channel>>(&["cluster", "channels"], &query).await?.data;
        // COMPAT: for a channel without a row, the original returns a row of zeros.
        rows.retain(|row| (&*row.channel_id, row.channel_type) == (&*id, kind) && self.fits(&row.channel_id));
        self.put_channels(&rows).await?;
        self.lists(id, kind).await
    }

    async fn changed_stream(&self, (channel_id, channel_type): Name, number: String) -> Result<(), Ending> {
        let kind = channel_type.to_string();
        let query = [("channel_id", &*channel_id), ("channel_type", &*kind), ("client_msg_no", &*number)];
        let seq = self.source.get::<Message>(&["message", "byclientmsgno"], &query).await?.message_seq;
        let old = Log { channel_id, channel_type, ..Log::default() };
        let messages = if seq == 0 { Vec::new() } else { self.old_messages(&old, seq, 1).await? };
        self.streams(&old, &messages).await
    }

    /// Reads the old server's metadata logs from the start, to import channel flags and conversation deletions. No list route returns these.
    pub(super) async fn history(&self, slots: &[Slot]) -> Result<(), Ending> {
        each(slots.to_vec(), self.at_once, |slot| async move {
            let mut after = Marks::default().after(&slot);
            while let Some((changes, last)) = self.next_changes(&slot, after).await? {
                self.put_details(&changes).await?;
                after = last;
            }
            Ok(())
        })
        .await
    }

    async fn put_details(&self, changes: &Changes) -> Result<(), Ending> {
        let deleted = changes.deleted.iter().filter_map(|((uid, (id, kind)), seq)| {
            let channel = pb::ChannelRef { id: base_id(&internal(id, *kind)?).to_owned(), r#type: (*kind).into() };
            Some((pb::ConversationKey { uid: uid.clone(), channel: Some(channel) }, u32::try_from(*seq).unwrap_or(u32::MAX)))
        });
        let (keys, seqs): (Vec<_>, Vec<_>) = deleted.unzip();
        let kinds = self.ours.kinds(&keys).await?;
        // Only chat conversations have messages to delete. A user who has left a channel may still have a command conversation for it.
        let chats = keys.into_iter().zip(seqs).zip(kinds).filter(|(_, kinds)| kinds & Kinds::Chat as i32 != 0);
        let deleted = chats.map(|((pb::ConversationKey { uid, channel }, seq), _)| {
            let (deleted, how) = (Some(seq), How::IfPresent.into());
            conversation(&uid, pb::ConversationChange { channel, kinds: Kinds::Chat.into(), deleted, how, ..Default::default() })
        });
        self.ours.write(&deleted.collect::<Vec<_>>()).await?;
        let names: Vec<(&Name, &Flags)> = changes.flags.iter().filter(|((id, _), _)| self.fits(id)).collect();
        let key = |(id, kind): &Name| pb::RowKey { table: pb::Table::ChannelInfo.into(), id: id.clone(), sub: (*kind).into() };
        let rows = self.ours.rows(names.iter().map(|(name, _)| key(name)).collect()).await?;
        let changed = names.into_iter().zip(rows).filter_map(|((name, flags), row)| {
            let old = pb::ChannelInfoRow::decode(&*row?).ok()?;
            let large = flags.large;
            let send_ban = flags.send_ban;
            let allow_stranger = flags.allow_stranger;
            // A mute of the old server has no end.
            let new = pb::ChannelInfoRow { large, send_ban, allow_stranger, muted: None, ..old.clone() };
            (new != old).then(|| put(base_id(&name.0), key(name), new.encode_to_vec()))
        });
        Ok(self.ours.write(&changed.collect::<Vec<_>>()).await?)
    }
}
