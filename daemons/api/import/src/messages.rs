//! Imports message logs. Messages keep their sequences, ids and times. An interrupted import of a log continues after the newest message
//! that is stored here.

use wk_business::text::unix_ms;
use wk_proto::cluster::v1 as pb;
use wk_types::ChannelType;

use super::answers::{Channel, Log, Message};
use super::check::LACKS;
use super::ours::{Head, after};
use super::people::internal;
use super::prints::Print;
use super::progress::What;
use super::record::Unfit;
use super::retention;
use super::run::{Ending, Run, each};
use super::source::{ListPosition, SourceError};
use crate::limits::{IMPORT_MESSAGES, IMPORT_MESSAGES_MAX};

const BOTH: &str = "channels in which both servers have messages of their own";

/// A channel's message log on the old server, together with the matching channel on this server.
pub(super) struct Both {
    pub(super) old: Log,
    /// The channel on this server.
    pub(super) channel: pb::ChannelRef,
}

impl Both {
    /// `None`: the log is empty, or its id is not valid on this server.
    pub(super) fn of(old: Log) -> Option<Self> {
        let id = internal(&old.channel_id, old.channel_type).filter(|_| old.last_message_seq > 0)?;
        Some(Self { channel: pb::ChannelRef { id, r#type: old.channel_type.into() }, old })
    }

    /// Fingerprint which records that the old log is imported up to this sequence.
    fn print(&self, seq: u64) -> Print {
        Print::new("log", &self.channel.id, self.channel.r#type.into(), &seq.to_string())
    }
}

impl Run {
    /// Reads the next page of the logs whose leader is `node` in the old cluster. Returns each log together with its current end on this server.
    pub(super) async fn next_logs(&self, node: u64, place: &mut ListPosition) -> Result<Option<Vec<(Both, Head)>>, Ending> {
        let node = node.to_string();
        let path = ["cluster", "nodes", &*node, "channels"];
        let Some(logs) = self.source.next::<Log>(&path, place).await? else { return Ok(None) };
        let logs: Vec<Both> = logs.into_iter().filter_map(Both::of).collect();
        let heads = self.ours.logs(logs.iter().map(|log| log.channel.clone()).collect()).await?;
        Ok(Some(logs.into_iter().zip(heads).collect()))
    }

    /// Blocks writes to logs that still lack messages, so that no new message is stored after a gap. A log stays writable if its newest message on
    /// this server is not in the old log.
    pub(super) async fn claim(&self, node: u64, mut place: ListPosition) -> Result<(), Ending> {
        while let Some(mut logs) = self.next_logs(node, &mut place).await? {
            let count = |logs: &[(Both, Head)]| logs.iter().map(|(log, _)| log.old.last_message_seq).sum::<u64>();
            self.progress.there(What::Messages, usize::try_from(count(&logs)).unwrap_or(usize::MAX));
            let over = logs.iter().map(|(log, _)| retention::over(&self.retention, &log.old, unix_ms())).sum::<u64>();
            self.progress.there(What::OverLimit, usize::try_from(over).unwrap_or(usize::MAX));
            logs.retain(|(log, head)| head.seq < log.old.last_message_seq);
            let missing = logs.iter().map(|(log, head)| log.old.last_message_seq - head.seq).sum::<u64>();
            self.saved.lock().missing += missing;
            if !self.dry {
                each(logs, self.at_once, |(log, head)| self.claim_one(log, head)).await?;
            }
            self.reached(&place).await?;
        }
        Ok(())
    }

    /// Closes all imported channels for writing, including those that are complete or have no messages yet.
    pub(super) async fn close_all(&self) -> Result<(), Ending> {
        let nodes = self.saved.lock().nodes.clone();
        for node in nodes {
            let mut place = ListPosition::default();
            while let Some(logs) = self.next_logs(node, &mut place).await? {
                self.ours.close(logs.into_iter().map(|(log, _)| log.channel).collect()).await?;
            }
        }
        let mut place = ListPosition::default();
        while let Some(channels) = self.source.next::<Channel>(&["cluster", "channels"], &mut place).await? {
            let name = |channel: Channel| {
                let (id, kind) = (internal(&channel.channel_id, channel.channel_type)?, channel.channel_type);
                (ChannelType(kind) != ChannelType::PERSON).then(|| pb::ChannelRef { id, r#type: kind.into() })
            };
            self.ours.close(channels.into_iter().filter_map(name).collect()).await?;
        }
        Ok(())
    }

    async fn claim_one(&self, log: Both, head: Head) -> Result<(), Ending> {
        if !head.claimed && (head.seq == 0 || self.page(&log, head, 1).await?.is_some()) {
            self.ours.import(pb::ImportRequest { more: true, ..after(&log.channel, head) }).await?;
        }
        self.progress.done(1);
        Ok(())
    }

    /// Imports the missing messages.
    pub(super) async fn messages(&self, node: u64, mut place: ListPosition) -> Result<(), Ending> {
        while let Some(logs) = self.next_logs(node, &mut place).await? {
            each(logs, self.at_once, |(log, head)| self.log(log, head)).await?;
            self.reached(&place).await?;
        }
        Ok(())
    }

    pub(super) async fn log(&self, log: Both, mut head: Head) -> Result<(), Ending> {
        let last = log.old.last_message_seq;
        if head.seq >= last && !self.prints.is_same(log.print(last)) && !self.is_prefix(&log).await? {
            self.progress.left(BOTH, &log.old.channel_id);
            return Ok(());
        }
        // `read` is the position in the old log. It can be ahead of `head`, because some messages cannot be imported.
        let (mut read, mut limit) = (head, IMPORT_MESSAGES);
        while read.seq < last {
            let one = if read.id == 0 { 1 } else { 2 };
            let page = match self.page(&log, read, limit.max(one)).await {
                Err(Ending::Source(SourceError::TooLarge(_))) if limit > one => {
                    limit = (limit / 4).max(one);
                    continue;
                }
                Err(Ending::Source(SourceError::TooLarge(_))) => {
                    self.progress.left(Unfit::Long.text(), &format!("{} {}", log.old.channel_id, read.seq + 1));
                    read = Head { seq: read.seq + 1, id: 0, ..read };
                    continue;
                }
                page => page?,
            };
            let Some(messages) = page else {
                self.progress.left(BOTH, &log.old.channel_id);
                break;
            };
            let Some(newest) = messages.last() else {
                self.progress.left(LACKS, &format!("{} {}", log.old.channel_id, read.seq + 1));
                break;
            };
            let (stands, is_whole) = self.take(&log, head, &messages, newest.message_seq >= last).await?;
            (head, read) = (stands, if is_whole { Head { seq: newest.message_seq, id: newest.message_id, ..stands } } else { stands });
            self.prints.keep(log.print(head.seq));
            limit = (limit * 2).min(IMPORT_MESSAGES_MAX);
        }
        if !self.hold {
            self.ours.open(&log.channel, head).await?;
        }
        Ok(())
    }

    /// Whether the newest message of the old log is also in the log here.
    async fn is_prefix(&self, log: &Both) -> Result<bool, Ending> {
        let seq = log.old.last_message_seq;
        let theirs = self.old_messages(&log.old, seq, 1).await?;
        let is_same = theirs.first().map(|last| last.message_id) == self.ours.message_id(&log.channel, seq).await?;
        if is_same {
            self.prints.keep(log.print(seq));
        }
        Ok(is_same)
    }

    /// Reads the messages of the old log that follow `read`. `None`: the old log has another message at this position.
    ///
    /// COMPAT: the first message of each answer lacks its flags, so each request begins with a message that was already read. That is not possible if
    /// `read.id` is 0: at the start of a log, and after a message that was too large to read. In these two cases the next message is stored without
    /// its flags.
    async fn page(&self, log: &Both, read: Head, limit: usize) -> Result<Option<Vec<Message>>, Ending> {
        if read.id == 0 {
            return Ok(Some(self.old_messages(&log.old, read.seq + 1, limit).await?));
        }
        let mut messages = self.old_messages(&log.old, read.seq, limit).await?;
        let fits = messages.first().is_some_and(|first| (first.message_seq, first.message_id) == (read.seq, read.id));
        Ok(fits.then(|| messages.split_off(1)))
    }
}
