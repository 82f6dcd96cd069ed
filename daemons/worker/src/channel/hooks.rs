//! Hooks that are asked before a message is stored or passed on: first the backend, then plugins.
//!
//! Hooks are asked after the checks for duplicates and permission. The message waits at the front of its channel's
//! queue, so messages stay in order. Hooks are asked about the messages behind it at the same time, so that waiting
//! times do not add up. A repeated message causes no new request to the hook: it uses the response for the first
//! attempt. Without a hook, a message costs one branch on [`Hooks::is_enabled`].

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use wk_link::SendRefusal;
use wk_link::item::{Body as _, ChannelSend, Deliver, Device, HookDecision, HookRequest, HookResponse};
use wk_link::record::encode_with_original_hash;
use wk_link::sender::Ticket;
use wk_telemetry::LogRateLimiter;
use wk_types::channel::{SYSTEM_UID, external_id};
use wk_types::hash::hash_payload;
use wk_types::limits::PAYLOAD_BYTES_MAX;
use wk_types::{ChannelType, ConnId, Incarnation, Reason};
use wk_wire::Flags;

use super::counters::Counts;
use super::handler::{Output, Rules};
use super::move_deadline::MoveDeadline;
use super::permissions::{Permission, Permissions};
use super::queries::Queries;
use super::registry::{ChannelIndex, ChannelRegistry};
use super::state::{Channel, DecidedMessage, IncomingMessage, SendDecision};
use crate::limits::{
    HOOK_REQUESTS_MAX, OVERTAKE_DEPTH_MAX, PLUGIN_FAILOVER_TIMEOUT_MS, PLUGIN_HOST_REPORTS_MAX, PLUGIN_TIMEOUT_MS,
};
use crate::lookups::DedupState;
use crate::plugin_host::PluginHostState;
use crate::types::Now;

static TIMEOUT_LOG_LIMITER: LogRateLimiter = LogRateLimiter::every(Duration::from_secs(5));

/// Hooks, in the order in which they are asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hook {
    /// `hooks.beforeSend` of the backend, asked through the api.
    Backend,
    /// Plugins, asked through their host.
    Plugins,
}

/// Settings of `hooks.beforeSend` that the worker needs, for example to decide by itself when the api does not respond.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BeforeSendConfig {
    /// Channel types whose messages the hook sees; empty: all.
    pub channel_types: Vec<u8>,
    /// Time limit for the response. Unit: ms.
    pub timeout_ms: u64,
    /// Allow the message after that time, instead of refusing it.
    pub allow_on_timeout: bool,
}

impl BeforeSendConfig {
    fn covers(&self, channel_type: ChannelType) -> bool {
        self.channel_types.is_empty() || self.channel_types.contains(&channel_type.0)
    }
}

/// Progress of a message through the hooks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HookProgress {
    /// This hook is next, if it wants to be asked.
    Next(Hook),
    /// The request with this id is in flight.
    Pending(u64),
    /// All hooks have allowed the message.
    Allowed,
    /// A hook has refused the message.
    Refused(Reason),
}

/// State of the hooks for a message.
#[derive(Debug)]
pub(super) struct HookState {
    progress: HookProgress,
    /// Hash of the payload as the sender sent it.
    payload_hash: u64,
    /// [`Device`] of the sender's connection; empty: not known.
    device: Box<[u8]>,
}

#[derive(Debug, Clone, Copy)]
struct PendingRequest {
    /// Can be stale: the message may be refused, and its channel unloaded, before the hook responds.
    channel_index: ChannelIndex,
    hook: Hook,
    sent_ms: u64,
    deadline_ms: u64,
    ticket: Ticket,
}

/// Hooks and their requests in flight.
#[derive(Debug, Default)]
pub(super) struct Hooks {
    /// Incarnation of this worker.
    incarnation: Incarnation,
    backend: Option<BeforeSendConfig>,
    plugins_required: bool,
    plugins_enabled: bool,
    plugin_host: PluginHostState,
    /// Plugin host of the serving node; 0: none runs. `None`: this node is alone, or there is no node table yet.
    serving_host: Option<Incarnation>,
    /// Last report of each plugin host. It can arrive before the node table names that host.
    host_reports: BTreeMap<Incarnation, bool>,
    /// Messages wait until a plugin has registered at the next host. A new host first reports that it has none.
    awaits_plugin: bool,
    /// The log accepts the hash of the original payload.
    stores_payload_hash: bool,
    /// Id of the last request.
    last_request_id: u64,
    in_flight: BTreeMap<u64, PendingRequest>,
    /// Requests that the running flush sends: id, channel, hook.
    queued: Vec<(u64, ChannelIndex, Hook)>,
}

impl Hooks {
    pub(super) fn new(rules: &Rules) -> Self {
        Self {
            incarnation: rules.incarnation,
            backend: rules.before_send.clone(),
            plugins_required: rules.plugins_required,
            plugins_enabled: rules.plugins_required,
            ..Self::default()
        }
    }

    /// True when a hook may want to see messages.
    pub(super) fn is_enabled(&self) -> bool {
        self.backend.is_some() || self.plugins_enabled
    }

    /// First hook, from `hook` on, that wants messages of this channel type. Plugins see only messages of clients.
    fn next_hook(&self, hook: Hook, channel_type: ChannelType, conn: ConnId) -> Option<Hook> {
        if hook == Hook::Backend && self.backend.as_ref().is_some_and(|config| config.covers(channel_type)) {
            Some(Hook::Backend)
        } else if self.plugins_enabled && !conn.is_none() {
            Some(Hook::Plugins)
        } else {
            None
        }
    }

    fn progress(&self, incoming: &IncomingMessage, channel_type: ChannelType) -> HookProgress {
        match incoming.hook_state.as_ref().map_or(HookProgress::Next(Hook::Backend), |state| state.progress) {
            HookProgress::Next(hook) => {
                self.next_hook(hook, channel_type, incoming.conn).map_or(HookProgress::Allowed, HookProgress::Next)
            }
            progress => progress,
        }
    }

    fn timeout_ms(&self, hook: Hook) -> u64 {
        match hook {
            Hook::Backend => self.backend.as_ref().map_or(0, |backend| backend.timeout_ms),
            Hook::Plugins => PLUGIN_TIMEOUT_MS,
        }
    }

    /// Response that is assumed when a hook gives none.
    fn default_response(&self, hook: Hook) -> HookDecision<'static> {
        match hook {
            Hook::Backend if self.backend.as_ref().is_some_and(|backend| backend.allow_on_timeout) => {
                HookDecision::Allow
            }
            _ => HookDecision::Refuse(Reason::SYSTEM_ERROR),
        }
    }

    /// Sets whether a plugin wants to see messages.
    fn set_plugins_enabled(&mut self, enabled: bool, channels: &mut ChannelRegistry) {
        self.awaits_plugin = false;
        self.plugin_host = PluginHostState::Ready;
        self.plugins_enabled = enabled || self.plugins_required;
        channels.mark_dirty_where(|channel| !channel.incoming.is_empty());
    }

    /// Records whether a plugin host runs. Without one, messages pass, unless plugins are required. If a host was
    /// already running when this worker started, messages wait until the host reports its plugins. Otherwise they could
    /// bypass a plugin.
    pub(super) fn set_plugin_host_running(&mut self, is_running: bool, channels: &mut ChannelRegistry, now: Now) {
        self.plugin_host.on_table(is_running, now);
        if self.plugin_host.is_waiting(now) {
            self.plugins_enabled = true;
        } else if !is_running && self.plugins_enabled {
            self.set_plugins_enabled(false, channels);
        }
    }

    /// Handles the report of a plugin host: whether a plugin wants to see messages.
    pub(super) fn on_plugin_report(&mut self, host: Incarnation, enabled: bool, channels: &mut ChannelRegistry) {
        if self.host_reports.len() >= PLUGIN_HOST_REPORTS_MAX {
            self.host_reports.clear();
        }
        self.host_reports.insert(host, enabled);
        if self.serving_host.is_none_or(|serving| serving == host) && (enabled || !self.awaits_plugin) {
            self.set_plugins_enabled(enabled, channels);
        }
    }

    /// Like [`Self::set_plugin_host_running`], in a cluster. `host` is the plugin host of the serving node; 0: none
    /// runs. If a host with a plugin that checks messages ends, they wait for the next one. Without such a plugin
    /// nothing waits.
    pub(super) fn set_serving_plugin_host(
        &mut self,
        host: Incarnation,
        channels: &mut ChannelRegistry,
        now: Now,
        output: &mut impl Output,
    ) {
        match self.serving_host.replace(host) {
            None => return self.set_plugin_host_running(host != 0, channels, now),
            Some(previous) if previous == host => return,
            Some(_) => {}
        }
        if self.plugins_enabled {
            if !self.plugin_host.is_waiting(now) {
                self.plugin_host = PluginHostState::Waiting(now.mono_ms.saturating_add(PLUGIN_FAILOVER_TIMEOUT_MS));
            }
            self.awaits_plugin = true;
            self.withdraw_plugin_requests(channels, output);
        }
        if let Some(enabled) = self.host_reports.get(&host).copied() {
            self.on_plugin_report(host, enabled, channels);
        }
    }

    /// Withdraws the requests to the previous plugin host, so that the next one is asked about their messages.
    fn withdraw_plugin_requests(&mut self, channels: &mut ChannelRegistry, output: &mut impl Output) {
        self.in_flight.retain(|request_id, request| {
            if request.hook != Hook::Plugins {
                return true;
            }
            output.settle_request(request.hook, request.ticket);
            if let Some(mut channel) = channels.get_mut_if_loaded(request.channel_index) {
                channel.mark_dirty();
                for incoming in channel.incoming.iter_mut().filter(|incoming| incoming.is_waiting_for(*request_id)) {
                    incoming.hook_state_mut().progress = HookProgress::Next(Hook::Plugins);
                }
            }
            false
        });
    }

    /// Sets whether the log accepts changed messages with the hash of the original payload.
    pub(super) fn set_stores_payload_hash(&mut self, enabled: bool) {
        self.stores_payload_hash = enabled;
    }

    /// Prepares a new message for the hooks. If it may be a repetition, the log is searched for it first.
    pub(super) fn init_state(&self, incoming: &mut IncomingMessage, send: &ChannelSend<'_>, device: &[u8]) {
        if self.next_hook(Hook::Backend, send.channel_type, send.conn).is_none() {
            return;
        }
        // A hook that refused this command would keep expired texts on the screens.
        let is_expiry_command = incoming.from_api
            && incoming.no_persist()
            && Flags::from_byte(incoming.flags).sync_once()
            && send.message.from_uid == SYSTEM_UID
            && send.message.client_msg_no.starts_with(Deliver::EXPIRY_COMMAND_PREFIX);
        let progress = if is_expiry_command { HookProgress::Allowed } else { HookProgress::Next(Hook::Backend) };
        let payload_hash = hash_payload(send.message.payload);
        incoming.hook_state = Some(Box::new(HookState { progress, payload_hash, device: device.into() }));
        if !incoming.no_persist() && !send.message.client_msg_no.is_empty() {
            incoming.dedup = DedupState::Pending;
        }
    }

    /// Decision of the hooks on a message; `None` while a hook has still to be asked or to respond.
    pub(super) fn decision(&self, incoming: &IncomingMessage, channel_type: ChannelType) -> Option<SendDecision> {
        match self.progress(incoming, channel_type) {
            HookProgress::Allowed => Some(incoming.decision_if_allowed()),
            HookProgress::Refused(reason) => Some(SendDecision::Refuse(SendRefusal::new(reason))),
            HookProgress::Next(_) | HookProgress::Pending(_) => None,
        }
    }

    /// Takes the first message of a backend or plugin from behind a message that waits for a hook, if it can be
    /// decided. A hook may send such a message before it responds, and would otherwise deadlock. The overtaking
    /// messages stay in order among themselves.
    pub(super) fn take_overtaking(&self, channel: &mut Channel, permissions: &Permissions) -> Option<DecidedMessage> {
        if !self.is_enabled()
            || !matches!(self.progress(channel.incoming.front()?, channel.key.kind), HookProgress::Pending(_))
        {
            return None;
        }
        let position = channel.incoming.iter().take(OVERTAKE_DEPTH_MAX).position(|incoming| incoming.conn.is_none())?;
        let first = &channel.incoming[position];
        let is_new =
            first.early_refusal.is_none() && matches!(first.dedup, DedupState::NotNeeded | DedupState::NotStored);
        if !is_new || permissions.check(channel, first) != Permission::Granted {
            return None;
        }
        let decision = self.decision(first, channel.key.kind)?;
        channel.incoming.remove(position).map(|incoming| DecidedMessage { incoming, decision })
    }

    /// Asks hooks about the first messages of a channel that pass the permission check.
    pub(super) fn queue_requests(&mut self, channel: &mut Channel, permissions: &Permissions, queries: &mut Queries) {
        let mut needs_permission_data = false;
        for position in 0..channel.incoming.len().min(HOOK_REQUESTS_MAX) {
            let incoming = &channel.incoming[position];
            let HookProgress::Next(hook) = self.progress(incoming, channel.key.kind) else { continue };
            if hook == Hook::Plugins && matches!(self.plugin_host, PluginHostState::Waiting(_)) {
                continue;
            }
            if incoming.early_refusal.is_some()
                || matches!(incoming.dedup, DedupState::Pending | DedupState::Stored(..))
            {
                continue;
            }
            match permissions.check(channel, incoming) {
                Permission::Granted => self.queue_request(channel, position, hook),
                Permission::Unknown(_) => needs_permission_data = true,
                Permission::Denied(_) => {}
            }
        }
        if needs_permission_data {
            permissions.prefetch(channel, queries);
        }
    }

    fn queue_request(&mut self, channel: &mut Channel, position: usize, hook: Hook) {
        let earlier = find_earlier_attempt(channel, position);
        let incoming = &mut channel.incoming[position];
        match earlier {
            // The hook has not been asked about the earlier attempt yet. This repetition waits for that.
            EarlierAttempt::Found(HookProgress::Next(_), _) => {}
            EarlierAttempt::Found(progress, payload) => {
                if incoming.decode_message().is_some_and(|message| *message.payload != *payload) {
                    incoming.replace_payload(&payload, self.stores_payload_hash);
                }
                incoming.hook_state_mut().progress = progress;
            }
            EarlierAttempt::None => {
                self.last_request_id += 1;
                incoming.hook_state_mut().progress = HookProgress::Pending(self.last_request_id);
                self.queued.push((self.last_request_id, channel.index, hook));
            }
        }
    }

    /// Sends the queued requests.
    pub(super) fn send_requests(
        &mut self,
        channels: &mut ChannelRegistry,
        counts: &mut Counts,
        now: Now,
        output: &mut impl Output,
    ) {
        for (request_id, index, hook) in std::mem::take(&mut self.queued) {
            let Some(channel) = channels.get_mut(index) else { continue };
            let Some(incoming) = channel.incoming.iter().find(|incoming| incoming.is_waiting_for(request_id)) else {
                // The message was refused later in this flush.
                continue;
            };
            let Some(message) = incoming.decode_message() else { continue };
            let deadline_ms = now.mono_ms.saturating_add(self.timeout_ms(hook));
            let device =
                incoming.hook_state.as_ref().and_then(|state| Device::decode(&state.device).ok()).unwrap_or_default();
            let channel_id =
                external_id(channel.key.kind, &channel.key.id, &incoming.sender_channel_id, message.from_uid);
            let request = HookRequest {
                request_id,
                deadline_ms,
                conn: incoming.conn,
                device,
                channel_type: channel.key.kind,
                channel_id,
                message,
            };
            let ticket = output.send_hook_request(hook, &request);
            counts.hook_requests += 1;
            self.in_flight.insert(
                request_id,
                PendingRequest { channel_index: index, hook, sent_ms: now.mono_ms, deadline_ms, ticket },
            );
        }
    }

    /// Handles the response of a hook. Late and repeated responses are ignored.
    pub(super) fn on_response(
        &mut self,
        response: &HookResponse<'_>,
        channels: &mut ChannelRegistry,
        output: &mut impl Output,
    ) {
        if response.worker_incarnation == self.incarnation
            && let Some(request) = self.in_flight.remove(&response.request_id)
        {
            output.settle_request(request.hook, request.ticket);
            self.apply_response(response.request_id, &request, response.decision, channels);
        }
    }

    fn apply_response(
        &self,
        request_id: u64,
        request: &PendingRequest,
        decision: HookDecision<'_>,
        channels: &mut ChannelRegistry,
    ) {
        // If the channel is gone, no message waits for the response.
        let Some(mut channel) = channels.get_mut_if_loaded(request.channel_index) else { return };
        channel.mark_dirty();
        let next = match request.hook {
            Hook::Backend => HookProgress::Next(Hook::Plugins),
            Hook::Plugins => HookProgress::Allowed,
        };
        for incoming in channel.incoming.iter_mut().filter(|incoming| incoming.is_waiting_for(request_id)) {
            let progress = match decision {
                HookDecision::Allow => next,
                HookDecision::ReplacePayload(payload) if payload.len() <= PAYLOAD_BYTES_MAX => {
                    incoming.replace_payload(payload, self.stores_payload_hash);
                    next
                }
                // A message that is not sent must not look like success.
                HookDecision::ReplacePayload(_) | HookDecision::Refuse(Reason::SUCCESS) => {
                    HookProgress::Refused(Reason::SYSTEM_ERROR)
                }
                HookDecision::Refuse(reason) => HookProgress::Refused(reason),
            };
            incoming.hook_state_mut().progress = progress;
        }
    }

    /// Ends hook requests that have timed out, or that block a move of buckets. Their messages get the default response
    /// (`Hooks::default_response`).
    pub(super) fn expire_requests(
        &mut self,
        channels: &mut ChannelRegistry,
        move_deadline: &MoveDeadline,
        counts: &mut Counts,
        now: Now,
        output: &mut impl Output,
    ) {
        if matches!(self.plugin_host, PluginHostState::Waiting(_)) && !self.plugin_host.is_waiting(now) {
            tracing::warn!(
                "the plugin host has not reported its plugins: until it does, messages bypass optional plugins"
            );
            self.set_plugins_enabled(false, channels);
        }
        let mut expired = Vec::new();
        self.in_flight.retain(|request_id, request| {
            let is_expired = request.deadline_ms <= now.mono_ms
                || move_deadline.is_overdue(channels, request.channel_index, request.sent_ms, now);
            if is_expired {
                expired.push((*request_id, *request));
            }
            !is_expired
        });
        for (request_id, request) in expired {
            counts.hook_timeouts += 1;
            if request.deadline_ms > now.mono_ms {
                tracing::debug!(request_id, "a message stops waiting for its hook, because buckets are moving");
            } else if let Some(suppressed) = TIMEOUT_LOG_LIMITER.check() {
                let who = if request.hook == Hook::Backend { "api" } else { "plugin host" };
                tracing::error!(who, suppressed, "a hook request timed out: see the log of the process named in `who`");
            }
            output.settle_request(request.hook, request.ticket);
            let default_response = self.default_response(request.hook);
            self.apply_response(request_id, &request, default_response, channels);
        }
    }

    pub(super) fn check_invariants(&self, channels: &ChannelRegistry) {
        assert!(self.queued.is_empty(), "the flush that queues a request to a hook sends it");
        for channel in channels.busy() {
            for state in channel.incoming.iter().filter_map(|incoming| incoming.hook_state.as_ref()) {
                if let HookProgress::Pending(request_id) = state.progress {
                    let request = self.in_flight.get(&request_id);
                    assert!(request.is_some(), "a message waits only for a request to a hook that is in flight");
                    let is_current = request.is_some_and(|request| request.channel_index == channel.index);
                    assert!(is_current, "stale channel index in a request to a hook");
                }
            }
        }
    }
}

impl IncomingMessage {
    fn is_waiting_for(&self, request_id: u64) -> bool {
        self.hook_state.as_ref().is_some_and(|state| state.progress == HookProgress::Pending(request_id))
    }

    /// State of the hooks for this message. Created here if a hook was added while the message waited.
    fn hook_state_mut(&mut self) -> &mut HookState {
        let payload_hash = if self.hook_state.is_none() {
            self.decode_message().map_or(0, |message| hash_payload(message.payload))
        } else {
            0
        };
        self.hook_state.get_or_insert_with(|| {
            Box::new(HookState { progress: HookProgress::Next(Hook::Backend), payload_hash, device: Box::default() })
        })
    }

    /// Replaces the payload that was sent.
    fn replace_payload(&mut self, payload: &[u8], stores_payload_hash: bool) {
        let payload_hash = self.hook_state_mut().payload_hash;
        if let Some(message) = self.decode_message() {
            let original_hash = if stores_payload_hash { Some(payload_hash) } else { None };
            self.message = encode_with_original_hash(&wk_link::record::Message { payload, ..message }, original_hash);
        }
    }

    fn payload(&self) -> Bytes {
        self.decode_message().map_or_else(Bytes::new, |message| self.message.slice_ref(message.payload))
    }

    /// Hash of the payload as the sender sent it; `None` if no hook sees the message.
    fn original_hash(&self) -> Option<u64> {
        self.hook_state.as_ref().map(|state| state.payload_hash)
    }

    /// True when `candidate` repeats this message.
    fn is_duplicated_by(&self, candidate: &Self) -> bool {
        let has_same_payload = self.original_hash().is_some() && self.original_hash() == candidate.original_hash();
        if !has_same_payload || self.no_persist() || candidate.no_persist() {
            return false;
        }
        let Some(first) = self.decode_message() else { return false };
        let Some(second) = candidate.decode_message() else { return false };
        !first.client_msg_no.is_empty()
            && (first.from_uid, first.client_msg_no) == (second.from_uid, second.client_msg_no)
    }
}

/// Earlier attempt of a repeated message, if that attempt is still being processed.
enum EarlierAttempt {
    /// There is none.
    None,
    /// Its progress through the hooks, and its current payload.
    Found(HookProgress, Bytes),
}

fn find_earlier_attempt(channel: &Channel, position: usize) -> EarlierAttempt {
    let candidate = &channel.incoming[position];
    let waiting = channel.incoming.iter().take(position).find(|earlier| earlier.is_duplicated_by(candidate));
    if let Some(earlier) = waiting {
        let progress = earlier.hook_state.as_ref().map_or(HookProgress::Next(Hook::Backend), |state| state.progress);
        return EarlierAttempt::Found(progress, earlier.payload());
    }
    let stored = channel.storing().find(|earlier| earlier.is_duplicated_by(candidate));
    stored.map_or(EarlierAttempt::None, |earlier| EarlierAttempt::Found(HookProgress::Allowed, earlier.payload()))
}
