//! Creates missing conversations: for data of older versions, after a time with `conversation.on` false, and on request.
//!
//! The job goes through the channels of its buckets and marks each finished bucket. So it continues after a crash, and runs only once. Existing
//! conversations stay as they are. New ones have everything marked as read.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Duration, Instant, sleep};
use tonic::Status;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;
use wk_proto::cluster::v1::query::Of;
use wk_proto::cluster::v1::{Code, How, Kinds, List};
use wk_proto::worker::v1::RebuildConversationsReply as Progress;
use wk_rpc::limits::CONTROL_DEADLINE;
use wk_rpc::status::with_code;
use wk_rpc::{ClusterData, TableWatch};
use wk_types::channel::{CMD_SUFFIX, SYSTEM_UID, person_peer};
use wk_types::features::CONVERSATIONS;
use wk_types::{Bucket, ChannelType};

use super::cluster::{Cluster, last_seqs, make, members};
use super::ledger::Ledger;
use super::rules;
use crate::limits::{PROPOSE_COMMANDS_MAX, REBUILD_AFTER, REBUILD_AGAIN, REBUILD_PAGE, REBUILD_ROW};
use crate::rpc::{propose, to_status};

/// Id of the rows that mark finished buckets.
const NOTES: &str = "conversations";
/// Number of buckets that are marked with one request.
const NOTED_TOGETHER: usize = 128;
/// Shortest sleep. Shorter pauses are added up until they reach it.
const PAUSE_MIN: Duration = Duration::from_millis(10);

/// Rebuild job of a channel worker. Cheap to clone.
#[derive(Debug)]
pub struct Rebuild<C = ClusterData> {
    ledger: Ledger<C>,
    /// Value of `conversation.on`.
    on: bool,
    /// Allow lists of persons are not checked. If this is false, the entries of these lists create the chats of person channels.
    person_allow_off: bool,
    progress: Arc<Mutex<Progress>>,
    wake: Arc<Notify>,
}

impl<C> Clone for Rebuild<C> {
    fn clone(&self) -> Self {
        let (progress, wake) = (Arc::clone(&self.progress), Arc::clone(&self.wake));
        Self { ledger: self.ledger.clone(), on: self.on, person_allow_off: self.person_allow_off, progress, wake }
    }
}

impl<C: Cluster> Rebuild<C> {
    /// Creates the job for the buckets of `ledger`.
    pub fn new(ledger: Ledger<C>, on: bool, person_allow_off: bool) -> Self {
        Self { ledger, on, person_allow_off, progress: Arc::default(), wake: Arc::default() }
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
        let until = Instant::now() + CONTROL_DEADLINE;
        if !self.on {
            return Err(with_code(Code::Rejected, "conversation.on is false: no conversations are made"));
        }
        if !self.ledger.is_on(until).await? {
            return Err(with_code(Code::NotReady, "conversations are made some minutes after the upgrade from a version without them"));
        }
        let owned = self.ledger.owned();
        self.note(&owned.iter().copied().collect::<Vec<_>>(), false).await?;
        self.progress.lock().buckets_left = count(owned.len());
        self.wake.notify_one();
        Ok(self.progress())
    }

    /// Runs until it is dropped.
    pub async fn run(self, mut table: TableWatch) {
        let mut done = BTreeSet::new();
        sleep(REBUILD_AFTER).await;
        loop {
            let owned = self.ledger.owned();
            let again = if owned == done { false } else { self.all(&owned).await.is_none() };
            done = if again { BTreeSet::new() } else { owned };
            // Cancel safe: these futures only wake the loop, and the next round reads the current state.
            tokio::select! {
                _ = table.changed() => {}
                () = self.wake.notified() => done.clear(),
                () = sleep(REBUILD_AGAIN), if again => {}
            }
        }
    }

    /// Creates missing conversations in the buckets that are not marked as finished; `None`: the attempt failed and must be retried.
    async fn all(&self, owned: &BTreeSet<u16>) -> Option<()> {
        let tried = self.try_all(owned).await;
        tried.inspect_err(|err| tracing::debug!(%err, "conversations are not rebuilt yet")).ok()
    }

    async fn try_all(&self, owned: &BTreeSet<u16>) -> Result<(), Status> {
        let cluster = self.ledger.cluster();
        cluster.ready().await;
        if cluster.features() < CONVERSATIONS {
            return Err(with_code(Code::NotReady, "the cluster has no conversations yet"));
        }
        let note = |bucket: &u16| pb::Query { of: Some(Of::Row(note(*bucket))) };
        let notes = cluster.lookup(owned.iter().map(note).collect()).await.map_err(|err| to_status(&err))?;
        let (noted, left): (Vec<_>, Vec<_>) = owned.iter().copied().zip(notes).partition(|(_, answer)| answer.value.is_some());
        if !self.on {
            // Remove the marks, so that the missing conversations are created when `conversation.on` is true again.
            let noted: Vec<u16> = noted.into_iter().map(|(bucket, _)| bucket).collect();
            return self.note(&noted, false).await;
        }
        self.progress.lock().buckets_left = count(left.len());
        let (mut done, mut pause) = (Vec::new(), Duration::ZERO);
        for (bucket, _) in &left {
            self.bucket(*bucket, &mut pause).await?;
            done.push(*bucket);
            if done.len() == NOTED_TOGETHER {
                self.note(&std::mem::take(&mut done), true).await?;
            }
        }
        self.note(&done, true).await?;
        let progress = self.progress();
        if progress.rows > 0 {
            tracing::info!(channels = progress.channels, rows = progress.rows, "missing conversations are made");
        }
        Ok(())
    }

    /// Marks buckets as finished, or removes the marks.
    async fn note(&self, buckets: &[u16], done: bool) -> Result<(), Status> {
        if buckets.is_empty() {
            return Ok(());
        }
        let change = |bucket: &u16| match done {
            true => Change::Put(pb::PutRow { key: Some(note(*bucket)), value: vec![1] }),
            false => Change::Delete(note(*bucket)),
        };
        let commands = buckets.iter().map(|bucket| pb::Command { routing_id: NOTES.to_owned(), change: Some(change(bucket)) });
        propose(self.ledger.cluster(), commands.collect(), Instant::now() + CONTROL_DEADLINE).await?;
        let mut progress = self.progress.lock();
        progress.buckets_left = progress.buckets_left.saturating_sub(if done { count(buckets.len()) } else { 0 });
        Ok(())
    }

    async fn bucket(&self, bucket: u16, pause: &mut Duration) -> Result<(), Status> {
        let mut after = Vec::new();
        loop {
            let request = pb::ChannelsRequest { bucket: bucket.into(), after, limit: REBUILD_PAGE, ..Default::default() };
            let page = self.ledger.cluster().channels(request).await.map_err(|err| to_status(&err))?;
            let is_pair = |channel: &pb::ChannelRef| rules::channel_type(channel) == ChannelType::PERSON;
            let (pairs, others): (Vec<_>, Vec<_>) = page.channels.into_iter().partition(is_pair);
            let began = Instant::now();
            self.rest(pairs.len(), self.pairs(&pairs).await?, began, pause).await;
            for channel in &others {
                let began = Instant::now();
                self.rest(1, self.channel(bucket, channel).await?, began, pause).await;
            }
            if page.next.is_empty() {
                return Ok(());
            }
            after = page.next;
        }
    }

    /// Counts what was done since `began`, then pauses. The job uses at most half of the time, and creates at most one conversation per
    /// [`REBUILD_ROW`], so that messages come first.
    async fn rest(&self, channels: usize, rows: u32, began: Instant, pause: &mut Duration) {
        {
            let mut progress = self.progress.lock();
            progress.channels += u64::from(count(channels));
            progress.rows += u64::from(rows);
        }
        *pause += began.elapsed().max(REBUILD_ROW * rows);
        if *pause >= PAUSE_MIN {
            sleep(std::mem::take(pause)).await;
        }
    }

    /// Creates missing conversations of person channels. No change of lists removes these, so no lock is needed. Returns the number of
    /// conversations.
    async fn pairs(&self, channels: &[pb::ChannelRef]) -> Result<u32, Status> {
        if channels.is_empty() {
            return Ok(0);
        }
        let seqs = last_seqs(self.ledger.cluster(), channels).await.map_err(|err| to_status(&err))?;
        let mut wanted: Vec<Wanted<'_>> = channels.iter().zip(seqs).flat_map(|(channel, seqs)| Wanted::named(channel, seqs)).collect();
        if !self.person_allow_off {
            let asked = self.ledger.cluster().lookup(wanted.iter().map(Wanted::is_allowed).collect()).await;
            let mut answers = asked.map_err(|err| to_status(&err))?.into_iter();
            wanted.retain_mut(|wanted| {
                if answers.next().is_none_or(|answer| answer.number == 0) {
                    wanted.kinds = if wanted.kinds == Kinds::Chat { Kinds::Unspecified } else { Kinds::Commands };
                }
                wanted.kinds != Kinds::Unspecified
            });
        }
        self.make_missing(&wanted).await
    }

    /// Creates missing conversations of one channel. It holds the lock on the bucket, so that no list changes meanwhile. Returns the number of
    /// conversations.
    async fn channel(&self, bucket: u16, channel: &pb::ChannelRef) -> Result<u32, Status> {
        let cluster = self.ledger.cluster();
        let _turn = self.ledger.begin(Bucket::from_index(bucket).unwrap_or_default(), Instant::now() + CONTROL_DEADLINE).await?;
        let seqs = last_seqs(cluster, std::slice::from_ref(channel)).await.map_err(|err| to_status(&err))?;
        let seqs = seqs.first().copied().unwrap_or_default();
        let mut wanted = Wanted::named(channel, seqs);
        let kinds = rules::of_members(rules::channel_type(channel));
        if kinds != Kinds::Unspecified {
            let list = |list: List| members(cluster, pb::ListKey { list: list.into(), channel: Some(channel.clone()) });
            let denied: BTreeSet<String> = list(List::Deny).await.map_err(|err| to_status(&err))?.into_iter().collect();
            let members = list(List::Subscribers).await.map_err(|err| to_status(&err))?;
            wanted.retain(|named| !members.contains(&named.uid));
            let members = members.into_iter().filter(|uid| uid != SYSTEM_UID && !denied.contains(uid));
            wanted.extend(members.map(|uid| Wanted { uid, channel, kinds, seqs }));
        }
        self.make_missing(&wanted).await
    }

    async fn make_missing(&self, wanted: &[Wanted<'_>]) -> Result<u32, Status> {
        let cluster = self.ledger.cluster();
        let mut made = 0;
        for part in wanted.chunks(PROPOSE_COMMANDS_MAX) {
            let answers = cluster.lookup(part.iter().map(Wanted::query).collect()).await.map_err(|err| to_status(&err))?;
            let missing = part.iter().zip(answers).filter(|(wanted, answer)| lacks(answer, wanted.kinds));
            let changes: Vec<pb::Command> = missing.map(|(wanted, _)| wanted.change()).collect();
            made += count(changes.len());
            make(cluster, &changes, Instant::now() + CONTROL_DEADLINE).await?;
        }
        Ok(made)
    }
}

/// Conversation that should exist.
struct Wanted<'a> {
    uid: String,
    channel: &'a pb::ChannelRef,
    kinds: Kinds,
    /// Last sequences of the channel and of its command log.
    seqs: (u32, u32),
}

impl<'a> Wanted<'a> {
    /// Conversations of the users whose uids are part of the channel id. The chat and the command log count only if they have messages.
    fn named(channel: &'a pb::ChannelRef, seqs: (u32, u32)) -> Vec<Self> {
        let commands = format!("{}{CMD_SUFFIX}", channel.id);
        let mut wanted: Vec<Self> = Vec::new();
        for (id, _) in [(&channel.id, seqs.0), (&commands, seqs.1)].into_iter().filter(|(_, last)| *last > 0) {
            for uid in rules::named(rules::channel_type(channel), id, true) {
                match wanted.iter_mut().find(|other| other.uid == uid) {
                    Some(other) => other.kinds = Kinds::Both,
                    None => wanted.push(Self { uid: uid.to_owned(), channel, kinds: rules::of_log(id), seqs }),
                }
            }
        }
        wanted
    }

    /// Query whether the user is on the allow list of the other person in the chat.
    fn is_allowed(&self) -> pb::Query {
        let id = person_peer(&self.channel.id, &self.uid).unwrap_or_default().to_owned();
        let list = pb::ListKey { list: List::Allow.into(), channel: Some(pb::ChannelRef { id, r#type: self.channel.r#type }) };
        pb::Query { of: Some(Of::Contains(pb::MemberKey { list: Some(list), member: self.uid.clone() })) }
    }

    fn query(&self) -> pb::Query {
        pb::Query { of: Some(Of::Conversation(pb::ConversationKey { uid: self.uid.clone(), channel: Some(self.channel.clone()) })) }
    }

    fn change(&self) -> pb::Command {
        let (read, commands) = (Some(self.seqs.0), Some(self.seqs.1));
        let positions = pb::ConversationChange { read, commands, ..pb::ConversationChange::default() };
        rules::change(&self.uid, self.channel.clone(), self.kinds, How::IfMissing, positions)
    }
}

/// True when the user lacks a conversation of these kinds.
fn lacks(answer: &pb::Answer, kinds: Kinds) -> bool {
    let wanted = i32::from(kinds);
    answer.error.is_none() && answer.conversation.as_ref().is_none_or(|has| has.kinds & wanted != wanted)
}

fn note(bucket: u16) -> pb::RowKey {
    pb::RowKey { table: pb::Table::System.into(), id: NOTES.to_owned(), sub: bucket.into() }
}

fn count(len: usize) -> u32 {
    u32::try_from(len).unwrap_or(u32::MAX)
}
