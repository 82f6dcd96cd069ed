//! Imports message logs. Messages keep their sequences, ids and times. An interrupted import of a log continues after
//! the newest message that is stored here.

use wk_base::clock::unix_ms;
use wk_proto::cluster::v1 as pb;
use wk_types::ChannelType;

use super::convert::SkipReason;
use super::fingerprints::Fingerprint;
use super::progress::Category;
use super::responses::{Channel, ChannelLog, Message};
use super::retention;
use super::run::{ImportError, ImportRun, try_for_each};
use super::source::{ListPosition, SourceError};
use super::target::{LogHead, request_after};
use super::users::to_internal_id;
use super::verify::MESSAGES_MISSING;
use crate::limits::{IMPORT_MESSAGES_INITIAL, IMPORT_MESSAGES_MAX};

const LOGS_DIVERGED: &str = "channels in which both servers have messages of their own";

/// A channel's message log on the old server, together with the matching channel on this server.
pub(super) struct LogPair {
    pub(super) source_log: ChannelLog,
    /// The channel on this server.
    pub(super) channel: pb::ChannelRef,
}

impl LogPair {
    /// `None`: the log is empty, or its id is not valid on this server.
    pub(super) fn new(source_log: ChannelLog) -> Option<Self> {
        let id = to_internal_id(&source_log.channel_id, source_log.channel_type)
            .filter(|_| source_log.last_message_seq > 0)?;
        Some(Self { channel: pb::ChannelRef { id, r#type: source_log.channel_type.into() }, source_log })
    }

    /// Fingerprint which records that the old log is imported up to this sequence.
    fn fingerprint(&self, seq: u64) -> Fingerprint {
        Fingerprint::new("log", &self.channel.id, self.channel.r#type.into(), &seq.to_string())
    }
}

impl ImportRun {
    /// Reads the next page of the logs whose leader is `node` in the old cluster. Returns each log together with its
    /// current end on this server.
    pub(super) async fn next_logs(
        &self,
        node: u64,
        position: &mut ListPosition,
    ) -> Result<Option<Vec<(LogPair, LogHead)>>, ImportError> {
        let node = node.to_string();
        let path = ["cluster", "nodes", &*node, "channels"];
        let Some(logs) = self.source.next_page::<ChannelLog>(&path, position).await? else { return Ok(None) };
        let logs: Vec<LogPair> = logs.into_iter().filter_map(LogPair::new).collect();
        let heads = self.target.log_heads(logs.iter().map(|log| log.channel.clone()).collect()).await?;
        Ok(Some(logs.into_iter().zip(heads).collect()))
    }

    /// Blocks writes to logs that still lack messages, so that no new message is stored after a gap. A log stays
    /// writable if its newest message on this server is not in the old log.
    pub(super) async fn claim_logs(&self, node: u64, mut position: ListPosition) -> Result<(), ImportError> {
        while let Some(mut logs) = self.next_logs(node, &mut position).await? {
            let count_messages =
                |logs: &[(LogPair, LogHead)]| logs.iter().map(|(log, _)| log.source_log.last_message_seq).sum::<u64>();
            self.progress.add_found(Category::Messages, usize::try_from(count_messages(&logs)).unwrap_or(usize::MAX));
            let over_retention = logs
                .iter()
                .map(|(log, _)| retention::estimate_over_limit(&self.retention, &log.source_log, unix_ms()))
                .sum::<u64>();
            self.progress.add_found(Category::OverRetention, usize::try_from(over_retention).unwrap_or(usize::MAX));
            logs.retain(|(log, head)| head.seq < log.source_log.last_message_seq);
            let missing_messages =
                logs.iter().map(|(log, head)| log.source_log.last_message_seq - head.seq).sum::<u64>();
            self.checkpoint.lock().missing_messages += missing_messages;
            if !self.is_dry_run {
                try_for_each(logs, self.concurrency, |(log, head)| self.claim_log(log, head)).await?;
            }
            self.save_position(&position).await?;
        }
        Ok(())
    }

    /// Closes all imported channels for writing, including those that are complete or have no messages yet.
    pub(super) async fn close_all(&self) -> Result<(), ImportError> {
        let nodes = self.checkpoint.lock().nodes.clone();
        for node in nodes {
            let mut position = ListPosition::default();
            while let Some(logs) = self.next_logs(node, &mut position).await? {
                self.target.close_logs(logs.into_iter().map(|(log, _)| log.channel).collect()).await?;
            }
        }
        let mut position = ListPosition::default();
        while let Some(channels) = self.source.next_page::<Channel>(&["cluster", "channels"], &mut position).await? {
            let to_channel_ref = |channel: Channel| {
                let (id, kind) = (to_internal_id(&channel.channel_id, channel.channel_type)?, channel.channel_type);
                (ChannelType(kind) != ChannelType::PERSON).then(|| pb::ChannelRef { id, r#type: kind.into() })
            };
            self.target.close_logs(channels.into_iter().filter_map(to_channel_ref).collect()).await?;
        }
        Ok(())
    }

    async fn claim_log(&self, log: LogPair, head: LogHead) -> Result<(), ImportError> {
        if !head.is_closed && (head.seq == 0 || self.fetch_page(&log, head, 1).await?.is_some()) {
            self.target.import(pb::ImportRequest { more: true, ..request_after(&log.channel, head) }).await?;
        }
        self.progress.add_done(1);
        Ok(())
    }

    /// Imports the missing messages.
    pub(super) async fn import_messages(&self, node: u64, mut position: ListPosition) -> Result<(), ImportError> {
        while let Some(logs) = self.next_logs(node, &mut position).await? {
            try_for_each(logs, self.concurrency, |(log, head)| self.import_log(log, head)).await?;
            self.save_position(&position).await?;
        }
        Ok(())
    }

    pub(super) async fn import_log(&self, log: LogPair, mut head: LogHead) -> Result<(), ImportError> {
        let last_seq = log.source_log.last_message_seq;
        if head.seq >= last_seq
            && !self.fingerprints.is_unchanged(log.fingerprint(last_seq))
            && !self.is_prefix(&log).await?
        {
            self.progress.skipped(LOGS_DIVERGED, &log.source_log.channel_id);
            return Ok(());
        }
        // `cursor` is the position in the old log. It can be ahead of `head`, because some messages cannot be imported.
        let (mut cursor, mut limit) = (head, IMPORT_MESSAGES_INITIAL);
        while cursor.seq < last_seq {
            let limit_min = if cursor.message_id == 0 { 1 } else { 2 };
            let page = match self.fetch_page(&log, cursor, limit.max(limit_min)).await {
                Err(ImportError::Source(SourceError::TooLarge(_))) if limit > limit_min => {
                    limit = (limit / 4).max(limit_min);
                    continue;
                }
                Err(ImportError::Source(SourceError::TooLarge(_))) => {
                    self.progress.skipped(
                        SkipReason::TooLong.text(),
                        &format!("{} {}", log.source_log.channel_id, cursor.seq + 1),
                    );
                    cursor = LogHead { seq: cursor.seq + 1, message_id: 0, ..cursor };
                    continue;
                }
                page => page?,
            };
            let Some(messages) = page else {
                self.progress.skipped(LOGS_DIVERGED, &log.source_log.channel_id);
                break;
            };
            let Some(newest) = messages.last() else {
                self.progress.skipped(MESSAGES_MISSING, &format!("{} {}", log.source_log.channel_id, cursor.seq + 1));
                break;
            };
            let (new_head, is_complete) =
                self.store_messages(&log, head, &messages, newest.message_seq >= last_seq).await?;
            (head, cursor) = (
                new_head,
                if is_complete {
                    LogHead { seq: newest.message_seq, message_id: newest.message_id, ..new_head }
                } else {
                    new_head
                },
            );
            self.fingerprints.insert(log.fingerprint(head.seq));
            limit = (limit * 2).min(IMPORT_MESSAGES_MAX);
        }
        if !self.hold {
            self.target.open_log(&log.channel, head).await?;
        }
        Ok(())
    }

    /// Whether the newest message of the old log is also in the log here.
    async fn is_prefix(&self, log: &LogPair) -> Result<bool, ImportError> {
        let seq = log.source_log.last_message_seq;
        let remote = self.fetch_messages(&log.source_log, seq, 1).await?;
        let is_same =
            remote.first().map(|last| last.message_id) == self.target.message_id_at(&log.channel, seq).await?;
        if is_same {
            self.fingerprints.insert(log.fingerprint(seq));
        }
        Ok(is_same)
    }

    /// Reads the messages of the old log that follow `cursor`. `None`: the old log has another message at this
    /// position.
    ///
    /// COMPAT: the first message of each response lacks its flags, so each request begins with a message that was
    /// already read. That is not possible if `read.id` is 0: at the start of a log, and after a message that was too
    /// large to read. In these two cases the next message is stored without its flags.
    async fn fetch_page(
        &self,
        log: &LogPair,
        cursor: LogHead,
        limit: usize,
    ) -> Result<Option<Vec<Message>>, ImportError> {
        if cursor.message_id == 0 {
            return Ok(Some(self.fetch_messages(&log.source_log, cursor.seq + 1, limit).await?));
        }
        let mut messages = self.fetch_messages(&log.source_log, cursor.seq, limit).await?;
        let is_contiguous = messages
            .first()
            .is_some_and(|first| (first.message_seq, first.message_id) == (cursor.seq, cursor.message_id));
        Ok(is_contiguous.then(|| messages.split_off(1)))
    }
}
