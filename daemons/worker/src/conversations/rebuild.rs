//! Creates missing conversations: for data of older versions, after a time with `conversation.on` false, and on
//! request.
//!
//! The job goes through the channels of its buckets and marks each finished bucket. So it continues after a crash, and
//! runs only once. Existing conversations stay as they are. New ones have everything marked as read.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Duration, Instant, sleep};
use tonic::Status;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;
use wk_proto::cluster::v1::query::Kind;
use wk_proto::cluster::v1::{Code, Kinds, List, MergeMode};
use wk_proto::worker::v1::RebuildConversationsReply as Progress;
use wk_rpc::limits::CONTROL_DEADLINE;
use wk_rpc::status::with_code;
use wk_rpc::{ClusterDataClient, NodeTableWatch};
use wk_types::channel::{CMD_SUFFIX, SYSTEM_UID, person_peer};
use wk_types::features::LEVEL_CONVERSATIONS;
use wk_types::{Bucket, ChannelType};

use super::cluster::{apply_changes, read_last_seqs, read_members};
use super::pending_updates::PendingUpdates;
use super::rules;
use crate::changes::{propose_with_retry, to_status};
use crate::cluster_client::ClusterClient;
use crate::limits::{
    PROPOSE_COMMANDS_MAX, REBUILD_PAGE_CHANNELS, REBUILD_RETRY_DELAY, REBUILD_START_DELAY, REBUILD_TIME_PER_ROW,
};

/// Id of the rows that mark finished buckets.
const MARKER_ROW_ID: &str = "conversations";
/// Number of buckets that are marked with one request.
const MARKER_BATCH_SIZE: usize = 128;
/// Shortest sleep. Shorter pauses are added up until they reach it.
const SLEEP_MIN: Duration = Duration::from_millis(10);

/// Rebuild job of a channel worker. Cheap to clone.
#[derive(Debug)]
pub struct RebuildJob<C = ClusterDataClient> {
    pending_updates: PendingUpdates<C>,
    /// Value of `conversation.on`.
    enabled: bool,
    /// Allow lists of users are not checked. If this is false, the entries of these lists create the chats of person
    /// channels.
    person_allowlist_disabled: bool,
    progress: Arc<Mutex<Progress>>,
    wake: Arc<Notify>,
}

impl<C> Clone for RebuildJob<C> {
    fn clone(&self) -> Self {
        let (progress, wake) = (Arc::clone(&self.progress), Arc::clone(&self.wake));
        Self {
            pending_updates: self.pending_updates.clone(),
            enabled: self.enabled,
            person_allowlist_disabled: self.person_allowlist_disabled,
            progress,
            wake,
        }
    }
}

impl<C: ClusterClient> RebuildJob<C> {
    /// Creates the job for the buckets of `pending_updates`.
    pub fn new(pending_updates: PendingUpdates<C>, enabled: bool, person_allowlist_disabled: bool) -> Self {
        Self { pending_updates, enabled, person_allowlist_disabled, progress: Arc::default(), wake: Arc::default() }
    }

    #[must_use]
    pub fn progress(&self) -> Progress {
        *self.progress.lock()
    }

    /// Starts again with all buckets of this worker.
    ///
    /// # Errors
    /// Conversations are switched off or not possible yet, or the cluster does not store the request in time.
    pub async fn start(&self) -> Result<Progress, Status> {
        let deadline = Instant::now() + CONTROL_DEADLINE;
        if !self.enabled {
            return Err(with_code(Code::Rejected, "conversation.on is false: no conversations are made"));
        }
        if !self.pending_updates.is_enabled(deadline).await? {
            return Err(with_code(
                Code::NotReady,
                "conversations are made some minutes after the upgrade from a version without them",
            ));
        }
        let owned = self.pending_updates.owned_buckets();
        self.set_markers(&owned.iter().copied().collect::<Vec<_>>(), false).await?;
        self.progress.lock().buckets_left = saturating_u32(owned.len());
        self.wake.notify_one();
        Ok(self.progress())
    }

    /// Runs until it is dropped.
    pub async fn run(self, mut table: NodeTableWatch) {
        let mut finished = BTreeSet::new();
        sleep(REBUILD_START_DELAY).await;
        loop {
            let owned = self.pending_updates.owned_buckets();
            let should_retry = if owned == finished { false } else { self.rebuild_all(&owned).await.is_none() };
            finished = if should_retry { BTreeSet::new() } else { owned };
            // Cancel safe: these futures only wake the loop, and the next round reads the current state.
            tokio::select! {
                _ = table.changed() => {}
                () = self.wake.notified() => finished.clear(),
                () = sleep(REBUILD_RETRY_DELAY), if should_retry => {}
            }
        }
    }

    /// Creates missing conversations in the buckets that are not marked as finished; `None`: the attempt failed and
    /// must be retried.
    async fn rebuild_all(&self, owned: &BTreeSet<u16>) -> Option<()> {
        let result = self.try_rebuild_all(owned).await;
        result.inspect_err(|err| tracing::debug!(%err, "conversations are not rebuilt yet")).ok()
    }

    async fn try_rebuild_all(&self, owned: &BTreeSet<u16>) -> Result<(), Status> {
        let cluster = self.pending_updates.cluster();
        cluster.ready().await;
        if cluster.feature_level() < LEVEL_CONVERSATIONS {
            return Err(with_code(Code::NotReady, "the cluster has no conversations yet"));
        }
        let marker_query = |bucket: &u16| pb::Query { kind: Some(Kind::Row(marker_key(*bucket))) };
        let markers = cluster.lookup(owned.iter().map(marker_query).collect()).await.map_err(|err| to_status(&err))?;
        let (marked, remaining): (Vec<_>, Vec<_>) =
            owned.iter().copied().zip(markers).partition(|(_, response)| response.value.is_some());
        if !self.enabled {
            // Remove the marks, so that the missing conversations are created when `conversation.on` is true again.
            let marked: Vec<u16> = marked.into_iter().map(|(bucket, _)| bucket).collect();
            return self.set_markers(&marked, false).await;
        }
        self.progress.lock().buckets_left = saturating_u32(remaining.len());
        let (mut finished, mut pending_sleep) = (Vec::new(), Duration::ZERO);
        for (bucket, _) in &remaining {
            self.rebuild_bucket(*bucket, &mut pending_sleep).await?;
            finished.push(*bucket);
            if finished.len() == MARKER_BATCH_SIZE {
                self.set_markers(&std::mem::take(&mut finished), true).await?;
            }
        }
        self.set_markers(&finished, true).await?;
        let progress = self.progress();
        if progress.rows > 0 {
            tracing::info!(channels = progress.channels, rows = progress.rows, "missing conversations were created");
        }
        Ok(())
    }

    /// Marks buckets as finished, or removes the marks.
    async fn set_markers(&self, buckets: &[u16], is_finished: bool) -> Result<(), Status> {
        if buckets.is_empty() {
            return Ok(());
        }
        let change = |bucket: &u16| match is_finished {
            true => Change::Put(pb::PutRow { key: Some(marker_key(*bucket)), value: vec![1] }),
            false => Change::Delete(marker_key(*bucket)),
        };
        let commands = buckets
            .iter()
            .map(|bucket| pb::Command { routing_id: MARKER_ROW_ID.to_owned(), change: Some(change(bucket)) });
        propose_with_retry(self.pending_updates.cluster(), commands.collect(), Instant::now() + CONTROL_DEADLINE)
            .await?;
        let mut progress = self.progress.lock();
        progress.buckets_left =
            progress.buckets_left.saturating_sub(if is_finished { saturating_u32(buckets.len()) } else { 0 });
        Ok(())
    }

    async fn rebuild_bucket(&self, bucket: u16, pending_sleep: &mut Duration) -> Result<(), Status> {
        let mut after = Vec::new();
        loop {
            let request = pb::ChannelsRequest {
                bucket: bucket.into(),
                after,
                limit: REBUILD_PAGE_CHANNELS,
                ..Default::default()
            };
            let page = self.pending_updates.cluster().list_channels(request).await.map_err(|err| to_status(&err))?;
            let is_person = |channel: &pb::ChannelRef| rules::channel_type(channel) == ChannelType::PERSON;
            let (person_channels, others): (Vec<_>, Vec<_>) = page.channels.into_iter().partition(is_person);
            let start = Instant::now();
            self.throttle(
                person_channels.len(),
                self.rebuild_person_channels(&person_channels).await?,
                start,
                pending_sleep,
            )
            .await;
            for channel in &others {
                let start = Instant::now();
                self.throttle(1, self.rebuild_channel(bucket, channel).await?, start, pending_sleep).await;
            }
            if page.next.is_empty() {
                return Ok(());
            }
            after = page.next;
        }
    }

    /// Counts what was done since `start`, then pauses. The job uses at most half of the time, and creates at most one
    /// conversation per [`REBUILD_TIME_PER_ROW`], so that messages come first.
    async fn throttle(&self, channels: usize, rows: u32, start: Instant, pending_sleep: &mut Duration) {
        {
            let mut progress = self.progress.lock();
            progress.channels += u64::from(saturating_u32(channels));
            progress.rows += u64::from(rows);
        }
        *pending_sleep += start.elapsed().max(REBUILD_TIME_PER_ROW * rows);
        if *pending_sleep >= SLEEP_MIN {
            sleep(std::mem::take(pending_sleep)).await;
        }
    }

    /// Creates missing conversations of person channels. No change of lists removes these, so no lock is needed.
    /// Returns the number of conversations.
    async fn rebuild_person_channels(&self, channels: &[pb::ChannelRef]) -> Result<u32, Status> {
        if channels.is_empty() {
            return Ok(0);
        }
        let seqs = read_last_seqs(self.pending_updates.cluster(), channels).await.map_err(|err| to_status(&err))?;
        let mut expected: Vec<ExpectedConversation<'_>> = channels
            .iter()
            .zip(seqs)
            .flat_map(|(channel, seqs)| ExpectedConversation::for_participants(channel, seqs))
            .collect();
        if !self.person_allowlist_disabled {
            let list = pb::ListKey { list: List::SystemUids.into(), channel: Some(pb::ChannelRef::default()) };
            let system_uids: BTreeSet<String> = read_members(self.pending_updates.cluster(), list)
                .await
                .map_err(|err| to_status(&err))?
                .into_iter()
                .collect();
            let result = self
                .pending_updates
                .cluster()
                .lookup(expected.iter().map(ExpectedConversation::allowlist_query).collect())
                .await;
            let mut responses = result.map_err(|err| to_status(&err))?.into_iter();
            expected.retain_mut(|expected| {
                if responses.next().is_none_or(|response| response.number == 0)
                    && !rules::has_system_account(&expected.channel.id, |uid| system_uids.contains(uid))
                {
                    expected.kinds = if expected.kinds == Kinds::Chat { Kinds::Unspecified } else { Kinds::Commands };
                }
                expected.kinds != Kinds::Unspecified
            });
        }
        self.create_missing(&expected).await
    }

    /// Creates missing conversations of one channel. It holds the lock on the bucket, so that no list changes
    /// meanwhile. Returns the number of conversations.
    async fn rebuild_channel(&self, bucket: u16, channel: &pb::ChannelRef) -> Result<u32, Status> {
        let cluster = self.pending_updates.cluster();
        let _guard = self
            .pending_updates
            .begin_change(Bucket::from_index(bucket).unwrap_or_default(), Instant::now() + CONTROL_DEADLINE)
            .await?;
        let seqs = read_last_seqs(cluster, std::slice::from_ref(channel)).await.map_err(|err| to_status(&err))?;
        let seqs = seqs.first().copied().unwrap_or_default();
        let mut expected = ExpectedConversation::for_participants(channel, seqs);
        let kinds = rules::kinds_for_members(rules::channel_type(channel));
        if kinds != Kinds::Unspecified {
            let read_list =
                |list: List| read_members(cluster, pb::ListKey { list: list.into(), channel: Some(channel.clone()) });
            let denied: BTreeSet<String> =
                read_list(List::Deny).await.map_err(|err| to_status(&err))?.into_iter().collect();
            let members = read_list(List::Subscribers).await.map_err(|err| to_status(&err))?;
            expected.retain(|participant| !members.contains(&participant.uid));
            let members = members.into_iter().filter(|uid| uid != SYSTEM_UID && !denied.contains(uid));
            expected.extend(members.map(|uid| ExpectedConversation { uid, channel, kinds, last_seqs: seqs }));
        }
        self.create_missing(&expected).await
    }

    async fn create_missing(&self, expected: &[ExpectedConversation<'_>]) -> Result<u32, Status> {
        let cluster = self.pending_updates.cluster();
        let mut created = 0;
        for chunk in expected.chunks(PROPOSE_COMMANDS_MAX) {
            let responses = cluster
                .lookup(chunk.iter().map(ExpectedConversation::query).collect())
                .await
                .map_err(|err| to_status(&err))?;
            let missing =
                chunk.iter().zip(responses).filter(|(expected, response)| is_missing(response, expected.kinds));
            let changes: Vec<pb::Command> = missing.map(|(expected, _)| expected.to_command()).collect();
            created += saturating_u32(changes.len());
            apply_changes(cluster, &changes, Instant::now() + CONTROL_DEADLINE).await?;
        }
        Ok(created)
    }
}

/// Conversation that should exist.
struct ExpectedConversation<'a> {
    uid: String,
    channel: &'a pb::ChannelRef,
    kinds: Kinds,
    /// Last sequences of the channel and of its command channel.
    last_seqs: (u32, u32),
}

impl<'a> ExpectedConversation<'a> {
    /// Conversations of the users whose uids are part of the channel id. The chat and the command channel count only if
    /// they have messages.
    fn for_participants(channel: &'a pb::ChannelRef, last_seqs: (u32, u32)) -> Vec<Self> {
        let command_channel_id = format!("{}{CMD_SUFFIX}", channel.id);
        let mut expected: Vec<Self> = Vec::new();
        for (id, _) in [(&channel.id, last_seqs.0), (&command_channel_id, last_seqs.1)]
            .into_iter()
            .filter(|(_, last_seq)| *last_seq > 0)
        {
            for uid in rules::participants(rules::channel_type(channel), id, true) {
                match expected.iter_mut().find(|other| other.uid == uid) {
                    Some(other) => other.kinds = Kinds::Both,
                    None => expected.push(Self {
                        uid: uid.to_owned(),
                        channel,
                        kinds: rules::kinds_for_channel(id),
                        last_seqs,
                    }),
                }
            }
        }
        expected
    }

    /// Query whether the user is on the allow list of the other user in the chat.
    fn allowlist_query(&self) -> pb::Query {
        let id = person_peer(&self.channel.id, &self.uid).unwrap_or_default().to_owned();
        let list =
            pb::ListKey { list: List::Allow.into(), channel: Some(pb::ChannelRef { id, r#type: self.channel.r#type }) };
        pb::Query { kind: Some(Kind::Contains(pb::MemberKey { list: Some(list), member: self.uid.clone() })) }
    }

    fn query(&self) -> pb::Query {
        pb::Query {
            kind: Some(Kind::Conversation(pb::ConversationKey {
                uid: self.uid.clone(),
                channel: Some(self.channel.clone()),
            })),
        }
    }

    fn to_command(&self) -> pb::Command {
        let (read, commands) = (Some(self.last_seqs.0), Some(self.last_seqs.1));
        let positions = pb::ConversationChange { read, commands, ..pb::ConversationChange::default() };
        rules::conversation_command(&self.uid, self.channel.clone(), self.kinds, MergeMode::IfMissing, positions)
    }
}

/// True when the user lacks a conversation of these kinds.
fn is_missing(response: &pb::QueryResult, kinds: Kinds) -> bool {
    let expected_kinds = i32::from(kinds);
    response.error.is_none()
        && response.conversation.as_ref().is_none_or(|existing| existing.kinds & expected_kinds != expected_kinds)
}

fn marker_key(bucket: u16) -> pb::RowKey {
    pb::RowKey { table: pb::Table::System.into(), id: MARKER_ROW_ID.to_owned(), sub: bucket.into() }
}

fn saturating_u32(len: usize) -> u32 {
    u32::try_from(len).unwrap_or(u32::MAX)
}
