//! Reads and writes this node's data for an import. A daemon may restart during the import, so calls are retried until they succeed or are refused
//! permanently.
//!
//! Rows are written to the cluster daemon directly, not through the workers that own them. The workers would react to a change, for example by
//! creating conversations in which all messages are read. At the end of the import the workers drop their caches ([`Ours::forget`]).

use std::collections::HashSet;
use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::time::{Instant, sleep};
use wk_business::limits::{CHANGE_MEMBERS_MAX, CONVERSATIONS_PAGE, QUERIES_PAGE, ROWS_PAGE, SCAN_PAGE_MEMBERS};
use wk_business::node::owners::{OwnerError, Owners};
use wk_link::record::Stored;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::Code;
use wk_proto::cluster::v1::command::Change;
use wk_rpc::{CallError, ClusterData};
use wk_types::channel::base_id;
use wk_types::features;

use super::progress::Progress;
use crate::limits::{IMPORT_COMMANDS, IMPORT_PARALLEL_MAX, IMPORT_PATIENCE};

/// Shortest pause before a retry.
const PAUSE: Duration = Duration::from_millis(100);
/// Longest wait for the end of an upgrade. A node starts to accept imported messages 10 minutes after its upgrade.
const UPGRADE: Duration = Duration::from_secs(15 * 60);

/// Failed call to this node.
#[derive(Debug, thiserror::Error)]
pub(super) enum OursError {
    /// Nothing is written until there is free disk space.
    #[error("a disk of this node is nearly full")]
    Full,
    /// Retries have failed for [`IMPORT_PATIENCE`].
    #[error("requests to this node keep failing")]
    Silent(#[source] CallError),
    /// The refusal is permanent.
    #[error("this node refuses the request")]
    Refused(#[source] CallError),
    #[error("a worker of this node does not answer")]
    Worker(#[source] OwnerError),
    /// The node was upgraded, and can still go back to the previous release.
    #[error("this node cannot import until 10 minutes after its upgrade: look at `wkctl status`")]
    Older,
}

/// Access to this node.
#[derive(Debug, Clone)]
pub(super) struct Ours {
    data: ClusterData,
    owners: Owners,
    progress: Progress,
}

/// End of a log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Head {
    /// Sequence of the newest message; 0: the log is empty.
    pub(super) seq: u64,
    /// Id of the newest message.
    pub(super) id: i64,
    /// The log is closed for writing.
    pub(super) claimed: bool,
}

impl Ours {
    pub(super) fn new(data: ClusterData, owners: Owners, progress: Progress) -> Self {
        Self { data, owners, progress }
    }

    /// Waits until this node accepts imported messages.
    pub(super) async fn ready(&self) -> Result<(), OursError> {
        let first = Instant::now();
        self.data.ready().await;
        while self.data.features() < features::IMPORT {
            if first.elapsed() > UPGRADE {
                return Err(OursError::Older);
            }
            self.progress.trouble("this node cannot import until 10 minutes after its upgrade".to_owned());
            sleep(Duration::from_secs(1)).await;
            // Any request will do: each reply updates the known feature level of the cluster.
            drop(self.logs(vec![pb::ChannelRef { id: "any".to_owned(), r#type: 2 }]).await);
        }
        self.progress.trouble(String::new());
        Ok(())
    }

    async fn patiently<T, F>(&self, call: impl Fn() -> F) -> Result<T, OursError>
    where
        F: Future<Output = Result<T, CallError>>,
    {
        let first = Instant::now();
        loop {
            let err = match call().await {
                Ok(answer) => return Ok(answer),
                Err(err) if err.code() == Code::DiskFull => return Err(OursError::Full),
                Err(err) if !err.retryable() => return Err(OursError::Refused(err)),
                Err(err) => err,
            };
            if first.elapsed() > IMPORT_PATIENCE {
                return Err(OursError::Silent(err));
            }
            self.progress.trouble(format!("this node does not answer: {err}"));
            sleep(err.retry_after().max(PAUSE)).await;
        }
    }

    /// Reads rows, in the order of `keys`.
    pub(super) async fn rows(&self, keys: Vec<pb::RowKey>) -> Result<Vec<Option<Vec<u8>>>, OursError> {
        let queries = keys.into_iter().map(pb::query::Of::Row).collect();
        Ok(self.lookup(queries).await?.into_iter().map(|answer| answer.value).collect())
    }

    /// Reads the kinds (chat, commands) of these conversations ([`pb::Kinds`]), in the same order; 0: the conversation does not exist.
    pub(super) async fn kinds(&self, keys: &[pb::ConversationKey]) -> Result<Vec<i32>, OursError> {
        let answers = self.lookup(keys.iter().cloned().map(pb::query::Of::Conversation).collect()).await?;
        Ok(answers.into_iter().map(|answer| answer.conversation.map_or(0, |row| row.kinds)).collect())
    }

    /// Reads the ends of logs, in the order of `channels`.
    pub(super) async fn logs(&self, channels: Vec<pb::ChannelRef>) -> Result<Vec<Head>, OursError> {
        let answers = self.lookup(channels.into_iter().map(pb::query::Of::LastSeq).collect()).await?;
        Ok(answers.into_iter().map(|answer| Head { seq: answer.number, id: answer.message_id, claimed: answer.claimed }).collect())
    }

    async fn lookup(&self, queries: Vec<pb::query::Of>) -> Result<Vec<pb::Answer>, OursError> {
        let mut answers = Vec::with_capacity(queries.len());
        for part in queries.chunks(QUERIES_PAGE) {
            let part: Vec<pb::Query> = part.iter().map(|of| pb::Query { of: Some(of.clone()) }).collect();
            let call = || async {
                let answers = self.data.lookup(part.clone()).await?;
                match answers.iter().find_map(|answer| answer.error.clone()) {
                    Some(error) => Err(CallError::from(error)),
                    None => Ok(answers),
                }
            };
            answers.extend(self.patiently(call).await?);
        }
        Ok(answers)
    }

    /// Writes rows. Changes of one user or channel are applied in order.
    pub(super) async fn write(&self, commands: &[pb::Command]) -> Result<(), OursError> {
        for part in commands.chunks(IMPORT_COMMANDS) {
            self.patiently(|| self.data.propose(part.to_vec())).await?;
        }
        Ok(())
    }

    /// Reads all members of a list.
    pub(super) async fn members(&self, list: &pb::ListKey) -> Result<HashSet<String>, OursError> {
        let (mut members, mut after) = (HashSet::new(), String::new());
        loop {
            let request = pb::ScanRequest { list: Some(list.clone()), after, limit: SCAN_PAGE_MEMBERS };
            let page = self.patiently(|| self.data.scan(request.clone())).await?;
            let last = page.members.last().filter(|_| page.more).map(|member| member.uid.clone());
            members.extend(page.members.into_iter().map(|member| member.uid));
            let Some(last) = last else { return Ok(members) };
            after = last;
        }
    }

    /// Adds or removes members.
    pub(super) async fn change(&self, list: &pb::ListKey, add: bool, members: &[String]) -> Result<(), OursError> {
        let routing_id = list.channel.as_ref().map_or_else(String::new, |channel| base_id(&channel.id).to_owned());
        for part in members.chunks(CHANGE_MEMBERS_MAX) {
            let change = pb::ListChange { list: Some(list.clone()), members: part.to_vec() };
            let change = if add { Change::Add(change) } else { Change::Remove(change) };
            self.write(&[pb::Command { routing_id: routing_id.clone(), change: Some(change) }]).await?;
        }
        Ok(())
    }

    /// Reads all conversations of a user.
    pub(super) async fn conversations(&self, uid: &str) -> Result<Vec<pb::Conversation>, OursError> {
        let mut all: Vec<pb::Conversation> = Vec::new();
        loop {
            let after = all.last().and_then(|row| row.channel.clone());
            let page = self.patiently(|| self.data.conversations(uid, after.clone(), CONVERSATIONS_PAGE)).await?;
            let more = page.more && !page.conversations.is_empty();
            all.extend(page.conversations);
            if !more {
                return Ok(all);
            }
        }
    }

    /// Reads the stored events of streams, in the same order.
    pub(super) async fn events(&self, streams: Vec<pb::EventsOf>) -> Result<Vec<pb::Events>, OursError> {
        self.patiently(|| self.data.events(streams.clone())).await
    }

    /// Counts the members of channels, in the same order. Numbers above 1,000 are not exact.
    pub(super) async fn member_counts(&self, channels: Vec<pb::ChannelRef>) -> Result<Vec<u64>, OursError> {
        let list = |channel| pb::query::Of::Count(pb::ListKey { list: pb::List::Subscribers.into(), channel: Some(channel) });
        Ok(self.lookup(channels.into_iter().map(list).collect()).await?.into_iter().map(|answer| answer.number).collect())
    }

    /// Reads the id of the message with this sequence. `None`: there is no such message.
    pub(super) async fn message_id(&self, channel: &pb::ChannelRef, seq: u64) -> Result<Option<i64>, OursError> {
        let request = pb::ReadRequest { channel: Some(channel.clone()), first: seq, last: seq, limit: 1, newest: false };
        let reply = self.patiently(|| self.data.read(request.clone())).await?;
        Ok(Stored::read_all(&reply.records).ok().and_then(|all| Some(all.first()?.message.message_id)))
    }

    /// Stores messages, or closes or opens a log, depending on the request.
    pub(super) async fn import(&self, request: pb::ImportRequest) -> Result<pb::ImportReply, OursError> {
        self.patiently(|| self.data.import(request.clone())).await
    }

    /// Closes logs for writing, even if they have messages that are not from the old server.
    pub(super) async fn close(&self, channels: Vec<pb::ChannelRef>) -> Result<(), OursError> {
        let logs: Vec<_> = channels.iter().zip(self.logs(channels.clone()).await?).collect();
        for part in logs.chunks(IMPORT_PARALLEL_MAX) {
            try_join_all(part.iter().map(|(channel, head)| self.close_one(channel, *head))).await?;
        }
        Ok(())
    }

    async fn close_one(&self, channel: &pb::ChannelRef, mut head: Head) -> Result<(), OursError> {
        while !head.claimed {
            let reply = self.import(pb::ImportRequest { more: true, ..after(channel, head) }).await?;
            // If the log was not closed, a new message has arrived. Try again after it.
            head = Head { seq: reply.last_seq.into(), id: reply.last_id, claimed: reply.done };
        }
        Ok(())
    }

    /// Returns the ids of up to `limit` channels that an import has closed for writing. If there are fewer, this scans all channels.
    pub(super) async fn closed(&self, limit: usize) -> Result<Vec<String>, OursError> {
        let (mut after, mut closed) = (Vec::new(), Vec::new());
        while closed.len() < limit {
            let request = pb::ChannelsRequest { after, limit: ROWS_PAGE, claimed: true, ..pb::ChannelsRequest::default() };
            let page = self.patiently(|| self.data.channels(request.clone())).await?;
            for channel in page.channels {
                let id = base_id(&channel.id).to_owned();
                if !closed.contains(&id) {
                    closed.push(id);
                }
            }
            if page.next.is_empty() {
                break;
            }
            after = page.next;
        }
        closed.truncate(limit);
        Ok(closed)
    }

    /// Opens all logs that an import has closed for writing; returns how many there were.
    pub(super) async fn open_all(&self) -> Result<usize, OursError> {
        let (mut after, mut opened) = (Vec::new(), 0);
        loop {
            let request = pb::ChannelsRequest { after, limit: ROWS_PAGE, claimed: true, ..pb::ChannelsRequest::default() };
            let page = self.patiently(|| self.data.channels(request.clone())).await?;
            let logs: Vec<_> = page.channels.iter().zip(self.logs(page.channels.clone()).await?).collect();
            for part in logs.chunks(IMPORT_PARALLEL_MAX) {
                let open = try_join_all(part.iter().map(|(channel, head)| self.open(channel, *head))).await?;
                opened += open.into_iter().filter(|has_opened| *has_opened).count();
            }
            if page.next.is_empty() {
                return Ok(opened);
            }
            after = page.next;
        }
    }

    /// Opens a log for writing. False: it was already open, or has changed in the meantime.
    pub(super) async fn open(&self, channel: &pb::ChannelRef, head: Head) -> Result<bool, OursError> {
        let request = pb::ImportRequest { more: false, ..after(channel, head) };
        Ok(head.claimed && self.import(request).await?.done)
    }

    /// Makes the workers drop their caches.
    pub(super) async fn forget(&self) -> Result<(), OursError> {
        let first = Instant::now();
        loop {
            let told = async {
                self.owners.forget().await?;
                self.owners.reload_system_uids().await
            };
            match told.await {
                Ok(()) => return Ok(()),
                Err(err) if first.elapsed() > IMPORT_PATIENCE => return Err(OursError::Worker(err)),
                Err(err) => self.progress.trouble(format!("a worker of this node does not answer: {err}")),
            }
        }
    }
}

/// Creates an import request that applies only if the log still ends at `head`.
pub(super) fn after(channel: &pb::ChannelRef, head: Head) -> pb::ImportRequest {
    pb::ImportRequest {
        channel: Some(channel.clone()),
        after_seq: u32::try_from(head.seq).unwrap_or(u32::MAX),
        after_id: head.id,
        ..pb::ImportRequest::default()
    }
}
