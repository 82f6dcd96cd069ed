//! Ownership of buckets, and whether their messages are processed.
//!
//! A bucket is *foreign*, *owned* (being taken over, its messages wait) or *open*. It opens at the end of its activation. It closes when another
//! worker gets it, or when the cluster refuses an append because it knows a newer owner. After such a refusal, the bucket is taken over again if
//! the node table still names this worker. Otherwise its waiting messages are refused. Other buckets are not affected.

use wk_proto::cluster::v1::Code;
use wk_types::{Bucket, Daemon, Place, Pool, Reason};

use super::cache::Verdict;
use super::handle::{Channels, Out};
use crate::origin::Now;

const CHANNEL: Daemon = Daemon::Worker(Pool::Channel);

impl Channels {
    /// Applies a node table. `me` is the place of this worker in the channel pool. Returns true when it gains buckets.
    pub fn table(&mut self, table: &wk_rpc::Table, me: Place, out: &mut impl Out) -> bool {
        // Distribution is paused while receivers move, so that later messages do not overtake those being delivered. Lists of receivers that were
        // grouped by the former owners are rebuilt on their next use.
        for chan in self.distribution.table(table) {
            self.unblock(chan);
        }
        table.epoch > 0 && self.share(|bucket| table.owner(CHANNEL, bucket) == Some(me), out)
    }

    /// Sets the owned buckets, and activates those that are new. Returns true if there are any.
    pub fn share(&mut self, owned: impl Fn(Bucket) -> bool, out: &mut impl Out) -> bool {
        let gained = self.buckets.share(owned);
        let gains = !gained.is_empty();
        if gains {
            self.activate(gained, out);
        }
        gains
    }

    fn activate(&mut self, buckets: Vec<u16>, out: &mut impl Out) {
        let activation = self.buckets.activate(&buckets);
        for (_, chan) in self.chans.iter_mut() {
            if self.buckets.taken_over(chan.bucket, activation).is_some() {
                chan.forget();
            }
        }
        out.activate(activation, buckets);
    }

    /// Sets the cursors of gained buckets to their stored positions, from which distribution continues.
    pub fn started(&mut self, activation: u64, groups: u32, starts: &[(u16, u64)]) {
        self.buckets.started(activation, groups, starts);
        // Appends that the cluster refused because of a newer owner will be sent again, so the new cursor has to wait for them.
        for (_, chan) in self.chans.iter_mut() {
            if let (Some(tracker), Some(append)) = (self.buckets.taken_over(chan.bucket, activation), &mut chan.append) {
                append.floor = tracker.begin();
            }
        }
    }

    /// Opens buckets whose journals have been read. Their messages are processed from now on.
    pub fn open(&mut self, activation: u64, buckets: &[u16]) {
        self.buckets.open(activation, buckets);
        for (index, chan) in self.chans.iter_mut() {
            if chan.append.as_ref().is_some_and(|f| !f.sent) {
                self.appends.queue(index, chan);
            }
        }
        self.chans.touch_all(|chan| !chan.incoming.is_empty() || !chan.appending.is_empty());
    }

    /// Handles an append that the cluster refused because it knows a newer owner.
    pub(super) fn fenced(&mut self, index: usize, now: Now, out: &mut impl Out) {
        self.counts.fenced += 1;
        let Some(chan) = self.chans.get_mut(index) else { return };
        let bucket = chan.bucket;
        if self.buckets.is_ours(bucket) {
            if self.buckets.close(bucket) {
                let bucket = bucket.index();
                tracing::error!(bucket, "the cluster has seen a newer owner of a bucket that is ours: it is taken over again");
                self.activate(vec![bucket], out);
            }
            return;
        }
        // Refuse the waiting messages: no other worker will answer them.
        let append = chan.append.take();
        let floor = append.as_ref().map(|f| f.floor);
        let held: Vec<_> = append.into_iter().flat_map(|f| f.entries).chain(std::mem::take(&mut chan.appending)).collect();
        if let Some(floor) = floor {
            self.release(index, floor);
        }
        for mut appending in held {
            if appending.verdict == Verdict::Store {
                appending.verdict = Verdict::Refuse(Reason::SYSTEM_ERROR);
            }
            self.finish(index, appending, now, out);
        }
    }

    /// True when a failed append has to be retried.
    pub(super) fn is_repeated(&self, index: usize, code: Code) -> bool {
        let append = self.chans.get(index).and_then(|c| c.append.as_ref());
        match code {
            Code::Fenced => append.is_some(),
            // If an earlier attempt may have stored the messages, only a retry can show whether it did.
            Code::DiskFull => append.is_some_and(|append| append.unknown),
            _ => code.retryable(),
        }
    }

    /// True when nothing is left to do for the buckets that move in this step. When receivers move, no Deliver may be in flight (`pushes_owed`:
    /// Delivers that no push worker has settled). When buckets of this worker move, all their messages must be distributed and the cursors
    /// stored.
    pub fn has_let_go(&self, table: &wk_rpc::Table, pushes_owed: usize) -> bool {
        if self.distribution.keeps_receivers(pushes_owed) {
            return false;
        }
        if !table.held(CHANNEL) {
            return true;
        }
        let moving = |bucket: Bucket| table.moves(CHANNEL, bucket);
        let chans = || self.chans.iter().any(|(_, chan)| chan.has_messages() && moving(chan.bucket));
        self.buckets.have_let_go(moving) && !self.distribution.is_delivering(moving) && !chans()
    }
}
