//! Rows of a list of events, for `templates/event_rows.html`.

use wk_proto::cluster::v1::ClusterEvent;

use super::context::datetime_html;
use super::severity::Severity;
use crate::lang::{Lang, texts};

texts! {
    cluster_events = "Cluster events", "集群事件";
    all_cluster_events = "All cluster events", "全部集群事件";
    event_unreplicated(text) = "{text} (seen only by this node)", "{text}（仅本节点观察到）";
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct EventRow {
    pub(super) at_ms: i64,
    pub(super) severity: Severity,
    /// Name of the process. May be empty.
    pub(super) process: String,
    pub(super) text: String,
    pub(super) actor: String,
}

impl EventRow {
    /// The script shows this time with its seconds.
    pub(super) fn time_html(&self) -> String {
        datetime_html(self.at_ms).replacen("<time", "<time data-of=\"log\"", 1)
    }
}

/// Returns the rows of these events, the newest first.
pub(super) fn cluster_event_rows(t: Lang, events: &[ClusterEvent]) -> Vec<EventRow> {
    events.iter().rev().map(|event| cluster_event_row(t, event)).collect()
}

fn cluster_event_row(t: Lang, event: &ClusterEvent) -> EventRow {
    let text = event.description.as_ref().map(|description| t.reason(description)).unwrap_or_default();
    EventRow {
        at_ms: event.at_ms,
        severity: if event.kind().is_critical() { Severity::Critical } else { Severity::Info },
        text: if event.seq == 0 { t.event_unreplicated(text) } else { text },
        ..EventRow::default()
    }
}
