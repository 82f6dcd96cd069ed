//! Ends streams whose backend has stopped writing, so that phones get their text (`docs/reference/semantics.md` §12.6).
//!
//! The cluster keeps a list of the streams that may be open, so no crash loses one. The idle time is measured in
//! memory, and starts again with this process.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use prost::Message as _;
use serde::Deserialize;
use tokio::time::{Instant, sleep};
use wk_link::item::Event;
use wk_os::clock::{monotonic_ms, unix_ms};
use wk_proto::cluster::v1 as pb;
use wk_proto::events::{MAIN_EVENT_KEY, TIMEOUT_EVENT_PREFIX, change_open_streams, open_streams_key};
use wk_telemetry::OkOrReport as _;
use wk_types::ChannelType;
use wk_types::channel::external_id;
use wk_types::features::LEVEL_MESSAGE_CHANGES;

use crate::infra::text::fnv1a64;
use crate::limits::{IDLE_STREAMS_CONCURRENCY, IDLE_STREAMS_PAGE_SIZE, IDLE_STREAMS_PERIOD};
use crate::node::queries::{lookup_all, propose, stored_events};
use crate::node::{Node, NodeError};

/// Revision of each open stream by its `client_msg_no`, and the time at which that revision was first seen.
type Activity = HashMap<String, (u64, Instant)>;

/// Whether the node writes the text of a stream into this payload.
pub(crate) fn has_content_field(payload: &[u8]) -> bool {
    #[derive(Deserialize)]
    struct Fields {
        #[serde(rename = "content")]
        _content: String,
    }
    serde_json::from_slice::<Fields>(payload).is_ok()
}

/// Ends the streams that have had no event for `timeout`, and removes ended ones from the list. A zero `timeout` ends
/// none. Runs until it is dropped.
pub async fn end_idle_streams(node: Arc<dyn Node>, timeout: Duration) {
    let timeout = if timeout.is_zero() { Duration::MAX } else { timeout };
    let mut activity = Activity::new();
    loop {
        sleep((timeout / 10).clamp(IDLE_STREAMS_PERIOD.0, IDLE_STREAMS_PERIOD.1)).await;
        if node.status().feature_level >= LEVEL_MESSAGE_CHANGES {
            match sweep(&*node, &activity, timeout).await {
                Ok(current) => activity = current,
                Err(err) => tracing::debug!(%err, "open streams were not checked"),
            }
        }
    }
}

async fn sweep(node: &dyn Node, previous: &Activity, timeout: Duration) -> Result<Activity, NodeError> {
    let mut activity = Activity::new();
    let mut after = String::new();
    loop {
        let page = node
            .call(pb::ScanRequest {
                list: Some(open_streams_key()),
                after,
                limit: IDLE_STREAMS_PAGE_SIZE,
                changes_after: None,
            })
            .await?;
        let mut client_msg_nos: Vec<String> = page.members.into_iter().map(|member| member.uid).collect();
        let Some(last) = client_msg_nos.last().cloned() else { return Ok(activity) };
        let mut idle = Vec::new();
        for (client_msg_no, row, events) in load_open_streams(node, &client_msg_nos).await? {
            let revision = events.revision;
            let since = previous
                .get(&client_msg_no)
                .filter(|(old_revision, _)| *old_revision == revision)
                .map_or_else(Instant::now, |(_, since)| *since);
            let is_idle = since.elapsed() >= timeout;
            // A stream whose keys have all ended may be complete without a `main`. It is only watched for a while, in
            // case `main` still begins.
            if timeout == Duration::MAX || is_idle && events.all_keys_terminal() {
                continue;
            }
            activity.insert(client_msg_no.clone(), (revision, since));
            if is_idle {
                idle.push((client_msg_no, row, revision));
            }
        }
        stream::iter(idle)
            .for_each_concurrent(IDLE_STREAMS_CONCURRENCY, |(client_msg_no, row, revision)| {
                end_stream(node, client_msg_no, row, revision)
            })
            .await;
        client_msg_nos.retain(|client_msg_no| !activity.contains_key(client_msg_no));
        if !client_msg_nos.is_empty() {
            propose(node, vec![change_open_streams(pb::command::Change::Remove, client_msg_nos)]).await?;
        }
        if !page.more {
            return Ok(activity);
        }
        after = last;
    }
}

/// Returns the `client_msg_no`, row and state of those streams that have not ended.
async fn load_open_streams(
    node: &dyn Node,
    client_msg_nos: &[String],
) -> Result<Vec<(String, pb::StreamRow, pb::Events)>, NodeError> {
    let queries = client_msg_nos
        .iter()
        .map(|client_msg_no| pb::Query { kind: Some(pb::query::Kind::Row(pb::StreamRow::key(client_msg_no))) })
        .collect();
    let rows: Vec<_> = client_msg_nos
        .iter()
        .zip(lookup_all(node, queries).await?)
        .filter_map(|(client_msg_no, response)| decode_stream_row(client_msg_no, response))
        .filter(|(_, row)| !row.deleted)
        .collect();
    let streams = rows
        .iter()
        .map(|(client_msg_no, row)| pb::StreamRef {
            channel: row.channel.clone(),
            client_msg_no: client_msg_no.clone(),
        })
        .collect();
    let states = rows
        .into_iter()
        .zip(stored_events(node, pb::EventsRequest { streams, values_max: Some(0), public: false }).await?);
    Ok(states
        .filter(|(_, events)| !events.has_ended())
        .map(|((client_msg_no, row), events)| (client_msg_no, row, events))
        .collect())
}

fn decode_stream_row(client_msg_no: &str, response: pb::QueryResult) -> Option<(String, pb::StreamRow)> {
    let row = pb::StreamRow::decode(&*response.value?).ok_or_report_row("stream row", client_msg_no)?;
    Some((client_msg_no.to_owned(), row))
}

/// Sends the `stream.error` that the backend did not send. After a failure the next sweep sends it again.
async fn end_stream(node: &dyn Node, client_msg_no: String, row: pb::StreamRow, revision: u64) {
    let channel = row.channel.unwrap_or_default();
    let id = format!("{TIMEOUT_EVENT_PREFIX}{revision}");
    let channel_type = ChannelType(u8::try_from(channel.r#type).unwrap_or(0));
    let event = Event {
        event_number: 0,
        request_hash: fnv1a64(id.as_bytes()),
        accepted_ms: monotonic_ms(),
        occurred_at_ms: unix_ms(),
        message_id: row.message_id,
        channel_type,
        channel_id: &channel.id,
        sender_channel_id: external_id(channel_type, &channel.id, "", &row.from_uid),
        from_uid: &row.from_uid,
        client_msg_no: &client_msg_no,
        id: &id,
        kind: "stream.error",
        key: MAIN_EVENT_KEY,
        visibility: "",
        payload: r#"{"error":"timeout"}"#,
    };
    match node.send_event(event).await.map(|outcome| outcome.refusal) {
        Ok(None) => {
            tracing::info!(client_msg_no, channel = channel.id, "ended a stream without events (channel.streamTimeout)")
        }
        failed => tracing::debug!(client_msg_no, ?failed, "an idle stream was not ended"),
    }
}
