//! Decisions of the channel pool: no I/O, no clocks. Resulting actions go to an [`Output`].
//!
//! In each round of the event loop, new messages are first queued in their channels. Then [`ChannelWorker::flush`]
//! processes every channel that changed. It checks permissions (missing data is queried in one lookup), sends one
//! append request for all channels that are ready, and distributes messages.

use bytes::Bytes;
use hashbrown::HashSet;
use wk_link::codec::DecodeError;
use wk_link::item::{self, Body as _};
use wk_link::sender::Ticket;
use wk_link::{Delivery, Kind, RetainUntil, SendRefusal};
use wk_proto::cluster::v1 as pb;
use wk_telemetry::{Damaged, OkOrReport as _};
use wk_types::{Bucket, ChannelKey, ConnId, Daemon, Incarnation, MessageId, Pool, ProcessAddr, Reason};

use super::append::AppendQueue;
use super::buckets::Buckets;
use super::conversation_setup::ConversationRequests;
use super::datasource::DatasourceRequests;
use super::distribute::Distribution;
use super::hooks::{BeforeSendConfig, Hook, Hooks};
use super::move_deadline::BucketMove;
use super::permissions::QueryContext;
use super::refusals::Refusals;
use super::registry::ChannelRegistry;
use super::state::{DecidedMessage, EarlyRefusal, IncomingMessage, OutgoingMessage, Verdict};
use super::throttle::ThrottleDecision;
use crate::conversations::rules::ConversationMode;
use crate::fault::InjectedBug;
use crate::lookups::{DedupState, Lookups};
use crate::row_versions::RowVersions;
use crate::types::{Now, SenderInfo, SettleToken};

/// Carries out decisions.
pub trait Output {
    /// Records that a message was received.
    fn trace_received(&mut self, _message_id: MessageId) {}
    /// Records the item that is being handled, so that a crash can be traced to it. Ends with [`Output::end_item`].
    fn begin_item(&mut self, settle_token: SettleToken);
    /// Records that no item is being handled.
    fn end_item(&mut self);
    /// Settles an item whose outcome would survive a crash of this process.
    fn settle(&mut self, settle_token: SettleToken);
    /// Settles an item that cannot be read. Its sender must not take it for a success.
    fn fail(&mut self, settle_token: SettleToken);
    /// Sends a response to the gateway of the connection. Without a connection, it goes to the api that sent the
    /// message. The item of `settle_token` is settled with it.
    fn send_sendack(&mut self, conn: ConnId, ack: &item::Sendack, settle_token: SettleToken);
    /// Settles the item of a message with a refusal.
    fn refuse(&mut self, conn: ConnId, message_id: MessageId, refusal: SendRefusal, settle_token: SettleToken);
    /// Sends a Deliver to a push worker. `token` is returned when the Deliver has reached the state that `retain_until`
    /// names.
    fn send_deliver(
        &mut self,
        push_worker: ProcessAddr,
        bucket: Bucket,
        item: &item::Deliver<'_>,
        retain_until: RetainUntil,
        token: u64,
    );
    /// Sends an event to a push worker.
    fn send_event(&mut self, push_worker: ProcessAddr, bucket: Bucket, event: &item::EventOut<'_>);
    /// Sends the notice of an edited message to a push worker.
    fn send_edit_notice(&mut self, push_worker: ProcessAddr, bucket: Bucket, notice: &item::EditNotice<'_>);
    /// Asks a hook about a message. The response comes back as an item.
    fn send_hook_request(&mut self, hook: Hook, request: &item::HookRequest<'_>) -> Ticket;
    /// Asks the api for the rows of a channel.
    fn send_datasource_request(&mut self, request: &item::DatasourceRequest<'_>) -> Ticket;
    /// Settles a request to a hook that is answered or no longer needed.
    fn settle_request(&mut self, hook: Hook, ticket: Ticket);
    /// Sends queries to the cluster in one request. The responses come back with the id `request_id`.
    fn send_lookup(&mut self, request_id: usize, queries: Vec<pb::Query>);
    /// Reads all members of a list. The reply carries the same `channel_index` and `epoch`.
    fn load_members(
        &mut self,
        channel_index: usize,
        epoch: u32,
        list: pb::ListKey,
        changes_after: Option<pb::Position>,
    );
    /// Creates conversations for first messages. The result comes back with the id `request_id`.
    fn create_conversations(&mut self, request_id: usize, commands: Vec<pb::Command>);
    /// Sends one append request. The reply comes back with the id `request_id`.
    fn send_append(&mut self, request_id: usize, channel_count: u32, batches: Bytes);
    /// Activates gained buckets: loads their cursors and reads their journals. Afterwards,
    /// [`ChannelWorker::open_buckets`] is called with the same `activation_id`.
    fn activate(&mut self, activation_id: u64, buckets: Vec<u16>);
    /// True when the push workers cannot take more at the moment.
    fn is_congested(&self) -> bool;
}

/// Rules of the configuration.
#[derive(Debug, Clone)]
pub struct Rules {
    /// Allow lists of users are not checked.
    pub person_allowlist_disabled: bool,
    pub conversation_mode: ConversationMode,
    /// Hook that is asked before a message is sent.
    pub before_send: Option<BeforeSendConfig>,
    /// The backend provides rows of channels.
    pub datasource_enabled: bool,
    /// `plugin.required` names plugins. Messages are refused while these plugins are unavailable.
    pub plugins_required: bool,
    /// Channels whose delivery is far behind are throttled.
    pub sheds_load: bool,
    /// Incarnation of this worker. Responses to requests of an earlier incarnation are ignored.
    pub incarnation: Incarnation,
    /// Fixed bug that a test has enabled again.
    pub bug: Option<InjectedBug>,
    /// A cached list of receivers (a *tag*) is dropped when it was unused for this long. Unit: ms.
    pub tag_expire_ms: u64,
    /// A channel unused for this long leaves memory. Unit: ms.
    pub idle_ttl_ms: u64,
    /// With more channels than this in memory, unused channels are dropped after a short time.
    pub channels_max: usize,
    /// Maximum number of messages per append of a channel.
    pub batch_messages_max: usize,
    /// Maximum number of bytes per append of a channel.
    pub batch_bytes_max: usize,
}

impl Default for Rules {
    fn default() -> Self {
        Self {
            person_allowlist_disabled: true,
            conversation_mode: ConversationMode::Compatible,
            before_send: None,
            datasource_enabled: false,
            plugins_required: false,
            sheds_load: true,
            incarnation: 0,
            bug: None,
            tag_expire_ms: 1_200_000,
            idle_ttl_ms: 600_000,
            channels_max: 100_000,
            batch_messages_max: 256,
            batch_bytes_max: 512 << 10,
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
    /// SENDs whose deadline has passed.
    pub expired: u64,
    /// Messages refused because their channel was throttled.
    pub throttled: u64,
    /// Append requests.
    pub appends: u64,
    /// Channel batches that were retried.
    pub append_retries: u64,
    /// Delivers sent.
    pub delivers: u64,
    /// Tags built.
    pub tags_built: u64,
    /// Queries to the cluster.
    pub queries: u64,
    /// Messages distributed from the journal after a start.
    pub replayed: u64,
    /// Channel batches refused because the cluster knows a newer owner.
    pub fenced: u64,
    /// Requests to hooks.
    pub hook_requests: u64,
    /// Hook requests that timed out.
    pub hook_timeouts: u64,
    /// Unreadable items: a bug of another daemon.
    pub malformed: u64,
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
pub struct ChannelWorker {
    pub(super) rules: Rules,
    pub(super) channels: ChannelRegistry,
    pub(super) buckets: Buckets,
    pub(super) hooks: Hooks,
    pub(super) datasource_requests: DatasourceRequests,
    /// Versions of the rules of users.
    pub(super) row_versions: RowVersions,
    /// System accounts; `None`: not read yet.
    pub(super) system_uids: Option<HashSet<Box<str>>>,
    pub(super) appends: AppendQueue,
    pub(super) refusals: Refusals,
    pub(super) distribution: Distribution,
    pub(super) lookups: Lookups<QueryContext>,
    /// Channels whose members could not be read. The next tick tries again.
    pub(super) member_retries: Vec<usize>,
    /// Messages create conversations: the configuration and the cluster allow it.
    pub(super) creates_conversations: bool,
    /// The cluster can write the text of a stream into its message.
    pub(super) completes_streams: bool,
    pub(super) conversation_requests: ConversationRequests,
    /// Channels whose conversations could not be created. The next tick tries again.
    pub(super) conversation_retries: Vec<usize>,
    /// Channels or users that are moving between workers.
    pub(super) bucket_move: Option<BucketMove>,
    pub(super) counts: Counts,
}

impl ChannelWorker {
    /// A worker that owns no buckets yet.
    pub fn new(rules: Rules) -> Self {
        Self { hooks: Hooks::new(rules.before_send.clone(), rules.plugins_required), rules, ..Self::default() }
    }

    /// Totals since the start.
    pub fn counts(&self) -> Counts {
        self.counts
    }

    pub fn sizes(&self) -> Sizes {
        self.distribution.sizes(self.channels.iter().len())
    }

    /// Handles the first contact with a new incarnation of a sender. A user worker that has restarted may have lost
    /// notices about changed rules of users, so cached permission data about users becomes stale.
    pub fn on_new_sender(&mut self, sender: SenderInfo) {
        if sender.daemon == Daemon::Worker(Pool::User) {
            self.row_versions.bump_all();
        }
    }

    /// Handles one received item.
    pub fn on_item(&mut self, sender: SenderInfo, delivery: Delivery, now: Now, output: &mut impl Output) {
        let settle_token = SettleToken::new(sender.id, delivery.position);
        match delivery.kind {
            Kind::ChannelSend | Kind::RefusedSend => {
                if let Err(err) = self.accept_message(settle_token, &delivery, now, output) {
                    Damaged::LinkItem.report("message to store", err);
                    self.fail_malformed(settle_token, output);
                }
            }
            Kind::Pulled | Kind::Verdict | Kind::SendHook => {
                let decoded = match delivery.kind {
                    Kind::Pulled => item::DatasourceResponse::decode(&delivery.body)
                        .map(|item| self.on_datasource_response(&item, now, output)),
                    Kind::Verdict => {
                        item::HookResponse::decode(&delivery.body).map(|item| self.on_hook_response(&item, output))
                    }
                    _ => item::SendHook::decode(&delivery.body)
                        .map(|item| self.on_plugin_report(sender.incarnation, item.enabled)),
                };
                self.counts.malformed +=
                    u64::from(decoded.ok_or_report(Damaged::LinkItem, "item of the api or plugin host").is_none());
                output.settle(settle_token);
            }
            Kind::PersonRulesChanged => {
                match item::PersonRulesChanged::decode(&delivery.body)
                    .ok_or_report(Damaged::LinkItem, "change of rules")
                {
                    Some(item) => self.row_versions.bump(item.uid),
                    None => self.counts.malformed += 1,
                }
                output.settle(settle_token);
            }
            Kind::EditNotice => match self.enqueue_edit_notice(delivery.body, now) {
                Ok(()) => output.settle(settle_token),
                Err(err) => {
                    Damaged::LinkItem.report("notice of an edit", err);
                    self.fail_malformed(settle_token, output);
                }
            },
            _ => self.fail_malformed(settle_token, output),
        }
    }

    /// Sets whether the messages of streams get their whole text at the end. If so, clients without support for EVENTs
    /// get such a message only when its text is complete.
    pub fn set_completes_streams(&mut self, enabled: bool) {
        self.completes_streams = enabled;
    }

    /// Adds an encoded [`item::EditNotice`] to the queue of its channel, behind earlier messages.
    ///
    /// # Errors
    /// It cannot be read.
    pub(super) fn enqueue_edit_notice(&mut self, body: Bytes, now: Now) -> Result<(), DecodeError> {
        let notice = item::EditNotice::decode(&body)?;
        let index = self.channels.get_or_insert(notice.channel_id, notice.channel_type, now.mono_ms);
        self.enqueue(index, OutgoingMessage { kind: Kind::EditNotice, ..OutgoingMessage::new(body, now) });
        Ok(())
    }

    fn fail_malformed(&mut self, settle_token: SettleToken, output: &mut impl Output) {
        self.counts.malformed += 1;
        output.fail(settle_token);
    }

    fn accept_message(
        &mut self,
        settle_token: SettleToken,
        delivery: &Delivery,
        now: Now,
        output: &mut impl Output,
    ) -> Result<(), DecodeError> {
        let (send, message, trailer) = item::ChannelSend::decode_with_message(&delivery.body)?;
        let index = self.channels.get_or_insert(send.channel_id, send.channel_type, now.mono_ms);
        let mut incoming =
            IncomingMessage::new(settle_token, &send, delivery.body.slice_ref(message), delivery.attempt);
        if delivery.kind == Kind::RefusedSend {
            incoming.early_refusal = Some(EarlyRefusal::UserWorker(Reason::decode(trailer)?));
        } else if self.hooks.is_enabled() {
            self.init_hook_state(&mut incoming, &send, trailer);
        }
        output.trace_received(incoming.message_id);
        self.counts.received += u64::from(!incoming.is_refused_by_user_worker());
        // Until the bucket is open, an append of its previous owner may still be on its way.
        if incoming.dedup == DedupState::Pending
            && self.channels.get(index).is_some_and(|channel| self.buckets.is_serving(channel.bucket))
        {
            self.query_duplicate(index, &incoming, &send.message);
        }
        if let Some(channel) = self.channels.mark_dirty(index) {
            channel.has_new_replays |= incoming.needs_order_check();
            channel.incoming.push_back(incoming);
        }
        Ok(())
    }

    /// Processes all channels that changed since the last flush.
    pub fn flush(&mut self, now: Now, output: &mut impl Output) {
        self.resume_refusals(now, output);
        while let Some(dirty) = self.channels.take_dirty() {
            for index in dirty {
                if let Some(channel) = self.channels.get_mut(index) {
                    channel.dirty = false;
                    channel.mark_overtaken_replays();
                }
                self.assign_verdicts(index, now, output);
                self.distribute(index, now, output);
                self.queue_conversation_request(index, now, output);
            }
        }
        self.send_conversation_requests(output);
        self.start_appends(output);
        self.send_hook_requests(now, output);
        self.send_datasource_requests(now, output);
        self.send_lookups(output);
    }

    /// Gives verdicts to the messages of a channel, in order. Stops when permission data is missing.
    fn assign_verdicts(&mut self, index: usize, now: Now, output: &mut impl Output) {
        if self.refuse_if_stopped(index, now, output)
            || !self.channels.get(index).is_some_and(|channel| self.buckets.is_open(channel.bucket))
        {
            return;
        }
        if self.creates_conversations
            && self
                .channels
                .get(index)
                .is_some_and(|channel| channel.incoming.iter().any(|message| !message.no_persist()))
        {
            self.query_conversations(index);
        }
        while let Some(settle_token) =
            self.channels.get(index).and_then(|channel| channel.incoming.front()).map(|front| front.settle_token)
        {
            output.begin_item(settle_token);
            let verdict = match self.channels.get(index).map(|channel| channel.throttle_decision(now)) {
                Some(ThrottleDecision::Pass) => self.next_verdict(index, now),
                Some(ThrottleDecision::Refuse) => {
                    self.counts.throttled += 1;
                    Some(Verdict::Refuse(SendRefusal::for_error(pb::Code::Overloaded)))
                }
                Some(ThrottleDecision::Wait) | None => None,
            };
            let Some(verdict) = verdict else { break };
            let Some(channel) = self.channels.get_mut(index) else { break };
            let Some(incoming) = channel.incoming.pop_front() else { break };
            if verdict.is_allowed() {
                channel.throttle.on_accepted();
                channel.propose_unrecorded_refusals(now);
            }
            self.enqueue_decided(index, DecidedMessage { incoming, verdict }, now, output);
        }
        output.end_item();
        if self.hooks.is_enabled() {
            self.let_api_messages_overtake(index, now, output);
        }
        self.advance_queue(index, now, output);
    }

    /// Runs with each tick: retries lookups and appends, applies deadlines, frees memory.
    pub fn tick(&mut self, now: Now, output: &mut impl Output) {
        self.retry_lookups();
        for index in std::mem::take(&mut self.member_retries) {
            if let Some(channel) = self.channels.mark_dirty(index) {
                channel.invalidate_receivers();
            }
        }
        self.retry_conversations();
        self.expire_hook_requests(now, output);
        self.expire_datasource_requests(now, output);
        self.retry_appends(now, output);
        self.expire_queued(now, output);
        self.expire_refusal_lookups(now);
        // The delivery window of a channel grows with time.
        for index in self.channels.busy_where(|channel| !channel.outgoing.is_empty()) {
            self.channels.mark_dirty(index);
        }
        self.unblock_all(now, output);
        self.channels.sweep(&self.rules, now);
    }

    /// Channel of the oldest message that is not delivered yet, and the time for which it has waited. Unit: ms.
    pub fn oldest_undelivered(&self, now: Now) -> Option<(&ChannelKey, u64)> {
        let busy = self.channels.busy_where(|channel| !channel.outgoing.is_empty()).into_iter();
        let queued = busy.filter_map(|index| Some((self.channels.get(index)?.outgoing.front()?.queued_ms, index)));
        let (queued_ms, index) = queued.chain(self.distribution.undelivered()).min()?;
        Some((&self.channels.get(index)?.key, now.mono_ms.saturating_sub(queued_ms)))
    }

    /// Number of messages that are accepted and not distributed. A graceful stop waits for them.
    pub fn in_flight(&self) -> usize {
        self.channels.message_count() + self.refusals.len() + self.sizes().delivering
    }
}

#[cfg(test)]
mod tests;
