//! `wkctl nodes events`: the history of the cluster.

use serde_json::{Value, json};
use wk_proto::cluster::v1::nodes_client::NodesClient;
use wk_proto::cluster::v1::{ClusterEvent, ClusterEventsReply, ClusterEventsRequest};
use wk_types::Exit;

use super::call;
use crate::cli::OutputFormat;
use crate::daemon_client::DaemonChannel;
use crate::failure::Failure;
use crate::humanize::format_utc;
use crate::paint::Paint;
use crate::{json, screen};

/// Indentation of the further lines of an event.
const INDENT: &str = "    ";

/// `since_ms`: Unit: ms since 1970.
pub(super) async fn show(
    client: &mut NodesClient<DaemonChannel>,
    since_ms: Option<u64>,
    output: OutputFormat,
    paint: Paint,
) -> Result<Exit, Failure> {
    let mut reply = call(client.list_events(ClusterEventsRequest::default())).await?;
    reply.events.retain(|event| since_ms.is_none_or(|since_ms| event.at_ms >= since_ms.cast_signed()));
    let events: Vec<Value> = reply.events.iter().map(event_json).collect();
    let kinds = events.iter().filter_map(|event| event.get("kind")?.as_str()).collect();
    let value = json!({ "recording": reply.disabled.is_none(), "events": events });
    json::print(output, &value, kinds, || render(&reply, paint, screen::width()))
}

fn event_json(event: &ClusterEvent) -> Value {
    json!({
        "seq": Some(event.seq).filter(|seq| *seq > 0),
        "at_ms": event.at_ms,
        "kind": event.kind().as_str_name().trim_start_matches("CLUSTER_EVENT_KIND_").to_ascii_lowercase(),
        "severity": if event.kind().is_critical() { "critical" } else { "info" },
        "node": Some(event.node).filter(|node| *node > 0),
        "text": event.description.as_deref(),
    })
}

fn render(reply: &ClusterEventsReply, paint: Paint, width: Option<usize>) -> String {
    if reply.events.is_empty() {
        return format!("{}.", reply.disabled.as_deref().unwrap_or("No events"));
    }
    let mut lines: Vec<String> = reply.events.iter().map(|event| format_event(event, paint, width)).collect();
    if let Some(index) = reply.events.iter().position(|event| event.seq == 0) {
        lines.insert(index, "\nSeen only by this node, which has no quorum:".to_owned());
    }
    lines.join("\n")
}

fn format_event(event: &ClusterEvent, paint: Paint, width: Option<usize>) -> String {
    let severity = if event.kind().is_critical() { paint.error("critical") } else { "info    ".to_owned() };
    let mut words = vec![format!("{}  {severity} ", format_utc(event.at_ms))];
    words.extend(event.description.iter().flat_map(|text| text.split_whitespace()).map(str::to_owned));
    screen::wrap_parts(&words, " ", INDENT, width)
}

#[cfg(test)]
mod tests {
    use wk_proto::cluster::v1::ClusterEventKind;
    use wk_proto::reasons;

    use super::*;

    #[test]
    fn unreplicated_events_are_set_apart() {
        let event = |seq, kind: ClusterEventKind, text| ClusterEvent {
            seq,
            at_ms: 0,
            kind: kind.into(),
            node: 2,
            description: Some(text),
        };
        let events = vec![
            event(7, ClusterEventKind::NodeJoined, reasons::event_node_joined(2)),
            event(0, ClusterEventKind::NodeLost, reasons::event_node_lost(2)),
        ];
        assert_eq!(
            event_json(&events[1]),
            json!({ "seq": null, "at_ms": 0, "kind": "node_lost", "severity": "critical", "node": 2,
                "text": "Node 2 was lost" })
        );
        assert_eq!(
            render(&ClusterEventsReply { events, disabled: None }, Paint::default(), None),
            "1970-01-01 00:00:00.000Z  info      Node 2 has joined\n\n\
             Seen only by this node, which has no quorum:\n\
             1970-01-01 00:00:00.000Z  critical  Node 2 was lost"
        );
    }
}
