//! Decisions of the channel pool: no I/O, no clocks. Resulting actions go to an [`Output`].
//!
//! [`ChannelWorker`] only passes each event to the parts that it concerns. This file has the path of a message, and
//! [`control`] has settings, ownership and cursors.
//!
//! In each round of the event loop, new messages are first queued in their channels. Then [`ChannelWorker::flush`]
//! processes every channel that changed. It checks permissions (missing data is queried in one lookup), sends one
//! append request for all channels that are ready, and distributes messages.

use bytes::Bytes;
use wk_link::codec::DecodeError;
use wk_link::item::{self, Body as _};
use wk_link::sender::{LostItem, Ticket};
use wk_link::{Delivery, Kind, RetainUntil, SendRefusal, ShrinkTimer};
use wk_proto::cluster::v1 as pb;
use wk_telemetry::{Damaged, OkOrReport as _};
use wk_types::{Bucket, ChannelKey, ConnId, Incarnation, MessageId, ProcessAddr, Reason};

use super::append::Appends;
use super::append::handler::AppendHandler;
use super::buckets::Buckets;
use super::conversation_setup::{Conversations, Resumed};
use super::counters::Counts;
use super::datasource::Datasource;
use super::decide::DecisionHandler;
use super::distribute::Distribution;
use super::distribute::handler::DistributionHandler;
use super::hooks::{BeforeSendConfig, Hook, Hooks};
use super::move_deadline::MoveDeadline;
use super::outgoing::OutgoingMessage;
use super::ownership::OwnershipHandler;
use super::permissions::Permissions;
use super::queries::{Queries, QueryContext, Subject};
use super::refusals::{RefusalHandler, Refusals};
use super::registry::{ChannelIndex, ChannelMut, ChannelRegistry};
use super::replays::DedupResult;
use super::state::{EarlyRefusal, IncomingMessage};
use super::stopped_shards::needs_stopped_shard;
use super::token::InFlightId;
use super::{conversation_setup, permissions};
use crate::conversations::cluster::MemberHistory;
use crate::fault::InjectedBug;
use crate::lookups::DedupState;
use crate::types::{Now, SenderInfo, SettleToken};

mod control;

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
    /// Sends a Deliver to a push worker. [`ChannelWorker::on_deliver_settled`] gets `message` when the Deliver has
    /// reached the state that `retain_until` names.
    fn send_deliver(
        &mut self,
        push_worker: ProcessAddr,
        bucket: Bucket,
        item: &item::Deliver<'_>,
        retain_until: RetainUntil,
        message: Option<InFlightId>,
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
        channel_index: ChannelIndex,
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
    /// `conversation.on`.
    pub conversations_on: bool,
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
            conversations_on: true,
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

/// State of a channel worker.
#[derive(Debug)]
pub struct ChannelWorker {
    rules: Rules,
    channels: ChannelRegistry,
    parts: Parts,
    shrink_timer: ShrinkTimer,
}

/// All parts besides the channels. They are a struct of their own, so that a handler can borrow some of them while a
/// channel is borrowed.
#[derive(Debug)]
struct Parts {
    buckets: Buckets,
    move_deadline: MoveDeadline,
    queries: Queries,
    permissions: Permissions,
    datasource: Datasource,
    hooks: Hooks,
    refusals: Refusals,
    appends: Appends,
    conversations: Conversations,
    distribution: Distribution,
    counts: Counts,
}

impl ChannelWorker {
    /// A worker that owns no buckets yet.
    pub fn new(rules: Rules) -> Self {
        let parts = Parts {
            buckets: Buckets::default(),
            move_deadline: MoveDeadline::default(),
            queries: Queries::default(),
            permissions: Permissions::new(rules.person_allowlist_disabled),
            datasource: Datasource::new(rules.datasource_enabled, rules.incarnation),
            hooks: Hooks::new(&rules),
            refusals: Refusals::default(),
            appends: Appends::new(&rules),
            conversations: Conversations::new(&rules),
            distribution: Distribution::new(&rules),
            counts: Counts::default(),
        };
        Self { rules, channels: ChannelRegistry::default(), parts, shrink_timer: ShrinkTimer::default() }
    }

    fn ownership_handler(&mut self) -> OwnershipHandler<'_> {
        let Parts { buckets, appends, queries, .. } = &mut self.parts;
        OwnershipHandler { buckets, channels: &mut self.channels, appends, queries }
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
                        .map(|item| self.parts.datasource.on_response(&item, &mut self.channels, now, output)),
                    Kind::Verdict => item::HookResponse::decode(&delivery.body)
                        .map(|item| self.parts.hooks.on_response(&item, &mut self.channels, output)),
                    _ => item::SendHook::decode(&delivery.body)
                        .map(|item| self.on_plugin_report(sender.incarnation, item.enabled)),
                };
                self.parts.counts.malformed +=
                    u64::from(decoded.ok_or_report(Damaged::LinkItem, "item of the api or plugin host").is_none());
                output.settle(settle_token);
            }
            Kind::PersonRulesChanged => {
                match item::PersonRulesChanged::decode(&delivery.body)
                    .ok_or_report(Damaged::LinkItem, "change of rules")
                {
                    Some(item) => self.parts.permissions.invalidate_user(item.uid),
                    None => self.parts.counts.malformed += 1,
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

    fn on_plugin_report(&mut self, host: Incarnation, enabled: bool) {
        self.parts.hooks.on_plugin_report(host, enabled, &mut self.channels);
    }

    /// Adds an encoded [`item::EditNotice`] to the queue of its channel, behind earlier messages.
    ///
    /// # Errors
    /// It cannot be read.
    pub(super) fn enqueue_edit_notice(&mut self, body: Bytes, now: Now) -> Result<(), DecodeError> {
        let notice = item::EditNotice::decode(&body)?;
        let mut channel = self.channels.get_or_insert(notice.channel_id, notice.channel_type, now.mono_ms);
        let outgoing = OutgoingMessage { kind: Kind::EditNotice, ..OutgoingMessage::new(body, now) };
        self.parts.distribution.enqueue(&mut channel, outgoing);
        Ok(())
    }

    /// Adds an event to the queue of its channel, behind earlier messages. `body`: an [`item::EventOut`] without
    /// receivers.
    pub(super) fn enqueue_event(&mut self, key: &ChannelKey, body: Bytes, now: Now) {
        self.enqueue(key, OutgoingMessage { kind: Kind::EventOut, ..OutgoingMessage::new(body, now) }, now);
    }

    /// Adds a message to the distribution queue of its channel.
    pub(super) fn enqueue(&mut self, key: &ChannelKey, outgoing: OutgoingMessage, now: Now) {
        let mut channel = self.channels.get_or_insert(&key.id, key.kind, now.mono_ms);
        self.parts.distribution.enqueue(&mut channel, outgoing);
    }

    fn fail_malformed(&mut self, settle_token: SettleToken, output: &mut impl Output) {
        self.parts.counts.malformed += 1;
        output.fail(settle_token);
    }

    fn accept_message(
        &mut self,
        settle_token: SettleToken,
        delivery: &Delivery,
        now: Now,
        output: &mut impl Output,
    ) -> Result<(), DecodeError> {
        let Parts { buckets, queries, hooks, counts, .. } = &mut self.parts;
        let (send, message, trailer) = item::ChannelSend::decode_with_message(&delivery.body)?;
        let mut channel = self.channels.get_or_insert(send.channel_id, send.channel_type, now.mono_ms);
        let mut incoming =
            IncomingMessage::new(settle_token, &send, delivery.body.slice_ref(message), delivery.attempt);
        if delivery.kind == Kind::RefusedSend {
            incoming.early_refusal = Some(EarlyRefusal::UserWorker(Reason::decode(trailer)?));
        } else if hooks.is_enabled() {
            hooks.init_state(&mut incoming, &send, trailer);
        }
        output.trace_received(incoming.message_id);
        counts.received += u64::from(!incoming.is_refused_by_user_worker());
        // Until the bucket is open, an append of its previous owner may still be on its way.
        if incoming.dedup == DedupState::Pending && buckets.is_serving(channel.bucket) {
            queries.query_duplicate(&mut channel, &incoming, &send.message);
        }
        channel.mark_dirty();
        channel.has_new_replays |= incoming.needs_order_check();
        channel.incoming.push_back(incoming);
        Ok(())
    }

    /// Processes all channels that changed since the last flush.
    pub fn flush(&mut self, now: Now, output: &mut impl Output) {
        let Self { channels, parts, .. } = self;
        parts.refusal_handler().resume(channels, now, output);
        while let Some(dirty) = channels.take_dirty() {
            for index in dirty {
                if let Some(mut channel) = channels.get_mut(index) {
                    channel.mark_clean();
                    parts.process(&mut channel, now, output);
                }
            }
        }
        parts.conversations.send_requests(output);
        parts.append_handler().start_appends(channels, output);
        parts.hooks.send_requests(channels, &mut parts.counts, now, output);
        parts.datasource.send_requests(channels, now, output);
        parts.queries.send(&mut parts.counts, output);
    }

    /// Handles the responses to a lookup; `None`: the whole lookup failed, and the next tick retries it.
    pub fn on_lookup_done(&mut self, request_id: usize, responses: Option<Vec<pb::QueryResult>>) {
        let mut dedup_results = Vec::new();
        self.parts.queries.complete(request_id, responses, |context, response| match context {
            QueryContext::Refusal(id) => self.parts.refusals.on_lookup_result(id, response),
            QueryContext::Channel(index, subject) => {
                let Some(mut channel) = self.channels.mark_dirty(index) else { return };
                channel.pending_queries.end();
                match subject {
                    Subject::Permission(lookup) => permissions::apply_response(&mut channel, &lookup, &response),
                    Subject::Conversation(uid) => conversation_setup::apply_response(&mut channel, &uid, &response),
                    Subject::Dedup { message_id, by_payload } => {
                        dedup_results.push(DedupResult::new(index, message_id, by_payload, &response));
                    }
                }
            }
        });
        dedup_results.sort_by_key(|result| (result.channel_index, result.message_id));
        for results in dedup_results.chunk_by_mut(|a, b| a.channel_index == b.channel_index) {
            if let Some(mut channel) = self.channels.get_mut(results[0].channel_index) {
                channel.apply_dedup_results(results);
            }
        }
    }

    /// Handles the reply to an append request; `Err`: the whole request failed with this code.
    pub fn on_append_reply(
        &mut self,
        request_id: usize,
        reply: Result<pb::AppendReply, pb::Code>,
        now: Now,
        output: &mut impl Output,
    ) {
        for (index, result) in self.parts.appends.finish_request(request_id, reply) {
            let Some(mut channel) = self.channels.mark_dirty(index) else { continue };
            match result {
                Ok(appended) => self.parts.append_handler().on_stored(&mut channel, &appended, now, output),
                Err(code) => {
                    self.parts.append_handler().on_failed(&mut channel, code, now, output);
                    if code == pb::Code::Fenced {
                        let bucket = channel.bucket;
                        self.ownership_handler().on_fenced(bucket, output);
                    }
                }
            }
        }
    }

    /// Handles the result of a request for conversations. If `created` is false, the next tick retries, and the
    /// responses of all waiting channels are sent although their conversations do not exist yet.
    pub fn on_conversations_created(&mut self, request_id: usize, created: bool, now: Now, output: &mut impl Output) {
        for index in self.parts.conversations.finish_request(request_id, created) {
            if let Some(mut channel) = self.channels.get_mut(index) {
                let resumed = self.parts.conversations.finish(&mut channel, created);
                self.parts.resume(&mut channel, resumed, now, output);
            }
        }
    }

    /// Handles the members of a channel; `None`: they could not be read, and the next tick tries again.
    pub fn on_members_loaded(&mut self, index: ChannelIndex, epoch: u32, history: Option<MemberHistory>, now: Now) {
        // A later read may have replaced this one, and the channel may be gone since.
        if let Some(mut channel) = self.channels.get_mut_if_loaded(index) {
            self.parts.distribution_handler().on_members_loaded(&mut channel, epoch, history, now);
        }
    }

    /// Records that one Deliver of this message is settled.
    pub fn on_deliver_settled(&mut self, message: InFlightId, output: &mut impl Output) {
        self.parts.distribution_handler().on_deliver_settled(message, &mut self.channels, output);
    }

    /// Keeps a Deliver whose push worker or node is permanently gone, until its receivers have an owner again.
    pub fn on_deliver_lost(&mut self, message: InFlightId, lost_item: LostItem) {
        self.parts.distribution.on_deliver_lost(message, lost_item);
    }

    /// Resumes paused channels, until none is left or distribution has to pause again.
    pub fn unblock_all(&mut self, now: Now, output: &mut impl Output) {
        self.parts.distribution_handler().unblock_all(&mut self.channels, now, output);
    }

    /// Queues appends whose retry is due, and applies the deadlines of their messages.
    pub(super) fn retry_appends(&mut self, now: Now, output: &mut impl Output) {
        self.parts.append_handler().retry_appends(&mut self.channels, now, output);
    }

    /// Runs with each tick: retries lookups and appends, applies deadlines, frees memory.
    pub fn tick(&mut self, now: Now, output: &mut impl Output) {
        let Self { rules, channels, parts, shrink_timer } = self;
        parts.queries.retry_failed(channels, &parts.permissions, &parts.refusals);
        parts.distribution.retry_member_loads(channels);
        parts.conversations.retry(channels);
        parts.hooks.expire_requests(channels, &parts.move_deadline, &mut parts.counts, now, output);
        parts.datasource.expire_requests(channels, &parts.move_deadline, now, output);
        parts.append_handler().retry_appends(channels, now, output);
        parts.append_handler().expire_queued(channels, now, output);
        parts.refusals.expire_lookups(now);
        // The delivery window of a channel grows with time.
        for index in channels.busy_where(|channel| !channel.outgoing.is_empty()) {
            channels.mark_dirty(index);
        }
        parts.distribution_handler().unblock_all(channels, now, output);
        channels.sweep(rules, now);
        if shrink_timer.poll(now.mono_ms) {
            for channel in channels.iter_mut() {
                channel.shrink();
            }
            parts.distribution.shrink();
        }
    }

    /// Checks the state of all parts. Tests call it between events; it visits every channel and every queued message.
    ///
    /// # Panics
    /// If an invariant is broken.
    pub fn check_invariants(&self) {
        let Self { channels, parts, .. } = self;
        channels.check_invariants();
        parts.queries.check_invariants(channels, parts.refusals.len() + parts.datasource.in_flight_count());
        parts.datasource.check_invariants(channels);
        parts.hooks.check_invariants(channels);
        parts.refusals.check_invariants(channels);
        parts.appends.check_invariants(channels);
        parts.conversations.check_invariants(channels);
        parts.distribution.check_invariants(channels);
        for channel in channels.iter() {
            parts.buckets.check_invariants(channel.bucket);
        }
    }

    /// Makes every index that a part has stored stale, to prove that tests would find one. No program calls this.
    pub fn inject_stale_indexes(&mut self) {
        self.channels.renew_generations();
    }
}

impl Parts {
    fn decision_handler(&mut self) -> DecisionHandler<'_> {
        let Self { permissions, hooks, datasource, queries, counts, .. } = self;
        DecisionHandler { permissions, hooks, datasource, queries, counts }
    }

    fn refusal_handler(&mut self) -> RefusalHandler<'_> {
        let Self { refusals, queries, buckets, counts, .. } = self;
        RefusalHandler { refusals, queries, buckets, counts }
    }

    fn append_handler(&mut self) -> AppendHandler<'_> {
        let Self { appends, buckets, distribution, refusals, queries, counts, .. } = self;
        AppendHandler { appends, buckets, distribution, refusals, queries, counts }
    }

    fn distribution_handler(&mut self) -> DistributionHandler<'_> {
        let Self { distribution, buckets, counts, .. } = self;
        DistributionHandler { distribution, buckets, counts }
    }

    /// Moves the messages of a channel through all stages, as far as they can go.
    fn process(&mut self, channel: &mut ChannelMut<'_>, now: Now, output: &mut impl Output) {
        channel.mark_overtaken_replays();
        if needs_stopped_shard(channel, &self.buckets, &self.permissions, &self.conversations) {
            self.append_handler().refuse_for_stopped_shard(channel, now, output);
        } else if self.buckets.is_open(channel.bucket) {
            self.decide_incoming(channel, now, output);
            self.append_handler().advance_queue(channel, now, output);
        }
        self.distribution_handler().distribute(channel, now, output);
        if let Some(resumed) = self.conversations.advance(channel) {
            self.resume(channel, resumed, now, output);
        }
    }

    /// Decides about the messages of a channel, in order. Stops at the first one that has to wait.
    fn decide_incoming(&mut self, channel: &mut ChannelMut<'_>, now: Now, output: &mut impl Output) {
        if self.conversations.is_enabled() && channel.incoming.iter().any(|message| !message.no_persist()) {
            Conversations::query(channel, &self.permissions, &mut self.queries);
        }
        while let Some(decided) = self.decision_handler().take_next(channel, now, output) {
            self.refusal_handler().enqueue_decided(channel, decided, now, output);
        }
        output.end_item();
        while let Some(decided) = self.hooks.take_overtaking(channel, &self.permissions) {
            self.refusal_handler().enqueue_decided(channel, decided, now, output);
        }
    }

    /// Continues with what has waited for the conversations of a channel.
    fn resume(&mut self, channel: &mut ChannelMut<'_>, resumed: Resumed, now: Now, output: &mut impl Output) {
        for message in resumed.messages.into_iter().flatten() {
            self.distribution_handler().settle(message, Some(channel), output);
        }
        if let Some(appended) = resumed.append {
            self.append_handler().on_stored(channel, &appended, now, output);
            channel.mark_dirty();
        }
    }
}

#[cfg(test)]
mod tests;
