//! Connects the decisions of [`Channels`] to the event loop of the pool. Also reads the list of system accounts and saves cursors periodically.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::sync::oneshot;
use tokio::time::Instant;
use wk_link::sender::{Lost, Poisoned};
use wk_link::{Delivery, Kind};
use wk_proto::cluster::v1 as pb;
use wk_proto::worker::v1::{TagsReply, TagsRequest};
use wk_rpc::{Row, Table};
use wk_types::{ChannelType, Daemon, Incarnation, Pool, features};

use super::calls::{Call, Caller, Reply};
use super::handle::Channels;
use super::members::Members;
use super::out::Links;
use super::stream::handle::Streams;
use crate::fault::Fault;
use crate::limits::{CURSOR_SAVE, SYSTEM_UIDS_REFRESH};
use crate::metrics::ChannelMetrics;
use crate::origin::{Now, Origin, Sender};
use crate::peers::Peers;
use crate::pool::{Calls, Decisions};
use crate::rpc::changes::Changes;
use crate::state::State;

/// Control calls, and reports of activations.
#[derive(Debug)]
pub enum Ask {
    /// Rows or lists of these channels have changed in the cluster.
    Changed(Vec<(String, ChannelType)>, Members, oneshot::Sender<()>),
    /// Cursors are loaded. Number of the activation, number of groups, and where the distribution of each gained bucket continues.
    Started(u64, u32, Vec<(u16, u64)>),
    /// Distribute journal entries again. Answered when there is room for more.
    Journal(Vec<pb::JournalEntry>, oneshot::Sender<()>),
    /// Journals are read. Number of the activation, and buckets to open.
    Opened(u64, Vec<u16>),
    /// Save the cursors now, also those of idle buckets. Answered after the attempt.
    SaveCursors(oneshot::Sender<()>),
    /// Read the current state of these streams.
    Events(pb::EventsRequest, oneshot::Sender<pb::EventsReply>),
    /// The system accounts have changed. Answered after a read of the list that began after this request.
    ReloadSystemUids(oneshot::Sender<()>),
    /// Rows and lists of any channel or person may have changed.
    Forget(oneshot::Sender<()>),
    /// Return the cached lists of receivers.
    Tags(TagsRequest, oneshot::Sender<TagsReply>),
}

/// Once in this many saves, the cursors of idle buckets are advanced too.
const ALL_CURSORS_EVERY: u64 = 120;

/// Channel pool.
#[derive(Debug)]
pub struct ChannelPool {
    /// Number of starts of this slot, as the supervisor counts them.
    pub generation: u64,
    /// Incarnation of this worker.
    pub incarnation: Incarnation,
    /// Changes of rows in progress.
    pub changes: Changes,
    pub channels: Channels,
    /// Streams: messages whose text arrives piece by piece in events.
    pub streams: Streams,
    pub links: Links,
    /// Starts calls to the cluster.
    pub caller: Caller,
    /// Readiness and counts, read by the process.
    pub state: Arc<State>,
    pub metrics: ChannelMetrics,
    /// Fault injection for tests.
    pub fault: Fault,
    /// State of the periodic work.
    pub run: Run,
}

/// State of the periodic work.
#[derive(Debug, Default)]
pub struct Run {
    saving: bool,
    saves: u64,
    last_save: Option<Instant>,
    last_system: Option<Instant>,
    /// The system accounts are being read. There is one read at a time, so that an older list never replaces a newer one.
    system_reading: bool,
    /// Callers that wait for the next read (`system_wanted`), and callers that wait for the read in progress (`system_waiting`).
    system_wanted: Vec<oneshot::Sender<()>>,
    system_waiting: Vec<oneshot::Sender<()>>,
    /// Readers of the journal that wait for room.
    journal: Vec<oneshot::Sender<()>>,
    /// Callers that wait for the next save of cursors (`flush`), and callers that wait for the save in progress (`flushing`).
    flush: Vec<oneshot::Sender<()>>,
    flushing: Vec<oneshot::Sender<()>>,
    /// Epoch of the first node table.
    born: Option<u64>,
    /// Epoch at which this worker last gained buckets. When the number of workers changes, a slot either gains or loses buckets, never both
    /// (rendezvous hashing). So requests for lost buckets carry a lower epoch than those of the new owner.
    gained: u64,
    /// Buckets are leaving this worker, so cursors are saved as soon as they change.
    giving: bool,
}

impl Decisions for ChannelPool {
    type Ask = Ask;
    type Reply = Reply;

    fn peers(&mut self) -> &mut Peers {
        &mut self.links.peers
    }

    fn table(&mut self, table: &Table, _: &Table, now: Now) {
        if table.epoch > 0 {
            self.run.born.get_or_insert(table.owner_epoch());
            self.channels.plugin_host(table.instances_of(Daemon::PluginHost).any(Row::dialable), now);
        }
        self.run.giving = table.held(self.caller.me.daemon);
        self.share_streams(table);
        self.channels.note_move(table, now);
        if self.channels.table(table, self.caller.me.place(), &mut self.links) {
            self.run.gained = table.owner_epoch();
        }
    }

    /// A stopping pool still accepts answers of hooks and backends, because messages in progress wait for them.
    fn finishes(kind: Kind) -> bool {
        matches!(kind, Kind::Verdict | Kind::Pulled)
    }

    fn met(&mut self, sender: Sender) {
        self.channels.met(sender);
    }

    fn deliver(&mut self, sender: Sender, item: Delivery, now: Now) {
        self.fault.check(&item.body);
        match item.kind {
            Kind::Event => self.stream_event(sender, &item, now),
            Kind::MessagesDeleted => self.messages_deleted(sender, &item),
            _ => self.channels.deliver(sender, item, now, &mut self.links),
        }
    }

    fn done(&mut self, tokens: &[u64]) {
        for token in tokens {
            if let Some(delivers) = Channels::delivers_of(*token) {
                self.channels.deliver_done(delivers, &mut self.links);
            } else if let Some(origin) = Origin::from_token(*token) {
                self.links.peers.settle(origin);
            }
        }
    }

    fn lost(&mut self, lost: Vec<Lost>) {
        for item in lost {
            if item.kind == Kind::Deliver {
                self.channels.deliver_back(item);
            } else {
                self.done(&[item.token]);
            }
        }
    }

    /// Settles an item that has crashed two receivers, so that nothing waits for it. If the item is a Deliver, its users do not get it. If it is a
    /// SENDACK, the client has lost its connection in the crash anyway.
    fn poisoned(&mut self, item: &Poisoned) {
        self.done(&[item.token]);
    }

    fn ask(&mut self, ask: Ask, now: Now) {
        match ask {
            Ask::Changed(channels, members, reply) => {
                for (id, kind) in channels {
                    if id.is_empty() {
                        self.run.last_system = None;
                    }
                    self.channels.changed(&id, kind, &members);
                }
                tell(&mut vec![reply]);
            }
            Ask::Forget(reply) => {
                self.channels.forget();
                tell(&mut vec![reply]);
            }
            Ask::Started(activation, groups, starts) => self.channels.started(activation, groups, &starts),
            Ask::Journal(entries, reply) => {
                for entry in entries {
                    self.channels.replay(&entry, now);
                }
                self.run.journal.push(reply);
            }
            Ask::Opened(activation, buckets) => self.channels.open(activation, &buckets),
            Ask::SaveCursors(reply) => {
                self.streams.save_now();
                self.run.flush.push(reply);
            }
            // An error means that the caller has given up, which is harmless.
            Ask::Tags(request, reply) => drop(reply.send(self.channels.chans.tags(&request, now))),
            Ask::Events(request, reply) => drop(reply.send(self.read_streams(request))),
            Ask::ReloadSystemUids(reply) => {
                self.run.system_wanted.push(reply);
                self.run.last_system = None;
            }
        }
    }

    fn reply(&mut self, reply: Reply, now: Now) {
        match reply {
            Reply::Lookup(load, answers) => self.channels.loaded(load, answers),
            Reply::Members(chan, epoch, members) => self.channels.members(chan, epoch, members, now),
            Reply::SystemUids(uids) => self.system_uids(uids),
            Reply::Conversations(request, made) => self.channels.named_made(request, made, now, &mut self.links),
            Reply::Append(request, result) => self.channels.appended(request, result, now, &mut self.links),
            Reply::Saved(cursors, saved) => {
                self.run.saving = false;
                if saved {
                    self.channels.buckets.cursors_saved(&cursors);
                }
                tell(&mut self.run.flushing);
            }
            Reply::Streams(..) | Reply::MessageCompleted(..) | Reply::StreamsSaved(..) => self.stream_reply(reply, now),
            Reply::Activated => {}
        }
    }

    fn tick(&mut self, now: Now) {
        self.channels.tick(now, &mut self.links);
        self.streams.tick(now);
        let instant = Instant::now();
        let due = |last: Option<Instant>, period| last.is_none_or(|l| instant.duration_since(l) >= period);
        if !self.run.system_reading && due(self.run.last_system, SYSTEM_UIDS_REFRESH) {
            self.run.last_system = Some(instant);
            self.run.system_reading = true;
            self.run.system_waiting.append(&mut self.run.system_wanted);
            self.links.calls.push(Call::SystemUids);
        }
        if due(self.run.last_save, CURSOR_SAVE) {
            self.run.saves += 1;
            self.save_cursors(self.run.saves.is_multiple_of(ALL_CURSORS_EVERY));
        }
        let unsettled = self.links.peers.unsettled();
        self.state.unsettled.store(u64::try_from(self.channels.under_way()).unwrap_or(0), Ordering::Relaxed);
        self.metrics.update(&self.channels, &self.streams, unsettled);
    }

    fn save_now(&mut self) {
        self.streams.save_now();
    }

    fn flush(&mut self, calls: &Calls<Reply>, now: Now) {
        let features = self.caller.cluster.features();
        self.channels.make_conversations(features >= features::CONVERSATIONS);
        self.channels.keep_sent(features >= features::RETENTION);
        self.channels.complete_streams(features >= features::EDITS);
        self.flush_streams(now);
        self.channels.unblock_all(now, &mut self.links);
        self.channels.flush(now, &mut self.links);
        self.let_journal_go_on();
        self.flush_cursors();
        if self.run.giving {
            self.save_cursors(false);
        }
        let owner = self.owner();
        for call in self.links.calls.drain(..) {
            calls.push(self.caller.make(call, owner));
        }
    }

    fn is_ready(&self) -> bool {
        self.channels.buckets.are_open()
    }

    fn has_let_go(&self, table: &Table) -> bool {
        let pushes = if table.is_moving(Daemon::Worker(Pool::Push)) { self.links.pushes.owed() } else { 0 };
        let me = self.caller.me.daemon;
        let streams = !table.held(me) || self.streams.is_idle(|bucket| table.moves(me, bucket));
        streams && self.channels.has_let_go(table, pushes) && self.changes.has_let_go(table, me)
    }

    fn is_idle(&self) -> bool {
        self.streams.is_idle(|_| true) && self.channels.under_way() == 0 && self.links.owed() == 0
    }

    /// Saves the cursors of all settled messages.
    async fn finish(&mut self) {
        let cursors = self.channels.buckets.unsaved_cursors(true);
        let under_way = self.channels.under_way();
        if !cursors.is_empty()
            && let Err(err) = self.caller.cluster.save_cursors(cursors).await
        {
            tracing::warn!(%err, "last cursors are not saved: the next process will distribute some messages again");
        }
        tracing::info!(under_way, "channel pool has drained");
    }
}

impl ChannelPool {
    fn let_journal_go_on(&mut self) {
        if !self.run.journal.is_empty() && self.channels.distribution.has_room() {
            tell(&mut self.run.journal);
        }
    }

    /// Handles the system accounts; `None`: they could not be read, and the next tick tries again.
    fn system_uids(&mut self, uids: Option<Vec<String>>) {
        self.run.system_reading = false;
        match uids {
            Some(uids) => {
                self.channels.system_uids(uids);
                tell(&mut self.run.system_waiting);
            }
            None => {
                self.run.system_wanted.append(&mut self.run.system_waiting);
                self.run.last_system = None;
            }
        }
    }

    /// Identity for requests to the cluster, which refuses older owners of a bucket.
    fn owner(&self) -> pb::Owner {
        let epoch = self.run.gained;
        pb::Owner {
            slot: u32::from(self.caller.me.slot),
            generation: self.generation,
            epoch,
            born: self.run.born.unwrap_or(epoch),
            incarnation: self.incarnation,
        }
    }

    /// Saves cursors that have moved, unless a save is in progress.
    fn save_cursors(&mut self, all: bool) {
        if self.run.saving {
            return;
        }
        self.run.last_save = Some(Instant::now());
        let cursors = self.channels.buckets.unsaved_cursors(all);
        if !cursors.is_empty() {
            self.run.saving = true;
            self.links.calls.push(Call::Save(cursors));
        }
    }

    /// Begins the save that a quiesce request waits for, when no other save is in progress.
    fn flush_cursors(&mut self) {
        if self.run.flush.is_empty() || self.run.saving {
            return;
        }
        self.run.flushing.append(&mut self.run.flush);
        self.save_cursors(true);
        if !self.run.saving {
            tell(&mut self.run.flushing);
        }
    }
}

/// Answers waiting callers. Those that have given up are ignored.
fn tell(waiting: &mut Vec<oneshot::Sender<()>>) {
    for waiter in waiting.drain(..) {
        if waiter.send(()).is_err() {
            tracing::debug!("the caller has given up");
        }
    }
}
