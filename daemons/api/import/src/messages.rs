//! Imports the messages of channels. Messages keep their sequences, ids and times. An interrupted import of a channel
//! continues after the newest message that is stored here.

use wk_os::clock::unix_ms;
use wk_proto::cluster::v1 as pb;
use wk_proto::search_plugin;
use wk_types::ChannelType;

use super::convert::SkipReason;
use super::fingerprints::Fingerprint;
use super::progress::Category;
use super::responses::{Channel, Message, SourceChannel};
use super::retention;
use super::run::{ImportError, ImportRun, try_for_each};
use super::source::{ListPosition, SourceError};
use super::target::{ChannelHead, import_request_after};
use super::users::to_internal_id;
use super::verify::MESSAGES_MISSING;
use crate::limits::{IMPORT_MESSAGES_INITIAL, IMPORT_MESSAGES_MAX};

const CHANNELS_DIVERGED: &str = "channels in which both servers have messages of their own";

/// A channel on the old server, together with the matching channel on this server.
pub(super) struct ChannelPair {
    pub(super) source: SourceChannel,
    /// The channel on this server.
    pub(super) target: pb::ChannelRef,
}

impl ChannelPair {
    /// `None`: the channel is empty, or its id is not valid on this server.
    pub(super) fn new(source: SourceChannel) -> Option<Self> {
        if source.last_message_seq == 0 {
            return None;
        }
        let id = to_internal_id(&source.channel_id, source.channel_type)?;
        Some(Self { target: pb::ChannelRef { id, r#type: source.channel_type.into() }, source })
    }

    /// Fingerprint which records that the old channel is imported up to this sequence.
    fn fingerprint(&self, seq: u64) -> Fingerprint {
        Fingerprint::new("log", &self.target.id, self.target.r#type.into(), &seq.to_string())
    }
}

impl ImportRun {
    /// Reads the next page of the channels whose leader is `node` in the old cluster. Returns each channel together
    /// with its current end on this server.
    pub(super) async fn next_channel_pairs(
        &self,
        node: u64,
        position: &mut ListPosition,
    ) -> Result<Option<Vec<(ChannelPair, ChannelHead)>>, ImportError> {
        let node = node.to_string();
        let path = ["cluster", "nodes", &*node, "channels"];
        let Some(page) = self.source.next_page::<SourceChannel>(&path, position).await? else { return Ok(None) };
        let pairs: Vec<ChannelPair> = page.into_iter().filter_map(ChannelPair::new).collect();
        let heads = self.target.channel_heads(pairs.iter().map(|pair| pair.target.clone()).collect()).await?;
        Ok(Some(pairs.into_iter().zip(heads).collect()))
    }

    /// Blocks writes to channels that still lack messages, so that no new message is stored after a gap. A channel
    /// stays writable if its newest message on this server is not in the old channel.
    pub(super) async fn close_incomplete_channels(
        &self,
        node: u64,
        mut position: ListPosition,
    ) -> Result<(), ImportError> {
        while let Some(mut pairs) = self.next_channel_pairs(node, &mut position).await? {
            let message_count = pairs.iter().map(|(pair, _)| pair.source.last_message_seq).sum::<u64>();
            self.progress.add_found(Category::Messages, usize::try_from(message_count).unwrap_or(usize::MAX));
            let over_retention = pairs
                .iter()
                .map(|(pair, _)| retention::estimate_over_limit(&self.retention, &pair.source, unix_ms()))
                .sum::<u64>();
            self.progress.add_found(Category::OverRetention, usize::try_from(over_retention).unwrap_or(usize::MAX));
            pairs.retain(|(pair, head)| head.seq < pair.source.last_message_seq);
            let missing_messages =
                pairs.iter().map(|(pair, head)| pair.source.last_message_seq - head.seq).sum::<u64>();
            self.checkpoint.lock().missing_messages += missing_messages;
            if !self.is_dry_run {
                try_for_each(pairs, self.concurrency, |(pair, head)| self.close_unless_diverged(pair, head)).await?;
            }
            self.save_position(&position).await?;
        }
        Ok(())
    }

    /// Closes all imported channels for writing, including those that are complete or have no messages yet.
    pub(super) async fn close_all_channels(&self) -> Result<(), ImportError> {
        let nodes = self.checkpoint.lock().nodes.clone();
        for node in nodes {
            let mut position = ListPosition::default();
            while let Some(pairs) = self.next_channel_pairs(node, &mut position).await? {
                self.target.close_channels(pairs.into_iter().map(|(pair, _)| pair.target).collect()).await?;
            }
        }
        let mut position = ListPosition::default();
        while let Some(channels) = self.source.next_page::<Channel>(&["cluster", "channels"], &mut position).await? {
            let mut to_close = Vec::new();
            for channel in channels {
                if ChannelType(channel.channel_type) != ChannelType::PERSON
                    && let Some(id) = to_internal_id(&channel.channel_id, channel.channel_type)
                {
                    to_close.push(pb::ChannelRef { id, r#type: channel.channel_type.into() });
                }
            }
            self.target.close_channels(to_close).await?;
        }
        Ok(())
    }

    async fn close_unless_diverged(&self, pair: ChannelPair, head: ChannelHead) -> Result<(), ImportError> {
        if !head.is_closed && (head.seq == 0 || self.fetch_page(&pair, head, 1).await?.is_some()) {
            self.target.import(pb::ImportRequest { more: true, ..import_request_after(&pair.target, head) }).await?;
        }
        self.progress.add_done(1);
        Ok(())
    }

    /// Imports the missing messages.
    pub(super) async fn import_messages(&self, node: u64, mut position: ListPosition) -> Result<(), ImportError> {
        self.target.write(&[search_plugin::Row::Imported.to_command("1")]).await?;
        while let Some(pairs) = self.next_channel_pairs(node, &mut position).await? {
            try_for_each(pairs, self.concurrency, |(pair, head)| self.import_channel_messages(pair, head)).await?;
            self.save_position(&position).await?;
        }
        Ok(())
    }

    pub(super) async fn import_channel_messages(
        &self,
        pair: ChannelPair,
        mut head: ChannelHead,
    ) -> Result<(), ImportError> {
        let last_seq = pair.source.last_message_seq;
        if head.seq >= last_seq
            && !self.fingerprints.is_unchanged(pair.fingerprint(last_seq))
            && !self.is_source_prefix_of_target(&pair).await?
        {
            self.progress.record_skipped(CHANNELS_DIVERGED, &pair.source.channel_id);
            return Ok(());
        }
        // `cursor` is the position in the old channel. It can be ahead of `head`, because some messages cannot be
        // imported.
        let mut cursor = head;
        let mut limit = IMPORT_MESSAGES_INITIAL;
        while cursor.seq < last_seq {
            let limit_min = if cursor.message_id == 0 { 1 } else { 2 };
            let page = match self.fetch_page(&pair, cursor, limit.max(limit_min)).await {
                Err(ImportError::Source(SourceError::TooLarge(_))) if limit > limit_min => {
                    limit = (limit / 4).max(limit_min);
                    continue;
                }
                Err(ImportError::Source(SourceError::TooLarge(_))) => {
                    self.progress.record_skipped(
                        SkipReason::TooLong.text(),
                        &format!("{} {}", pair.source.channel_id, cursor.seq + 1),
                    );
                    cursor = ChannelHead { seq: cursor.seq + 1, message_id: 0, ..cursor };
                    continue;
                }
                page => page?,
            };
            let Some(messages) = page else {
                self.progress.record_skipped(CHANNELS_DIVERGED, &pair.source.channel_id);
                break;
            };
            let Some(newest) = messages.last() else {
                self.progress
                    .record_skipped(MESSAGES_MISSING, &format!("{} {}", pair.source.channel_id, cursor.seq + 1));
                break;
            };
            let (new_head, is_complete) =
                self.store_messages(&pair, head, &messages, newest.message_seq >= last_seq).await?;
            (head, cursor) = (
                new_head,
                if is_complete {
                    ChannelHead { seq: newest.message_seq, message_id: newest.message_id, ..new_head }
                } else {
                    new_head
                },
            );
            self.fingerprints.insert(pair.fingerprint(head.seq));
            limit = (limit * 2).min(IMPORT_MESSAGES_MAX);
        }
        if !self.keep_closed {
            self.target.open_channel(&pair.target, head).await?;
        }
        Ok(())
    }

    /// Whether the newest message of the old channel is also in the channel here.
    async fn is_source_prefix_of_target(&self, pair: &ChannelPair) -> Result<bool, ImportError> {
        let seq = pair.source.last_message_seq;
        let remote = self.fetch_messages(&pair.source, seq, 1).await?;
        let is_same =
            remote.first().map(|last| last.message_id) == self.target.message_id_at(&pair.target, seq).await?;
        if is_same {
            self.fingerprints.insert(pair.fingerprint(seq));
        }
        Ok(is_same)
    }

    /// Reads the messages of the old channel that follow `cursor`. `None`: the old channel has another message at this
    /// position.
    ///
    /// COMPAT: the first message of each response lacks its flags, so each request begins with a message that was
    /// already read. That is not possible if `cursor.message_id` is 0: at the start of a channel, and after a message
    /// that was too large to read. In these two cases the next message is stored without its flags.
    async fn fetch_page(
        &self,
        pair: &ChannelPair,
        cursor: ChannelHead,
        limit: usize,
    ) -> Result<Option<Vec<Message>>, ImportError> {
        if cursor.message_id == 0 {
            return Ok(Some(self.fetch_messages(&pair.source, cursor.seq + 1, limit).await?));
        }
        let mut messages = self.fetch_messages(&pair.source, cursor.seq, limit).await?;
        let is_contiguous = messages
            .first()
            .is_some_and(|first| (first.message_seq, first.message_id) == (cursor.seq, cursor.message_id));
        Ok(is_contiguous.then(|| messages.split_off(1)))
    }
}
