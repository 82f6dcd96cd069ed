//! Reads and writes this node's data for an import. A daemon may restart during the import, so calls are retried until
//! they succeed or are refused permanently.
//!
//! Rows are written to the cluster daemon directly, not through the workers that own them. The workers would react to a
//! change, for example by creating conversations in which all messages are read. At the end of the import the workers
//! drop their caches ([`Target::invalidate_caches`]).

use std::collections::HashSet;
use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::time::{Instant, sleep};
use wk_business::limits::{
    CONVERSATIONS_PAGE_SIZE, MEMBERS_PER_CHANGE_MAX, QUERIES_PER_LOOKUP, ROWS_PAGE_SIZE, SCAN_PAGE_MEMBERS,
};
use wk_business::node::owners::{OwnerError, Owners};
use wk_link::record::StoredMessage;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::Code;
use wk_proto::cluster::v1::command::Change;
use wk_rpc::{CallError, ClusterDataClient};
use wk_telemetry::OkOrReport as _;
use wk_types::channel::strip_cmd_suffix;
use wk_types::features;

use super::progress::Progress;
use crate::limits::{IMPORT_BATCH_COMMANDS, IMPORT_CONCURRENCY_MAX, IMPORT_RETRY_TIMEOUT};

/// Shortest delay before a retry.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
/// Longest wait for the end of an upgrade. A node starts to accept imported messages 10 minutes after its upgrade.
const UPGRADE_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// Failed call to this node.
#[derive(Debug, thiserror::Error)]
pub(super) enum TargetError {
    /// Nothing is written until there is free disk space.
    #[error("a disk of this node is nearly full")]
    DiskFull,
    /// Retries have failed for [`IMPORT_RETRY_TIMEOUT`].
    #[error("requests to this node keep failing")]
    Unresponsive(#[source] CallError),
    /// The refusal is permanent.
    #[error("this node refuses the request")]
    Refused(#[source] CallError),
    #[error("a worker of this node does not answer")]
    Worker(#[source] OwnerError),
    /// The node was upgraded, and can still go back to the previous release.
    #[error("this node cannot import until 10 minutes after its upgrade: look at `wkctl status`")]
    UpgradePending,
}

/// Access to this node.
#[derive(Debug, Clone)]
pub(super) struct Target {
    cluster: ClusterDataClient,
    owners: Owners,
    progress: Progress,
}

/// End of a channel.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ChannelHead {
    /// Sequence of the newest message; 0: the channel is empty.
    pub(super) seq: u64,
    /// Id of the newest message.
    pub(super) message_id: i64,
    /// The channel is closed for writing.
    pub(super) is_closed: bool,
}

impl Target {
    pub(super) fn new(cluster: ClusterDataClient, owners: Owners, progress: Progress) -> Self {
        Self { cluster, owners, progress }
    }

    /// Waits until this node accepts imported messages.
    pub(super) async fn wait_ready(&self) -> Result<(), TargetError> {
        let started = Instant::now();
        self.cluster.ready().await;
        while self.cluster.feature_level() < features::LEVEL_IMPORT {
            if started.elapsed() > UPGRADE_TIMEOUT {
                return Err(TargetError::UpgradePending);
            }
            self.progress.set_problem("this node cannot import until 10 minutes after its upgrade".to_owned());
            sleep(Duration::from_secs(1)).await;
            // Any request will do: each reply updates the known feature level of the cluster.
            drop(self.channel_heads(vec![pb::ChannelRef { id: "any".to_owned(), r#type: 2 }]).await);
        }
        self.progress.set_problem(String::new());
        Ok(())
    }

    async fn with_retries<T, F>(&self, call: impl Fn() -> F) -> Result<T, TargetError>
    where
        F: Future<Output = Result<T, CallError>>,
    {
        let started = Instant::now();
        loop {
            let err = match call().await {
                Ok(response) => return Ok(response),
                Err(err) if err.code() == Code::DiskFull => return Err(TargetError::DiskFull),
                Err(err) if !err.is_retryable() => return Err(TargetError::Refused(err)),
                Err(err) => err,
            };
            if started.elapsed() > IMPORT_RETRY_TIMEOUT {
                return Err(TargetError::Unresponsive(err));
            }
            self.progress.set_problem(format!("this node does not answer: {err}"));
            sleep(err.retry_after().max(RETRY_DELAY_MIN)).await;
        }
    }

    /// Reads rows, in the order of `keys`.
    pub(super) async fn read_rows(&self, keys: Vec<pb::RowKey>) -> Result<Vec<Option<Vec<u8>>>, TargetError> {
        let queries = keys.into_iter().map(pb::query::Kind::Row).collect();
        Ok(self.lookup(queries).await?.into_iter().map(|response| response.value).collect())
    }

    /// Reads these conversations, in the same order.
    pub(super) async fn conversations(
        &self,
        keys: &[pb::ConversationKey],
    ) -> Result<Vec<Option<pb::Conversation>>, TargetError> {
        let responses = self.lookup(keys.iter().cloned().map(pb::query::Kind::Conversation).collect()).await?;
        Ok(responses.into_iter().map(|response| response.conversation).collect())
    }

    /// Whether conversations can record a membership.
    pub(super) fn has_memberships(&self) -> bool {
        self.cluster.feature_level() >= features::LEVEL_CHAT_STATE
    }

    /// Reads the kinds (chat, commands) of these conversations ([`pb::Kinds`]), in the same order; 0: the conversation
    /// does not exist.
    pub(super) async fn conversation_kinds(&self, keys: &[pb::ConversationKey]) -> Result<Vec<i32>, TargetError> {
        Ok(self.conversations(keys).await?.into_iter().map(|row| row.map_or(0, |row| row.kinds)).collect())
    }

    /// Reads the ends of channels, in the order of `channels`.
    pub(super) async fn channel_heads(&self, channels: Vec<pb::ChannelRef>) -> Result<Vec<ChannelHead>, TargetError> {
        let responses = self.lookup(channels.into_iter().map(pb::query::Kind::LastSeq).collect()).await?;
        Ok(responses
            .into_iter()
            .map(|response| ChannelHead {
                seq: response.number,
                message_id: response.message_id,
                is_closed: response.claimed,
            })
            .collect())
    }

    async fn lookup(&self, queries: Vec<pb::query::Kind>) -> Result<Vec<pb::QueryResult>, TargetError> {
        let mut responses = Vec::with_capacity(queries.len());
        for chunk in queries.chunks(QUERIES_PER_LOOKUP) {
            let chunk: Vec<pb::Query> = chunk.iter().map(|query| pb::Query { kind: Some(query.clone()) }).collect();
            responses.extend(self.with_retries(|| self.lookup_once(chunk.clone())).await?);
        }
        Ok(responses)
    }

    async fn lookup_once(&self, queries: Vec<pb::Query>) -> Result<Vec<pb::QueryResult>, CallError> {
        let responses = self.cluster.lookup(queries).await?;
        match responses.iter().find_map(|response| response.error.clone()) {
            Some(error) => Err(CallError::from(error)),
            None => Ok(responses),
        }
    }

    /// Writes rows. Changes of one user or channel are applied in order.
    pub(super) async fn write(&self, commands: &[pb::Command]) -> Result<(), TargetError> {
        for chunk in commands.chunks(IMPORT_BATCH_COMMANDS) {
            self.with_retries(|| self.cluster.propose(chunk.to_vec())).await?;
        }
        Ok(())
    }

    /// Reads all members of a list.
    pub(super) async fn read_members(&self, list: &pb::ListKey) -> Result<HashSet<String>, TargetError> {
        let mut members = HashSet::new();
        let mut after = String::new();
        loop {
            let request =
                pb::ScanRequest { list: Some(list.clone()), after, limit: SCAN_PAGE_MEMBERS, changes_after: None };
            let page = self.with_retries(|| self.cluster.call(request.clone())).await?;
            let last = if page.more { page.members.last().map(|member| member.uid.clone()) } else { None };
            members.extend(page.members.into_iter().map(|member| member.uid));
            let Some(last) = last else { return Ok(members) };
            after = last;
        }
    }

    /// Adds or removes members.
    pub(super) async fn change_members(
        &self,
        list: &pb::ListKey,
        is_add: bool,
        members: &[String],
    ) -> Result<(), TargetError> {
        let routing_id =
            list.channel.as_ref().map_or_else(String::new, |channel| strip_cmd_suffix(&channel.id).to_owned());
        for chunk in members.chunks(MEMBERS_PER_CHANGE_MAX) {
            let change = pb::ListChange { list: Some(list.clone()), members: chunk.to_vec() };
            let change = if is_add { Change::Add(change) } else { Change::Remove(change) };
            self.write(&[pb::Command { routing_id: routing_id.clone(), change: Some(change) }]).await?;
        }
        Ok(())
    }

    /// Reads all conversations of a user.
    pub(super) async fn read_conversations(&self, uid: &str) -> Result<Vec<pb::Conversation>, TargetError> {
        let mut all: Vec<pb::Conversation> = Vec::new();
        loop {
            let after = all.last().and_then(|row| row.channel.clone());
            let request = pb::ConversationsRequest {
                uid: uid.to_owned(),
                after,
                limit: CONVERSATIONS_PAGE_SIZE,
                ..Default::default()
            };
            let page = self.with_retries(|| self.cluster.call(request.clone())).await?;
            let more = page.more && !page.conversations.is_empty();
            all.extend(page.conversations);
            if !more {
                return Ok(all);
            }
        }
    }

    /// Reads the stored events of streams, in the same order.
    pub(super) async fn read_events(&self, streams: Vec<pb::StreamRef>) -> Result<Vec<pb::Events>, TargetError> {
        self.with_retries(|| self.cluster.stream_events(streams.clone())).await
    }

    /// Counts the members of channels, in the same order. Numbers above 1,000 are not exact.
    pub(super) async fn member_counts(&self, channels: Vec<pb::ChannelRef>) -> Result<Vec<u64>, TargetError> {
        Ok(self
            .lookup(channels.into_iter().map(member_count_query).collect())
            .await?
            .into_iter()
            .map(|response| response.number)
            .collect())
    }

    /// Reads the id of the message with this sequence. `None`: there is no such message.
    pub(super) async fn message_id_at(&self, channel: &pb::ChannelRef, seq: u64) -> Result<Option<i64>, TargetError> {
        let request =
            pb::ReadRequest { channel: Some(channel.clone()), first: seq, last: seq, limit: 1, newest: false };
        let reply = self.with_retries(|| self.cluster.call(request.clone())).await?;
        let messages = StoredMessage::read_all(&reply.records).ok_or_report_row("message row", &channel.id);
        Ok(messages.and_then(|all| Some(all.first()?.message.message_id)))
    }

    /// Stores messages, or closes or opens a channel, depending on the request.
    pub(super) async fn import(&self, request: pb::ImportRequest) -> Result<pb::ImportReply, TargetError> {
        self.with_retries(|| self.cluster.call(request.clone())).await
    }

    /// Closes channels for writing, even if they have messages that are not from the old server.
    pub(super) async fn close_channels(&self, channels: Vec<pb::ChannelRef>) -> Result<(), TargetError> {
        let with_heads: Vec<_> = channels.iter().zip(self.channel_heads(channels.clone()).await?).collect();
        for chunk in with_heads.chunks(IMPORT_CONCURRENCY_MAX) {
            try_join_all(chunk.iter().map(|(channel, head)| self.close_channel(channel, *head))).await?;
        }
        Ok(())
    }

    async fn close_channel(&self, channel: &pb::ChannelRef, mut head: ChannelHead) -> Result<(), TargetError> {
        while !head.is_closed {
            let reply = self.import(pb::ImportRequest { more: true, ..import_request_after(channel, head) }).await?;
            // If the channel was not closed, a new message has arrived. Try again after it.
            head = ChannelHead { seq: reply.last_seq.into(), message_id: reply.last_id, is_closed: reply.done };
        }
        Ok(())
    }

    /// Returns the ids of up to `limit` channels that an import has closed for writing. If there are fewer, this scans
    /// all channels.
    pub(super) async fn closed_channels(&self, limit: usize) -> Result<Vec<String>, TargetError> {
        let mut after = Vec::new();
        let mut closed = Vec::new();
        while closed.len() < limit {
            let request =
                pb::ChannelsRequest { after, limit: ROWS_PAGE_SIZE, claimed: true, ..pb::ChannelsRequest::default() };
            let page = self.with_retries(|| self.cluster.call(request.clone())).await?;
            for channel in page.channels {
                let id = strip_cmd_suffix(&channel.id).to_owned();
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

    /// Opens all channels that an import has closed for writing; returns how many there were.
    pub(super) async fn open_all_channels(&self) -> Result<usize, TargetError> {
        let mut after = Vec::new();
        let mut opened = 0;
        loop {
            let request =
                pb::ChannelsRequest { after, limit: ROWS_PAGE_SIZE, claimed: true, ..pb::ChannelsRequest::default() };
            let page = self.with_retries(|| self.cluster.call(request.clone())).await?;
            let with_heads: Vec<_> =
                page.channels.iter().zip(self.channel_heads(page.channels.clone()).await?).collect();
            for chunk in with_heads.chunks(IMPORT_CONCURRENCY_MAX) {
                let results =
                    try_join_all(chunk.iter().map(|(channel, head)| self.open_channel(channel, *head))).await?;
                opened += results.into_iter().filter(|has_opened| *has_opened).count();
            }
            if page.next.is_empty() {
                return Ok(opened);
            }
            after = page.next;
        }
    }

    /// Opens a channel for writing. False: it was already open, or has changed in the meantime.
    pub(super) async fn open_channel(&self, channel: &pb::ChannelRef, head: ChannelHead) -> Result<bool, TargetError> {
        let request = pb::ImportRequest { more: false, ..import_request_after(channel, head) };
        Ok(head.is_closed && self.import(request).await?.done)
    }

    /// Makes the workers drop their caches.
    pub(super) async fn invalidate_caches(&self) -> Result<(), TargetError> {
        let started = Instant::now();
        loop {
            let attempt = async {
                self.owners.invalidate_caches().await?;
                self.owners.reload_system_uids().await
            };
            match attempt.await {
                Ok(()) => return Ok(()),
                Err(err) if started.elapsed() > IMPORT_RETRY_TIMEOUT => return Err(TargetError::Worker(err)),
                Err(err) => self.progress.set_problem(format!("a worker of this node does not answer: {err}")),
            }
        }
    }
}

fn member_count_query(channel: pb::ChannelRef) -> pb::query::Kind {
    pb::query::Kind::Count(pb::ListKey { list: pb::List::Subscribers.into(), channel: Some(channel) })
}

/// Creates an import request that applies only if the channel still ends at `head`.
pub(super) fn import_request_after(channel: &pb::ChannelRef, head: ChannelHead) -> pb::ImportRequest {
    pb::ImportRequest {
        channel: Some(channel.clone()),
        after_seq: u32::try_from(head.seq).unwrap_or(u32::MAX),
        after_id: head.message_id,
        ..pb::ImportRequest::default()
    }
}

pub(super) fn conversation_command(uid: &str, change: pb::ConversationChange) -> pb::Command {
    let change = pb::ConversationChange { uid: uid.to_owned(), ..change };
    pb::Command { routing_id: uid.to_owned(), change: Some(Change::Conversation(change)) }
}
