//! Creates missing conversations: for data of older versions, after a time with `conversation.on` false, and on
//! request. It also repairs the conversations of members that older versions have stored, and records their membership.
//!
//! The job goes through the channels of its buckets and marks each finished bucket. So it continues after a crash, and
//! runs only once. Existing conversations keep their positions. New ones have everything marked as read.

mod expected;

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Duration, Instant, sleep};
use tonic::Status;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;
use wk_proto::cluster::v1::query::Kind;
use wk_proto::cluster::v1::{Code, Kinds, List, Membership};
use wk_proto::worker::v1::RebuildConversationsReply as Progress;
use wk_rpc::limits::CONTROL_DEADLINE;
use wk_rpc::status::with_code;
use wk_rpc::{ClusterDataClient, NodeTableWatch};
use wk_types::channel::SYSTEM_UID;
use wk_types::features::{LEVEL_CHAT_STATE, LEVEL_CONVERSATIONS};
use wk_types::{Bucket, ChannelType};

use self::expected::{ExpectedConversation, Pass};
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
/// Value of a marker if the conversations of members were repaired. Up to 0.5, markers had the value 1.
const MARKER_REPAIRED: u8 = 2;
/// Value of a marker if the memberships were also recorded, which needs feature level 10.
const MARKER_RECORDED: u8 = 3;
/// Number of buckets that are marked with one request.
const MARKER_BATCH_SIZE: usize = 128;
/// Shortest sleep. Shorter pauses are added up until they reach it.
const SLEEP_MIN: Duration = Duration::from_millis(10);

/// Rebuild job of a channel worker. Cheap to clone.
#[derive(Debug)]
pub struct RebuildJob<C = ClusterDataClient> {
    pending_updates: PendingUpdates<C>,
    /// Allow lists of users are not checked. If this is false, the chats of friends are repaired too.
    person_allowlist_disabled: bool,
    progress: Arc<Mutex<Progress>>,
    wake: Arc<Notify>,
}

impl<C> Clone for RebuildJob<C> {
    fn clone(&self) -> Self {
        let progress = Arc::clone(&self.progress);
        let wake = Arc::clone(&self.wake);
        Self {
            pending_updates: self.pending_updates.clone(),
            person_allowlist_disabled: self.person_allowlist_disabled,
            progress,
            wake,
        }
    }
}

impl<C: ClusterClient> RebuildJob<C> {
    /// Creates the job for the buckets of `pending_updates`.
    pub fn new(pending_updates: PendingUpdates<C>, person_allowlist_disabled: bool) -> Self {
        Self { pending_updates, person_allowlist_disabled, progress: Arc::default(), wake: Arc::default() }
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
        if !self.pending_updates.conversations_on() {
            return Err(with_code(Code::Rejected, "conversation.on is false: no conversations are made"));
        }
        if self.pending_updates.feature_level(deadline).await? < LEVEL_CONVERSATIONS {
            return Err(with_code(
                Code::NotReady,
                "conversations are made some minutes after the upgrade from a version without them",
            ));
        }
        let owned = self.pending_updates.owned_buckets();
        self.set_markers(&owned.iter().copied().collect::<Vec<_>>(), None).await?;
        self.progress.lock().buckets_left = saturating_u32(owned.len());
        self.wake.notify_one();
        Ok(self.progress())
    }

    /// Runs until it is dropped.
    pub async fn run(self, mut table: NodeTableWatch) {
        let mut finished = None;
        sleep(REBUILD_START_DELAY).await;
        loop {
            let owned = self.pending_updates.owned_buckets();
            let marker = self.target_marker();
            let target = (owned, marker);
            if finished.as_ref() != Some(&target) {
                finished = self.rebuild_all(&target.0).await.map(|()| target);
            }
            // Cancel safe: these futures only wake the loop, and the next round reads the current state.
            tokio::select! {
                _ = table.changed() => {}
                () = self.wake.notified() => finished = None,
                () = sleep(REBUILD_RETRY_DELAY), if finished.is_none() || marker < MARKER_RECORDED => {}
            }
        }
    }

    /// Marker of a bucket that is finished at the present feature level.
    fn target_marker(&self) -> u8 {
        if self.pending_updates.cluster().feature_level() < LEVEL_CHAT_STATE {
            MARKER_REPAIRED
        } else {
            MARKER_RECORDED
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
        let queries = owned.iter().map(|bucket| pb::Query { kind: Some(Kind::Row(marker_key(*bucket))) }).collect();
        let markers = cluster.lookup(queries).await.map_err(|err| to_status(&err))?;
        if let Some(error) = markers.iter().find_map(|response| response.error.clone()) {
            return Err(to_status(&error.into()));
        }
        let markers = owned.iter().copied().zip(markers);
        if !self.pending_updates.conversations_on() {
            // Remove the marks, so that the missing conversations are created when `conversation.on` is true again.
            let marked: Vec<u16> = markers.filter_map(|(bucket, response)| response.value.map(|_| bucket)).collect();
            return self.set_markers(&marked, None).await;
        }
        let marker = self.target_marker();
        let mut remaining = Vec::new();
        for (bucket, response) in markers {
            match response.value {
                None => remaining.push((bucket, Pass::Create)),
                Some(stored) if stored.first() < Some(&marker) => remaining.push((bucket, Pass::Repair)),
                Some(_) => {}
            }
        }
        self.progress.lock().buckets_left = saturating_u32(remaining.len());
        let mut finished = Vec::new();
        let mut pending_sleep = Duration::ZERO;
        for (bucket, pass) in &remaining {
            self.rebuild_bucket(*bucket, *pass, &mut pending_sleep).await?;
            finished.push(*bucket);
            if finished.len() == MARKER_BATCH_SIZE {
                self.set_markers(&std::mem::take(&mut finished), Some(marker)).await?;
            }
        }
        self.set_markers(&finished, Some(marker)).await?;
        let progress = self.progress();
        if progress.rows > 0 {
            tracing::info!(
                channels = progress.channels,
                rows = progress.rows,
                "conversations were created or repaired"
            );
        }
        Ok(())
    }

    /// Marks buckets as finished, or removes the marks.
    async fn set_markers(&self, buckets: &[u16], marker: Option<u8>) -> Result<(), Status> {
        if buckets.is_empty() {
            return Ok(());
        }
        let commands = buckets.iter().map(|bucket| marker_command(*bucket, marker));
        propose_with_retry(self.pending_updates.cluster(), commands.collect(), Instant::now() + CONTROL_DEADLINE)
            .await?;
        let mut progress = self.progress.lock();
        progress.buckets_left =
            progress.buckets_left.saturating_sub(if marker.is_some() { saturating_u32(buckets.len()) } else { 0 });
        Ok(())
    }

    async fn rebuild_bucket(&self, bucket: u16, pass: Pass, pending_sleep: &mut Duration) -> Result<(), Status> {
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
                self.rebuild_person_channels(&person_channels, pass).await?,
                start,
                pending_sleep,
            )
            .await;
            for channel in &others {
                let start = Instant::now();
                self.throttle(1, self.rebuild_channel(bucket, channel, pass).await?, start, pending_sleep).await;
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
    async fn rebuild_person_channels(&self, channels: &[pb::ChannelRef], pass: Pass) -> Result<u32, Status> {
        if channels.is_empty() || pass == Pass::Repair && self.person_allowlist_disabled {
            return Ok(0);
        }
        let cluster = self.pending_updates.cluster();
        let seqs = read_last_seqs(cluster, channels).await.map_err(|err| to_status(&err))?;
        let mut expected: Vec<ExpectedConversation<'_>> = channels
            .iter()
            .zip(seqs)
            .flat_map(|(channel, seqs)| ExpectedConversation::for_participants(channel, seqs))
            .collect();
        if pass == Pass::Repair {
            let queries = expected.iter().flat_map(ExpectedConversation::allowlist_queries).collect();
            let responses = cluster.lookup(queries).await.map_err(|err| to_status(&err))?;
            check_responses(&responses)?;
            let mut are_friends = responses.chunks(2).map(|pair| pair.iter().any(|response| response.number > 0));
            expected.retain(|_| are_friends.next() == Some(true));
        }
        self.write_differences(&expected, pass).await
    }

    /// Creates or repairs the conversations of one channel. It holds the lock on the bucket, so that no list changes
    /// meanwhile. Returns the number of conversations.
    async fn rebuild_channel(&self, bucket: u16, channel: &pb::ChannelRef, pass: Pass) -> Result<u32, Status> {
        let cluster = self.pending_updates.cluster();
        let _guard = self
            .pending_updates
            .begin_change(Bucket::from_index(bucket).unwrap_or_default(), Instant::now() + CONTROL_DEADLINE)
            .await?;
        let seqs = read_last_seqs(cluster, std::slice::from_ref(channel)).await.map_err(|err| to_status(&err))?;
        let seqs = seqs.first().copied().unwrap_or_default();
        let mut expected = match pass {
            Pass::Create => ExpectedConversation::for_participants(channel, seqs),
            Pass::Repair => Vec::new(),
        };
        let kinds = rules::kinds_for_members(rules::channel_type(channel));
        if kinds != Kinds::Unspecified {
            let read_list =
                |list: List| read_members(cluster, pb::ListKey { list: list.into(), channel: Some(channel.clone()) });
            let denied: BTreeSet<String> =
                read_list(List::Deny).await.map_err(|err| to_status(&err))?.into_iter().collect();
            let members = read_list(List::Subscribers).await.map_err(|err| to_status(&err))?;
            expected.retain(|participant| !members.contains(&participant.uid) && !denied.contains(&participant.uid));
            expected.extend(members.into_iter().filter(|uid| uid != SYSTEM_UID).map(|uid| {
                let membership = if denied.contains(&uid) { Membership::Denied } else { Membership::Member };
                ExpectedConversation { uid, channel, kinds, membership, last_seqs: seqs }
            }));
        }
        self.write_differences(&expected, pass).await
    }

    async fn write_differences(&self, expected: &[ExpectedConversation<'_>], pass: Pass) -> Result<u32, Status> {
        let cluster = self.pending_updates.cluster();
        let mut written = 0;
        for chunk in expected.chunks(PROPOSE_COMMANDS_MAX) {
            let queries = chunk.iter().map(ExpectedConversation::query).collect();
            let responses = cluster.lookup(queries).await.map_err(|err| to_status(&err))?;
            check_responses(&responses)?;
            let mut changes = Vec::new();
            for (expected, response) in chunk.iter().zip(responses) {
                if response.error.is_none() {
                    changes.extend(expected.to_command(response.conversation, pass, cluster.feature_level()));
                }
            }
            written += saturating_u32(changes.len());
            apply_changes(cluster, &changes, Instant::now() + CONTROL_DEADLINE).await?;
        }
        Ok(written)
    }
}

/// Fails if a row could not be read. A query with an invalid id is no failure, because no retry would help.
fn check_responses(responses: &[pb::QueryResult]) -> Result<(), Status> {
    let mut errors = responses.iter().filter_map(|response| response.error.clone());
    let failure = errors.find(|error| !matches!(error.code(), Code::Rejected | Code::TooLarge));
    match failure {
        Some(error) => Err(to_status(&error.into())),
        None => Ok(()),
    }
}

/// Command that writes the marker of a bucket, or removes it.
fn marker_command(bucket: u16, marker: Option<u8>) -> pb::Command {
    let change = match marker {
        Some(marker) => Change::Put(pb::PutRow { key: Some(marker_key(bucket)), value: vec![marker] }),
        None => Change::Delete(marker_key(bucket)),
    };
    pb::Command { routing_id: MARKER_ROW_ID.to_owned(), change: Some(change) }
}

fn marker_key(bucket: u16) -> pb::RowKey {
    pb::RowKey { table: pb::Table::System.into(), id: MARKER_ROW_ID.to_owned(), sub: bucket.into() }
}

fn saturating_u32(len: usize) -> u32 {
    u32::try_from(len).unwrap_or(u32::MAX)
}
