//! Applies changes of lists, one at a time in each bucket. After each change, writes the conversation changes that follow from it. Until they are
//! written, the bucket *owes* them.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{MutexGuard, Notify};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout_at};
use tonic::Status;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::Code;
use wk_proto::cluster::v1::command::Change;
use wk_rpc::limits::CONTROL_DEADLINE;
use wk_rpc::status::with_code;
use wk_rpc::{ClusterData, TableWatch};
use wk_types::channel::base_id;
use wk_types::features::{CHANGES, CONVERSATIONS};
use wk_types::{Bucket, ChannelType, Daemon, InstanceName, Pool};

use super::cluster::{Cluster, are_members, last_seqs, make};
use super::rules;
use crate::channel::members::Members;
use crate::fault::Bug;
use crate::limits::{LOOK_EVERY, PAY_AGAIN};
use crate::rpc::changes::{self, Changes};
use crate::rpc::{PAUSE, propose, routing_id, to_status};

/// Carries out the list changes of a pool, and knows which buckets still owe conversation changes. Cheap to clone.
#[derive(Debug)]
pub struct Ledger<C = ClusterData>(Arc<Shared<C>>);

impl<C> Clone for Ledger<C> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

#[derive(Debug)]
struct Shared<C> {
    me: InstanceName,
    cluster: C,
    table: TableWatch,
    changes: Changes,
    /// Value of `conversation.on`.
    on: bool,
    bug: Option<Bug>,
    /// Lock of each bucket. It is held while lists of the bucket change, until the owed conversations are written.
    turns: Vec<tokio::sync::Mutex<()>>,
    /// Buckets that may owe conversations: newly owned ones, and those with an unfinished change.
    open: Mutex<BTreeSet<u16>>,
    /// Signals an unfinished change.
    wake: Notify,
}

/// Lock on a bucket: no other change of its lists is in progress.
#[derive(Debug)]
pub(super) struct Turn<'a> {
    _change: changes::Change,
    _turn: MutexGuard<'a, ()>,
}

/// Wakes [`Ledger::run`] when a change ends before its conversations are written.
struct Unpaid<'a, C>(&'a Shared<C>, Bucket);

impl<C> Drop for Unpaid<'_, C> {
    fn drop(&mut self) {
        if self.0.open.lock().contains(&self.1.index()) {
            self.0.wake.notify_one();
        }
    }
}

impl<C: Cluster> Ledger<C> {
    /// Creates the ledger of `me`. `on`: changes of lists also change conversations.
    pub fn new(me: InstanceName, cluster: C, table: TableWatch, changes: Changes, on: bool, bug: Option<Bug>) -> Self {
        let turns = Bucket::all().map(|_| tokio::sync::Mutex::default()).collect();
        Self(Arc::new(Shared { me, cluster, table, changes, on, bug, turns, open: Mutex::default(), wake: Notify::new() }))
    }

    pub(super) fn cluster(&self) -> &C {
        &self.0.cluster
    }

    /// Buckets that this worker owns.
    pub(super) fn owned(&self) -> BTreeSet<u16> {
        let (table, me) = (self.0.table.get(), self.0.me);
        Bucket::all().filter(|bucket| table.owner(me.daemon, *bucket) == Some(me.place())).map(Bucket::index).collect()
    }

    /// True when changes of lists also change conversations: the configuration and the cluster allow it.
    ///
    /// # Errors
    /// The cluster cannot be reached by `until`.
    pub(super) async fn is_on(&self, until: Instant) -> Result<bool, Status> {
        if !self.0.on {
            return Ok(false);
        }
        // The features of the cluster are known once there is a stream to it.
        timeout_at(until, self.0.cluster.ready()).await.map_err(|_| out_of_time())?;
        Ok(self.0.cluster.features() >= CONVERSATIONS)
    }

    /// Stores changes of one routing id, and the conversations that follow from them. The callback `told` is called as soon as rows may have changed.
    /// For changes of members, these calls have the same order as the changes. The argument is false after a failure: then it is unknown what was
    /// applied, so cached rows must be dropped.
    ///
    /// # Errors
    /// The changes are refused, or not done in time. Owed conversations are written later.
    pub async fn change<F>(&self, mut commands: Vec<pb::Command>, told: impl FnOnce(bool) -> F) -> Result<u64, Status>
    where
        F: Future<Output = Result<(), Status>>,
    {
        let (ledger, until) = (&*self.0, Instant::now() + CONTROL_DEADLINE);
        let bucket = Bucket::of(base_id(routing_id(&commands)?));
        let change = ledger.changes.begin(&ledger.table, ledger.me, bucket)?;
        let mut owed = rules::owed(&commands);
        if owed.is_empty() || !self.is_on(until).await? {
            let _turn = match Members::after(&commands) {
                Members::Same => None,
                _ => Some(timeout_at(until, self.lock(bucket)).await.map_err(|_| out_of_time())?),
            };
            let stored = propose(&ledger.cluster, commands, until).await;
            told(stored.is_ok()).await?;
            return stored;
        }
        let _turn = self.turn(change, bucket, until).await?;
        self.locate(&mut owed).await?;
        if ledger.cluster.features() >= CHANGES {
            owed = self.with_receipts(owed).await?;
        }
        if ledger.bug != Some(Bug::NoOwedRow) {
            let owe = |owe: &pb::Owe| pb::Command { routing_id: channel_id(owe).to_owned(), change: Some(Change::Owe(owe.clone())) };
            commands.extend(owed.iter().map(owe));
        }
        ledger.open.lock().insert(bucket.index());
        let _unpaid = Unpaid(ledger, bucket);
        let stored = propose(&ledger.cluster, commands, until).await;
        told(stored.is_ok()).await?;
        let index = stored?;
        self.pay(&owed, index, until).await?;
        ledger.open.lock().remove(&bucket.index());
        Ok(index)
    }

    /// Waits for the lock on a bucket, then writes the conversation changes that the bucket still owes.
    pub(super) async fn turn(&self, change: changes::Change, bucket: Bucket, until: Instant) -> Result<Turn<'_>, Status> {
        let turn = timeout_at(until, self.lock(bucket)).await.map_err(|_| out_of_time())?;
        let owes = self.0.open.lock().contains(&bucket.index());
        if owes {
            self.pay_found(&[bucket.index()], until).await?;
            self.0.open.lock().remove(&bucket.index());
        }
        Ok(Turn { _change: change, _turn: turn })
    }

    /// Locks a bucket for a change that the caller makes itself.
    pub(super) async fn begin(&self, bucket: Bucket, until: Instant) -> Result<Turn<'_>, Status> {
        let change = self.0.changes.begin(&self.0.table, self.0.me, bucket)?;
        self.turn(change, bucket, until).await
    }

    async fn lock(&self, bucket: Bucket) -> MutexGuard<'_, ()> {
        match self.0.turns.get(usize::from(bucket.index())) {
            Some(turn) => turn.lock().await,
            // INVARIANT: there is one lock for each bucket.
            None => std::future::pending().await,
        }
    }

    /// Fills in the last sequences of the channels.
    async fn locate(&self, owed: &mut [pb::Owe]) -> Result<(), Status> {
        for owe in owed {
            let Some(channel) = owe.channel.as_ref().filter(|channel| rules::channel_type(channel) != ChannelType::PERSON) else {
                continue;
            };
            let seqs = last_seqs(&self.0.cluster, std::slice::from_ref(channel)).await.map_err(|err| to_status(&err))?;
            (owe.last, owe.last_command) = seqs.first().copied().unwrap_or_default();
        }
        Ok(())
    }

    /// Applies [`rules::with_receipts`]. Call it before the lists change.
    async fn with_receipts(&self, owed: Vec<pb::Owe>) -> Result<Vec<pb::Owe>, Status> {
        let mut all = Vec::with_capacity(owed.len());
        for owe in owed {
            let added = if owe.how() == pb::How::Join { &owe.uids[..] } else { &[] };
            let is_member = are_members(&self.0.cluster, owe.channel.as_ref(), added).await.map_err(|err| to_status(&err))?;
            all.extend(rules::with_receipts(owe, &is_member));
        }
        Ok(all)
    }

    /// Writes the conversation changes that were stored as owed under one index, then removes the records of them.
    async fn pay(&self, owed: &[pb::Owe], index: u64, until: Instant) -> Result<(), Status> {
        let changes: Vec<pb::Command> = owed.iter().flat_map(rules::payment).collect();
        make(&self.0.cluster, &changes, until).await?;
        let Some(owe) = owed.first() else { return Ok(()) };
        let paid = Change::Paid(pb::OwedKey { channel: owe.channel.clone(), index });
        propose(&self.0.cluster, vec![pb::Command { routing_id: channel_id(owe).to_owned(), change: Some(paid) }], until).await.map(drop)
    }

    /// Writes the conversations that these buckets owe according to the cluster.
    async fn pay_found(&self, buckets: &[u16], until: Instant) -> Result<(), Status> {
        loop {
            let asked = self.0.cluster.owed(buckets.iter().copied().map(u32::from).collect()).await;
            let found = asked.map_err(|err| to_status(&err))?;
            let ours: Vec<&pb::Owed> = found.owed.iter().filter(|owed| self.is_ours(owed)).collect();
            // The records of one entry are removed together.
            let together = |a: &&pb::Owed, b: &&pb::Owed| a.index == b.index && channel_of(a) == channel_of(b);
            for debts in ours.chunk_by(together) {
                let owed: Vec<pb::Owe> = debts.iter().filter_map(|owed| owed.owe.clone()).collect();
                self.pay(&owed, debts.first().map_or(0, |owed| owed.index), until).await?;
            }
            if !found.more {
                return Ok(());
            }
            if Instant::now() >= until {
                return Err(out_of_time());
            }
            if ours.is_empty() {
                // The answer is full of records that belong to the other pool. Wait until it has written their changes.
                sleep(PAUSE).await;
            }
        }
    }

    /// Lists of persons belong to the user worker, all others to the channel worker.
    fn is_ours(&self, owed: &pb::Owed) -> bool {
        let is_person = channel_of(owed).is_some_and(|channel| rules::channel_type(channel) == ChannelType::PERSON);
        is_person == (self.0.me.daemon == Daemon::Worker(Pool::User))
    }

    /// Writes the conversation changes that gained buckets and unfinished changes still owe. Runs until it is dropped.
    pub async fn run(self) {
        let mut table = self.0.table.clone();
        let mut owned = self.gain(&BTreeSet::new());
        let mut looks = interval(LOOK_EVERY);
        looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let again = self.settle().await;
            // Cancel safe: these futures only wake the loop, and the next round reads the current state.
            tokio::select! {
                _ = table.changed() => owned = self.gain(&owned),
                () = self.0.wake.notified() => {}
                () = sleep(PAY_AGAIN), if again => {}
                // The cluster adds owed changes when temporary channels expire, so look at all buckets from time to time.
                _ = looks.tick() => self.0.open.lock().extend(&owned),
            }
        }
    }

    /// Adds newly owned buckets to `open`. Returns all owned ones.
    fn gain(&self, before: &BTreeSet<u16>) -> BTreeSet<u16> {
        let owned = self.owned();
        let mut open = self.0.open.lock();
        open.extend(owned.difference(before));
        open.retain(|bucket| owned.contains(bucket));
        owned
    }

    /// Writes the conversation changes that the buckets in `open` owe. Returns true when this has to be retried.
    async fn settle(&self) -> bool {
        let (ledger, until) = (&*self.0, Instant::now() + CONTROL_DEADLINE);
        let open: Vec<u16> = ledger.open.lock().iter().copied().collect();
        if !ledger.on || open.is_empty() {
            return false;
        }
        if !self.is_on(until).await.unwrap_or(false) {
            return true;
        }
        // Skip a bucket that is about to move, because its next owner writes the owed changes. Skip a bucket with a list change in progress,
        // because that change writes them. Waiting here would let one slow change hold up all buckets.
        let turn = |index: u16| {
            let change = ledger.changes.begin(&ledger.table, ledger.me, Bucket::from_index(index)?).ok()?;
            Some((index, change, ledger.turns.get(usize::from(index))?.try_lock().ok()?))
        };
        let held: Vec<_> = open.into_iter().filter_map(turn).collect();
        let buckets: Vec<u16> = held.iter().map(|(index, ..)| *index).collect();
        if buckets.is_empty() {
            return true;
        }
        if let Err(err) = self.pay_found(&buckets, until).await {
            tracing::debug!(%err, "pending conversation changes could not be written yet");
            return true;
        }
        let mut open = ledger.open.lock();
        for bucket in &buckets {
            open.remove(bucket);
        }
        !open.is_empty()
    }
}

fn channel_of(owed: &pb::Owed) -> Option<&pb::ChannelRef> {
    owed.owe.as_ref()?.channel.as_ref()
}

fn channel_id(owe: &pb::Owe) -> &str {
    owe.channel.as_ref().map_or("", |channel| &channel.id)
}

fn out_of_time() -> Status {
    with_code(Code::NotReady, "the change has to wait for too long")
}
