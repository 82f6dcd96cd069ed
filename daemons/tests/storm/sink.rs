//! The backend that records the webhooks of a storm.

use std::net::Ipv4Addr;
use std::sync::Arc;

use serde_json::Value;
use wk_testkit::load::parse_history_entry;
use wk_testkit::load::recorder::Recorder;
use wk_testkit::load::records::{HistoryEntry, WebhookRecord};
use wk_testkit::webhook_sink::WebhookSink;

use crate::poison::POISON_UID_PREFIX;
use crate::{model_workload, muted_sender};

/// Sender of the messages that show whether a shard works. They are not recorded.
pub(crate) const PROBE_UID: &str = "probe";

/// Starts a backend at this address, which records each message from its webhooks.
pub(crate) async fn start_sink(recorder: &Arc<Recorder>, ip: Ipv4Addr) -> anyhow::Result<Arc<WebhookSink>> {
    let recorder = Arc::clone(recorder);
    Ok(Arc::new(
        WebhookSink::with_callback_on(
            ip,
            Box::new(move |name, body| recorder.record_webhooks(parse_webhooks(name, &body))),
        )
        .await?,
    ))
}

/// Returns the configuration of a node that sends its webhooks to this backend.
pub(crate) fn webhook_config(sink: &WebhookSink) -> String {
    format!(
        "webhook:\n  httpAddr: \"{}\"\n  msgNotifyEventPushInterval: 100ms\n  focusEvents: [msg.notify]",
        sink.url()
    )
}

fn parse_webhooks(name: &str, body: &Value) -> Vec<WebhookRecord> {
    if name != "msg.notify" {
        return Vec::new();
    }
    let parse = |message: &Value| {
        let HistoryEntry { key, id, seq, .. } = parse_history_entry(message);
        WebhookRecord { key, id, seq }
    };
    let is_planned = |m: &&Value| {
        m["from_uid"].as_str().is_some_and(|uid| {
            ![PROBE_UID, muted_sender::UID].contains(&uid)
                && !uid.starts_with(POISON_UID_PREFIX)
                && !uid.starts_with(model_workload::ID_PREFIX)
        })
    };
    body.as_array().map(|messages| messages.iter().filter(is_planned).map(parse).collect()).unwrap_or_default()
}
