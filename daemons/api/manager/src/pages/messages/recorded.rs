//! Collects the traces and refusals that the processes of all nodes have recorded.

use std::collections::HashMap;

use wk_business::node::admin::NodeAdmin;
use wk_proto::api::v1::ReportRequest;
use wk_proto::lifecycle::v1::{RefusedMessage, TraceRequest};
use wk_types::{Daemon, MessageId};

use super::trace::{TraceEntry, restore_order};

#[derive(Debug, Default)]
pub(super) struct Recorded {
    pub(super) entries: Vec<TraceEntry>,
    /// The oldest first.
    pub(super) refused: Vec<RefusedMessage>,
    /// At least one node has `trace.messages`.
    pub(super) is_tracing: bool,
    /// Steps may be missing, because a node did not answer or does not trace.
    pub(super) is_partial: bool,
    pub(super) missing_nodes: Vec<u16>,
}

impl Recorded {
    pub(super) async fn for_message(admin: &dyn NodeAdmin, message_id: MessageId) -> Self {
        Self::fetch(admin, &[], message_id).await
    }

    /// Reads all refused messages that are still remembered.
    pub(super) async fn refusals(admin: &dyn NodeAdmin) -> Self {
        Self::fetch(admin, &[Daemon::Gateway, Daemon::PluginHost, Daemon::Api], 0).await
    }

    async fn fetch(admin: &dyn NodeAdmin, daemons: &[Daemon], message_id: MessageId) -> Self {
        let daemons = daemons.iter().map(Daemon::to_string).collect();
        let request = ReportRequest { daemons, trace: Some(TraceRequest { message_id }), ..ReportRequest::default() };
        let reports = admin.reports(request).await;
        let missing_nodes = reports.missing();
        let is_cluster = reports.replies.len() > 1 || missing_nodes.iter().any(|node| reports.get(*node).is_none());
        let mut all = Self { is_partial: !missing_nodes.is_empty(), missing_nodes, ..Self::default() };
        for (node, report) in reports.replies {
            let is_tracing = report.processes.iter().flat_map(|process| &process.trace).any(|trace| trace.on);
            all.is_tracing |= is_tracing;
            all.is_partial |= !is_tracing;
            for report in report.processes {
                let Ok(process) = report.name.parse() else { continue };
                let Some(trace) = report.trace else { continue };
                all.entries.extend(trace.entries.iter().map(|entry| TraceEntry {
                    node: is_cluster.then_some(node),
                    process,
                    step: entry.step(),
                    at_us: entry.at_us,
                    value: entry.number,
                }));
                all.refused.extend(trace.refused);
            }
        }
        restore_order(&mut all.entries);
        Self { refused: merge_refusals(all.refused), ..all }
    }
}

/// Combines the reports about each refused message. Gateways know its sender, other processes know the plugin or hook
/// that refused it.
fn merge_refusals(reports: Vec<RefusedMessage>) -> Vec<RefusedMessage> {
    let (refusers, mut messages): (Vec<_>, Vec<_>) = reports.into_iter().partition(|report| !report.by.is_empty());
    let refusers: HashMap<i64, String> = refusers.into_iter().map(|report| (report.message_id, report.by)).collect();
    for report in &mut messages {
        report.by = refusers.get(&report.message_id).cloned().unwrap_or_default();
    }
    messages.sort_by_key(|report| report.message_id);
    messages
}
