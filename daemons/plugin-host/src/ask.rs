//! `Send` hook: plugins see each message before it is stored, one plugin after another. They can change or refuse it
//! (`docs/protocol/plugins.md` §7.2). A channel worker sends a *question* for each message, and waits for the answer.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use tokio::time::Instant;
use wk_link::item::{Answer, Ask, Body as _};
use wk_link::verdicts::{Asker, Verdicts};
use wk_link::{Delivery, LinkSet, Peer};
use wk_proto::wkplugin as kit;
use wk_rpc::clock::monotonic_ms;
use wk_telemetry::trace::{self, Whose};
use wk_types::{ConnId, Reason};

use crate::calls::Callee;
use crate::host::Host;
use crate::lanes::Lanes;
use crate::limits::HOOK_MARGIN;
use crate::registry::Method;

/// Reason code with which a plugin allows a message.
const PASSES: u8 = Reason::SUCCESS.0;
/// Reason code that also allows a message. Plugins that were built with an older kit return it, because that kit has no `reason` field.
const PASSES_TOO: u8 = 0;

/// Handles the questions from channel workers, and sends the answers back. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Questions {
    pub(crate) host: Host,
    pub(crate) channels: LinkSet,
    pub(crate) verdicts: Verdicts,
    /// Queue of questions for each client connection, so that plugins see the messages of a connection in order.
    lanes: Arc<Lanes<ConnId, (Asker, Bytes)>>,
}

impl Questions {
    pub(crate) fn new(host: Host, channels: LinkSet, verdicts: Verdicts) -> Self {
        Self { host, channels, verdicts, lanes: Arc::default() }
    }

    /// Handles a question. Returns false when it cannot be decoded.
    pub(crate) fn take(&self, worker: &Peer, item: &Delivery) -> bool {
        let Ok((asker, ask)) = Asker::of(worker, item) else { return false };
        let conn = ask.conn;
        if conn.is_none() {
            // A message without a connection comes from a backend, through the HTTP API. Plugins do not check such messages.
            self.verdicts.tell(&self.channels, asker, Answer::Allow);
        } else if let Some(first) = self.lanes.begin(conn, (asker, item.body.clone())) {
            let questions = self.clone();
            self.host.tasks().spawn(async move { questions.work(conn, first).await });
        }
        true
    }

    async fn work(self, conn: ConnId, first: (Asker, Bytes)) {
        let mut next = Some(first);
        while let Some((asker, body)) = next {
            let judged = match Ask::decode(&body) {
                Ok(ask) => judge(&self.host, &ask).await,
                Err(_) => Judged::Refused(Reason::SYSTEM_ERROR),
            };
            let answer = match &judged {
                Judged::Passed => Answer::Allow,
                Judged::Changed(payload) => Answer::Change(payload),
                Judged::Refused(reason) => Answer::Refuse(*reason),
            };
            self.verdicts.tell(&self.channels, asker, answer);
            next = self.lanes.next(&conn);
        }
    }
}

/// Decision of the plugins about a message.
#[derive(Debug, PartialEq, Eq)]
enum Judged {
    Passed,
    Changed(Bytes),
    Refused(Reason),
}

/// Asks all plugins that want to see messages. Each gets the payload as the previous one returned it. After a refusal no further plugin is asked.
async fn judge(host: &Host, ask: &Ask<'_>) -> Judged {
    let config = host.config();
    let (now, left) = (Instant::now(), ask.until_ms.saturating_sub(monotonic_ms()));
    let until = now + config.send_budget.min(Duration::from_millis(left).saturating_sub(HOOK_MARGIN));
    let callees = match host.registry().seers(&config.required, now) {
        Ok(callees) => callees,
        Err(missing) => {
            tracing::debug!(no = missing, "a message was refused: a required plugin is away");
            note(ask, missing);
            return Judged::Refused(Reason::SYSTEM_ERROR);
        }
    };
    let mut payload = Bytes::copy_from_slice(ask.message.payload);
    let mut changed = false;
    for callee in callees {
        match see(host, &callee, packet(ask, payload.clone()), until.min(Instant::now() + config.timeout)).await {
            // An empty payload in the answer means "unchanged". So a plugin cannot change a payload to an empty one.
            Some((PASSES | PASSES_TOO, left)) if left.is_empty() || left == payload => {}
            Some((PASSES | PASSES_TOO, left)) => (payload, changed) = (left, true),
            None if config.fail_open && !config.required.contains(&callee.no) => {}
            refused => {
                note(ask, &callee.no);
                return Judged::Refused(refused.map_or(Reason::SYSTEM_ERROR, |(reason, _)| Reason(reason)));
            }
        }
    }
    if changed { Judged::Changed(payload) } else { Judged::Passed }
}

/// Records which plugin refused a message. The manager shows this on the page of the message.
fn note(ask: &Ask<'_>, plugin: &str) {
    trace::refused(ask.message.message_id, || Some(Whose { by: plugin.to_owned(), ..Whose::default() }));
}

/// Calls one plugin, and returns the reason code and payload from its answer. `None`: the call failed, or was skipped because no time is left or the
/// plugin's circuit breaker is open.
async fn see(host: &Host, callee: &Callee, packet: kit::SendPacket, until: Instant) -> Option<(u8, Bytes)> {
    // If earlier plugins have used up the time, skip this plugin without counting a failure for it.
    let admitted = until > Instant::now() && host.registry().get_mut(&callee.no).is_some_and(|plugin| plugin.breaker.admit(Instant::now()));
    if !admitted {
        return None;
    }
    let answer = host.call(callee, Method::Send, packet.encode_to_vec().into(), until).await;
    let answer = answer.ok().and_then(|body| kit::SendPacket::decode(body).ok());
    let seen = answer.and_then(|packet| Some((u8::try_from(packet.reason).ok()?, packet.payload)));
    if let Some(plugin) = host.registry().get_mut(&callee.no) {
        plugin.breaker.note(seen.is_none(), Instant::now());
    }
    seen
}

fn packet(ask: &Ask<'_>, payload: Bytes) -> kit::SendPacket {
    let uid = ask.message.from_uid.to_owned();
    kit::SendPacket {
        from_uid: uid.clone(),
        channel_id: ask.channel_id.to_owned(),
        channel_type: ask.channel_type.0.into(),
        payload,
        reason: Reason::SUCCESS.0.into(),
        conn: Some(kit::Conn {
            uid,
            conn_id: ask.conn.on_node().cast_signed(),
            device_id: ask.device.id.to_owned(),
            device_flag: ask.device.flag.0.into(),
            device_level: ask.device.level.0.into(),
        }),
    }
}
