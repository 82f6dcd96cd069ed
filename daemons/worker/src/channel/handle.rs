//! Decisions of the channel pool: no I/O, no clocks. Resulting actions go to an [`Out`].
//!
//! In each round of the event loop, new messages are first queued in their channels. Then [`Channels::flush`] processes every channel that changed.
//! It checks permissions (missing data is queried in one lookup), sends one append request for all channels that are ready, and distributes messages.

use bytes::Bytes;
use hashbrown::HashSet;
use wk_link::codec::DecodeError;
use wk_link::item::{self, Body as _};
use wk_link::sender::Ticket;
use wk_link::{Delivery, Keep, Kind};
use wk_proto::cluster::v1 as pb;
use wk_types::limits::SEND_DEADLINE;
use wk_types::{Bucket, ConnId, Daemon, Incarnation, MessageId, Place, Pool};

use super::append::Appends;
use super::buckets::Buckets;
use super::cache::{Appending, Distributing, Incoming};
use super::chans::Chans;
use super::distribute::Distribution;
use super::facts::Asked;
use super::hooks::{BeforeSend, Hook, Hooks};
use super::move_deadline::Moving;
use super::named::Making;
use super::pull::Pulls;
use crate::clock::millis;
use crate::fault::Bug;
use crate::lookups::{Lookups, Stored};
use crate::origin::{Now, Origin, Sender};
use crate::row_versions::RowVersions;

/// Carries out decisions.
pub trait Out {
    /// Notes that a message was received.
    fn taken(&mut self, _message_id: MessageId) {}
    /// Notes the item that is being handled, so that a crash can be traced to it. Ends with [`Out::rest`].
    fn handling(&mut self, origin: Origin);
    /// Notes that no item is being handled.
    fn rest(&mut self);
    /// Settles an item whose outcome would survive a crash of this process.
    fn settle(&mut self, origin: Origin);
    /// Settles an item that cannot be read. Its sender must not take it for a success.
    fn fail(&mut self, origin: Origin);
    /// Sends an answer to the gateway of the connection. Without a connection, it goes to the api that sent the message. Item `done` is settled
    /// with it. `code`: error of the cluster, for the api.
    fn sendack(&mut self, conn: ConnId, ack: &item::Sendack, code: pb::Code, done: Origin);
    /// Sends a Deliver to a push worker. `token` is returned when the Deliver has reached the state that `keep` names.
    fn deliver(&mut self, to: Place, bucket: Bucket, x: &item::Deliver<'_>, keep: Keep, token: u64);
    /// Sends an event to a push worker.
    fn event(&mut self, to: Place, bucket: Bucket, x: &item::EventOut<'_>);
    /// Sends the notice of an edited message to a push worker.
    fn edited(&mut self, to: Place, bucket: Bucket, x: &item::EditNotice<'_>);
    /// Asks a hook about a message. The answer comes back as an item.
    fn ask(&mut self, hook: Hook, x: &item::Ask<'_>) -> Ticket;
    /// Asks the api for the rows of a channel.
    fn pull(&mut self, x: &item::Pull<'_>) -> Ticket;
    /// Settles a request to a hook that is answered or no longer needed.
    fn answered(&mut self, hook: Hook, ticket: Ticket);
    /// Sends queries to the cluster in one request. The answers come back with the number `load`.
    fn lookup(&mut self, load: usize, queries: Vec<pb::Query>);
    /// Reads all members of a list. The reply carries the same `chan` and `epoch`.
    fn members(&mut self, chan: usize, epoch: u32, list: pb::ListKey);
    /// Creates conversations for first messages. The result comes back with the number `request`.
    fn conversations(&mut self, request: usize, changes: Vec<pb::Command>);
    /// Sends one append request. The reply comes back with the number `request`.
    fn append(&mut self, request: usize, channels: u32, batches: Bytes);
    /// Activates gained buckets: loads their cursors and reads their journals. Afterwards, [`Channels::open`] is called with the same `number`.
    fn activate(&mut self, number: u64, buckets: Vec<u16>);
    /// True when the push workers cannot take more at the moment.
    fn congested(&self) -> bool;
}

/// Rules of the configuration.
#[derive(Debug, Clone)]
pub struct Rules {
    /// Allow lists of persons are not checked.
    pub person_allow_off: bool,
    /// The first message of a channel creates conversations for its users.
    pub conversations: bool,
    /// Hook that is asked before a message is sent.
    pub before_send: Option<BeforeSend>,
    /// The backend provides rows of channels.
    pub pulls: bool,
    /// `plugin.required` names plugins. Messages are refused while these plugins are unavailable.
    pub plugins_required: bool,
    /// Incarnation of this worker. Answers to requests of an earlier incarnation are ignored.
    pub life: Incarnation,
    /// Fixed bug that a test has enabled again.
    pub bug: Option<Bug>,
    /// A cached list of receivers (a *tag*) is dropped when it was unused for this long. Unit: ms.
    pub tag_expire_ms: u64,
    /// A channel unused for this long leaves memory. Unit: ms.
    pub idle_ms: u64,
    /// With more channels than this in memory, unused channels are dropped after a short time.
    pub channels_max: usize,
    /// Maximum number of messages per append of a channel.
    pub batch_messages: usize,
    /// Maximum number of bytes per append of a channel.
    pub batch_bytes: usize,
}

impl Default for Rules {
    fn default() -> Self {
        Self {
            person_allow_off: true,
            conversations: true,
            before_send: None,
            pulls: false,
            plugins_required: false,
            life: 0,
            bug: None,
            tag_expire_ms: 1_200_000,
            idle_ms: 600_000,
            channels_max: 100_000,
            batch_messages: 256,
            batch_bytes: 512 << 10,
        }
    }
}

/// Counters for metrics.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Counts {
    /// Messages received.
    pub received: u64,
    /// Messages stored.
    pub stored: u64,
    /// Messages that were stored before.
    pub duplicates: u64,
    /// Messages refused.
    pub refused: u64,
    /// SENDs answered because their deadline had passed.
    pub late: u64,
    /// Append requests.
    pub appends: u64,
    /// Channel batches that were retried.
    pub append_retries: u64,
    /// Delivers sent.
    pub delivers: u64,
    /// Tags built.
    pub tags: u64,
    /// Queries to the cluster.
    pub queries: u64,
    /// Messages distributed from the journal after a start.
    pub replayed: u64,
    /// Channel batches refused because the cluster knows a newer owner.
    pub fenced: u64,
    /// Questions to hooks.
    pub questions: u64,
    /// Questions that were not answered in time.
    pub unanswered: u64,
    /// Unreadable items: a bug of another daemon.
    pub broken: u64,
}

/// Amounts in memory, for metrics and bounds.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Sizes {
    /// Channels in memory.
    pub channels: usize,
    /// Messages with Delivers in flight.
    pub delivering: usize,
    /// Bytes of messages that wait for distribution.
    pub undistributed_bytes: usize,
}

/// State of a channel worker.
#[derive(Debug, Default)]
pub struct Channels {
    pub(super) rules: Rules,
    pub(super) chans: Chans,
    pub(super) buckets: Buckets,
    pub(super) hooks: Hooks,
    pub(super) pulls: Pulls,
    /// Versions of the rules of persons.
    pub(super) versions: RowVersions,
    /// System accounts; `None`: not read yet.
    pub(super) system: Option<HashSet<Box<str>>>,
    pub(super) appends: Appends,
    pub(super) distribution: Distribution,
    pub(super) lookups: Lookups<Asked>,
    /// Channels whose members could not be read. The next tick tries again.
    pub(super) reload: Vec<usize>,
    /// Messages create conversations: the configuration and the cluster allow it.
    pub(super) conversations: bool,
    /// The cluster can write the text of a stream into its message.
    pub(super) completes_streams: bool,
    pub(super) making: Making,
    /// Channels whose conversations could not be created. The next tick tries again.
    pub(super) unmade: Vec<usize>,
    /// Channels or users that are moving between workers.
    pub(super) moving: Option<Moving>,
    pub(super) counts: Counts,
}

impl Channels {
    /// A worker that owns no buckets yet.
    pub fn new(rules: Rules) -> Self {
        Self { hooks: Hooks::new(rules.before_send.clone(), rules.plugins_required), rules, ..Self::default() }
    }

    /// Totals since the start.
    pub fn counts(&self) -> Counts {
        self.counts
    }

    pub fn sizes(&self) -> Sizes {
        self.distribution.sizes(self.chans.iter().len())
    }

    /// Handles the first contact with a new incarnation of a sender. A user worker that has restarted may have lost notices about changed rules of
    /// persons, so cached facts about persons become stale.
    pub fn met(&mut self, sender: Sender) {
        if sender.daemon == Daemon::Worker(Pool::User) {
            self.versions.raise_all();
        }
    }

    /// Handles one received item.
    pub fn deliver(&mut self, sender: Sender, d: Delivery, now: Now, out: &mut impl Out) {
        let origin = Origin::new(sender.id, d.position);
        match d.kind {
            Kind::ChannelSend => match item::ChannelSend::decode_with_message(&d.body) {
                Ok((x, message, device)) => {
                    out.taken(x.message.message_id);
                    let mut incoming = Incoming::new(origin, &x, d.body.slice_ref(message), d.replay);
                    if self.hooks.is_on() {
                        self.hook(&mut incoming, &x, device);
                    }
                    self.take(incoming, &x, now);
                }
                Err(_) => self.broken(origin, out),
            },
            Kind::Pulled | Kind::Verdict | Kind::SendHook => {
                let read = match d.kind {
                    Kind::Pulled => item::Pulled::decode(&d.body).map(|x| self.pulled(&x, now, out)),
                    Kind::Verdict => item::Verdict::decode(&d.body).map(|x| self.said(&x, out)),
                    _ => item::SendHook::decode(&d.body).map(|x| self.ask_plugins(x.wanted)),
                };
                self.counts.broken += u64::from(read.is_err());
                out.settle(origin);
            }
            Kind::PersonRulesChanged => {
                match item::PersonRulesChanged::decode(&d.body) {
                    Ok(x) => self.versions.raise(x.uid),
                    Err(_) => self.counts.broken += 1,
                }
                out.settle(origin);
            }
            Kind::EditNotice => match self.edited(d.body, now) {
                Ok(()) => out.settle(origin),
                Err(_) => self.broken(origin, out),
            },
            _ => self.broken(origin, out),
        }
    }

    /// Sets whether the messages of streams get their whole text at the end. If so, clients without support for EVENTs get such a message only when
    /// its text is complete.
    pub fn complete_streams(&mut self, on: bool) {
        self.completes_streams = on;
    }

    /// Adds an encoded [`item::EditNotice`] to the queue of its channel, behind earlier messages.
    ///
    /// # Errors
    /// It cannot be read.
    pub(super) fn edited(&mut self, notice: Bytes, now: Now) -> Result<(), DecodeError> {
        let x = item::EditNotice::decode(&notice)?;
        let index = self.chans.place(x.channel_id, x.channel_type, now.mono_ms);
        self.push(index, Distributing { kind: Kind::EditNotice, ..Distributing::new(notice) });
        Ok(())
    }

    fn broken(&mut self, origin: Origin, out: &mut impl Out) {
        self.counts.broken += 1;
        out.fail(origin);
    }

    fn take(&mut self, incoming: Incoming, x: &item::ChannelSend<'_>, now: Now) {
        self.counts.received += 1;
        let index = self.chans.place(x.channel_id, x.channel_type, now.mono_ms);
        if incoming.stored == Stored::Asked {
            self.ask_stored(index, &incoming, &x.message);
        }
        if let Some(chan) = self.chans.touch(index) {
            chan.incoming.push_back(incoming);
        }
    }

    /// Processes all channels that changed since the last flush.
    pub fn flush(&mut self, now: Now, out: &mut impl Out) {
        while let Some(dirty) = self.chans.take_dirty() {
            for index in dirty {
                if let Some(chan) = self.chans.get_mut(index) {
                    chan.dirty = false;
                }
                self.decide(index, now, out);
                self.distribute(index, now, out);
                self.make_named(index, now, out);
            }
        }
        self.send_named(out);
        self.start_appends(out);
        self.send_questions(now, out);
        self.send_pulls(now, out);
        self.send_lookups(out);
    }

    /// Gives verdicts to the messages of a channel, in order. Stops when facts are missing.
    fn decide(&mut self, index: usize, now: Now, out: &mut impl Out) {
        if !self.chans.get(index).is_some_and(|chan| self.buckets.moves(chan.bucket)) {
            return;
        }
        if self.conversations && self.chans.get(index).is_some_and(|chan| chan.incoming.iter().any(|m| !m.no_persist())) {
            self.ask_named(index);
        }
        while let Some(origin) = self.chans.get(index).and_then(|c| c.incoming.front()).map(|p| p.origin) {
            out.handling(origin);
            let Some(verdict) = self.next_verdict(index, now) else { break };
            let Some(chan) = self.chans.get_mut(index) else { break };
            let Some(incoming) = chan.incoming.pop_front() else { break };
            chan.appending.push_back(Appending { incoming, verdict });
        }
        out.rest();
        if self.hooks.is_on() {
            self.let_backends_pass(index);
        }
        self.move_on(index, now, out);
    }

    /// Runs with each tick: retries lookups and appends, applies deadlines, frees memory.
    pub fn tick(&mut self, now: Now, out: &mut impl Out) {
        let stalled = self.lookups.are_open();
        self.ask_again();
        for index in std::mem::take(&mut self.reload) {
            if let Some(chan) = self.chans.touch(index) {
                chan.forget_receivers();
            }
        }
        self.make_named_again();
        self.expire_questions(now, out);
        self.expire_pulls(now, out);
        self.repeat_appends(now, out);
        if stalled || self.system.is_none() {
            // Refuse messages whose deadline has passed while they waited for a lookup.
            self.chans.touch_all(|chan| chan.incoming.front().is_some_and(|first| Self::is_late(first, now)));
        }
        self.unblock_all(now, out);
        self.chans.sweep(&self.rules, now);
    }

    /// Number of messages that are accepted and not distributed. A graceful stop waits for them.
    pub fn under_way(&self) -> usize {
        self.chans.messages() + self.sizes().delivering
    }

    /// True when a client has waited for its answer longer than [`SEND_DEADLINE`].
    pub(super) fn is_late(incoming: &Incoming, now: Now) -> bool {
        incoming.wants_ack() && now.mono_ms >= incoming.accepted_ms.saturating_add(millis(SEND_DEADLINE))
    }
}

#[cfg(test)]
mod tests;
