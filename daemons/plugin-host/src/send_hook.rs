//! `Send` hook: plugins see each message before it is stored, one plugin after another. They can change or refuse it
//! (`plugin-protocol.md` §6.2). A channel worker sends a request for each message, and waits for the response.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use tokio::time::Instant;
use wk_link::hook_responses::{HookResponder, RequestOrigin};
use wk_link::item::{Body as _, HookDecision, HookRequest};
use wk_link::{Delivery, LinkSet, Peer};
use wk_os::clock::monotonic_ms;
use wk_proto::wkplugin as plugin_pb;
use wk_telemetry::trace::{self, RefusedMessage};
use wk_telemetry::{Damaged, OkOrReport as _};
use wk_types::{ConnId, Reason};

use crate::calls::ReadyPlugin;
use crate::host::Host;
use crate::keyed_queues::KeyedQueues;
use crate::limits::HOOK_DEADLINE_MARGIN;
use crate::registry::Method;

/// Reason code with which a plugin allows a message.
const REASON_ALLOW: u8 = Reason::SUCCESS.0;
/// Reason code that also allows a message. Plugins that were built with an older kit return it, because that kit has no
/// `reason` field.
const REASON_UNSET: u8 = 0;

/// Handles the requests from channel workers, and sends the responses back. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct SendHookHandler {
    pub(crate) host: Host,
    pub(crate) channel_links: LinkSet,
    pub(crate) responder: HookResponder,
    /// Queue of requests for each client connection, so that plugins see the messages of a connection in order.
    queues: Arc<KeyedQueues<ConnId, (RequestOrigin, Bytes)>>,
}

impl SendHookHandler {
    pub(crate) fn new(host: Host, channel_links: LinkSet, responder: HookResponder) -> Self {
        Self { host, channel_links, responder, queues: Arc::default() }
    }

    /// Handles a request. Returns false when it cannot be decoded.
    pub(crate) fn handle_request(&self, worker: &Peer, item: &Delivery) -> bool {
        let decoded = RequestOrigin::decode_hook(worker, item).ok_or_report(Damaged::LinkItem, "request for a hook");
        let Some((requester, request)) = decoded else { return false };
        let conn = request.conn;
        if conn.is_none() {
            // A message without a connection comes from a backend, through the HTTP API. Plugins do not check such
            // messages.
            self.responder.send_verdict(&self.channel_links, requester, HookDecision::Allow);
        } else if let Some(first) = self.queues.start_or_enqueue(conn, (requester, item.body.clone())) {
            let handler = self.clone();
            self.host.tasks().spawn(async move { handler.drain_queue(conn, first).await });
        }
        true
    }

    async fn drain_queue(self, conn: ConnId, first: (RequestOrigin, Bytes)) {
        let mut next = Some(first);
        while let Some((requester, body)) = next {
            let decision = match HookRequest::decode(&body) {
                Ok(request) => run_plugins(&self.host, &request).await,
                Err(_) => Decision::Refused(Reason::SYSTEM_ERROR),
            };
            let verdict = match &decision {
                Decision::Allowed => HookDecision::Allow,
                Decision::Changed(payload) => HookDecision::ReplacePayload(payload),
                Decision::Refused(reason) => HookDecision::Refuse(*reason),
            };
            self.responder.send_verdict(&self.channel_links, requester, verdict);
            next = self.queues.next(&conn);
        }
    }
}

/// Combined decision of all plugins about a message.
#[derive(Debug, PartialEq, Eq)]
enum Decision {
    Allowed,
    Changed(Bytes),
    Refused(Reason),
}

/// Asks all plugins that want to see messages. Each gets the payload as the previous one returned it. After a refusal
/// no further plugin is asked.
async fn run_plugins(host: &Host, request: &HookRequest<'_>) -> Decision {
    let config = host.config();
    let now = Instant::now();
    let remaining_ms = request.deadline_ms.saturating_sub(monotonic_ms());
    let deadline =
        now + config.send_budget.min(Duration::from_millis(remaining_ms).saturating_sub(HOOK_DEADLINE_MARGIN));
    let plugins = match host.registry().send_hook_plugins(&config.required, now) {
        Ok(plugins) => plugins,
        Err(unavailable) => {
            tracing::debug!(plugin_no = unavailable, "a message was refused: a required plugin is unavailable");
            trace_refusal(request, unavailable);
            return Decision::Refused(Reason::SYSTEM_ERROR);
        }
    };
    let mut payload = Bytes::copy_from_slice(request.message.payload);
    let mut changed = false;
    for plugin in plugins {
        match call_plugin(
            host,
            &plugin,
            to_send_packet(request, payload.clone()),
            deadline.min(Instant::now() + config.timeout),
        )
        .await
        {
            // An empty payload in the response means "unchanged". So a plugin cannot change a payload to an empty one.
            Some((REASON_ALLOW | REASON_UNSET, returned)) if returned.is_empty() || returned == payload => {}
            Some((REASON_ALLOW | REASON_UNSET, returned)) => (payload, changed) = (returned, true),
            None if config.fail_open && !config.required.contains(&plugin.plugin_no) => {}
            refused => {
                trace_refusal(request, &plugin.plugin_no);
                return Decision::Refused(refused.map_or(Reason::SYSTEM_ERROR, |(reason, _)| Reason(reason)));
            }
        }
    }
    if changed { Decision::Changed(payload) } else { Decision::Allowed }
}

/// Records which plugin refused a message. The manager shows this on the page of the message.
fn trace_refusal(request: &HookRequest<'_>, plugin_no: &str) {
    trace::record_refusal(request.message.message_id, || {
        Some(RefusedMessage { refused_by: plugin_no.to_owned(), ..RefusedMessage::default() })
    });
}

/// Calls one plugin, and returns the reason code and payload from its response. `None`: the call failed, or was skipped
/// because no time is left or the plugin's circuit breaker is open.
async fn call_plugin(
    host: &Host,
    ready_plugin: &ReadyPlugin,
    packet: plugin_pb::SendPacket,
    deadline: Instant,
) -> Option<(u8, Bytes)> {
    // If earlier plugins have used up the time, skip this plugin without counting a failure for it.
    let is_allowed = deadline > Instant::now()
        && host
            .registry()
            .get_mut(&ready_plugin.plugin_no)
            .is_some_and(|plugin| plugin.breaker.allow_call(Instant::now()));
    if !is_allowed {
        return None;
    }
    let response = host.call(ready_plugin, Method::Send, packet.encode_to_vec().into(), deadline).await;
    let response = response.ok().and_then(|body| plugin_pb::SendPacket::decode(body).ok());
    let result = response.and_then(|packet| Some((u8::try_from(packet.reason).ok()?, packet.payload)));
    if let Some(plugin) = host.registry().get_mut(&ready_plugin.plugin_no) {
        plugin.breaker.record(result.is_none(), Instant::now());
    }
    result
}

fn to_send_packet(request: &HookRequest<'_>, payload: Bytes) -> plugin_pb::SendPacket {
    let uid = request.message.from_uid.to_owned();
    plugin_pb::SendPacket {
        from_uid: uid.clone(),
        channel_id: request.channel_id.to_owned(),
        channel_type: request.channel_type.0.into(),
        payload,
        reason: Reason::SUCCESS.0.into(),
        conn: Some(plugin_pb::Conn {
            uid,
            conn_id: request.conn.node_local_id().cast_signed(),
            device_id: request.device.id.to_owned(),
            device_flag: request.device.flag.0.into(),
            device_level: request.device.level.0.into(),
        }),
    }
}
