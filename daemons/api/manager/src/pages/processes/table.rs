//! The table of processes of each node.

use std::collections::BTreeMap;
use std::sync::Arc;

use wk_business::cluster::nodes::is_unreachable;
use wk_business::node::owners::NodeReplies;
use wk_proto::api::v1::NodeReport;
use wk_proto::cluster::v1::{NodeState, NodesReply};
use wk_proto::node::v1::Instance;
use wk_proto::supervisor::v1::{InstanceStatus, Snapshot};

use super::summary;
use crate::lang::Lang;
use crate::names::path;
use crate::pages::Pages;
use crate::pages::chart::Axis;
use crate::pages::severity::Severity;
use crate::problems::timeline::{Outage, Timeline};

/// The processes of one node.
#[derive(Debug, Default)]
pub(super) struct NodeProcesses {
    pub(super) id: u16,
    pub(super) address: String,
    /// Commands and whole logs need the supervisor of this node.
    pub(super) is_local: bool,
    /// False: `status` has only the states of the processes.
    pub(super) has_supervisor: bool,
    pub(super) is_unreachable: bool,
    pub(super) status: Arc<Snapshot>,
    pub(super) timelines: BTreeMap<String, Timeline>,
}

impl NodeProcesses {
    /// Describes another node. Without its report, the states come from its heartbeats.
    pub(super) fn remote(node: &NodeState, members: &NodesReply, reports: &NodeReplies<NodeReport>) -> Self {
        let reported = reports.get(node.id).and_then(|report| report.status.clone());
        let is_unreachable = reported.is_none() && is_unreachable(members, node.id);
        let instances =
            if is_unreachable { Vec::new() } else { node.processes.iter().map(status_from_instance).collect() };
        Self {
            id: u16::try_from(node.id).unwrap_or(0),
            address: node.address.clone(),
            has_supervisor: reported.is_some(),
            is_unreachable,
            status: Arc::new(reported.unwrap_or(Snapshot { instances, ..Snapshot::default() })),
            ..Self::default()
        }
    }

    /// Returns the URL of a process.
    pub(super) fn url(&self, name: &str) -> String {
        let url = path(&["processes", name]);
        if self.is_local { url } else { format!("{url}?node={}", self.id) }
    }
}

fn status_from_instance(process: &Instance) -> InstanceStatus {
    InstanceStatus {
        name: process.name.clone(),
        state: process.state,
        crash_loop: process.crash_loop,
        wanted: true,
        ..InstanceStatus::default()
    }
}

/// The last hour of a process as a bar with gaps. Positions and widths are in percent.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct UptimeBar {
    pub(super) x: String,
    pub(super) width: String,
    pub(super) gaps: Vec<(String, String)>,
}

impl UptimeBar {
    /// `up_ms` is the uptime of a process that was never restarted. It gives the start of the bar if no event does.
    fn new(timeline: Option<&Timeline>, up_ms: Option<u64>, axis: &Axis) -> Self {
        let since_ms = timeline
            .and_then(|timeline| timeline.since_ms)
            .or_else(|| up_ms.map(|up_ms| axis.to_ms.saturating_sub_unsigned(up_ms)));
        let since_ms = since_ms.unwrap_or(i64::MIN).max(axis.from_ms);
        let outages = timeline.map_or(&[][..], |timeline| &timeline.outages);
        let gap = |outage: &Outage| {
            (axis.position(&outage.from_ms), axis.width(&outage.from_ms, &outage.to_ms.unwrap_or(axis.to_ms)))
        };
        Self {
            x: axis.position(&since_ms),
            width: axis.width(&since_ms, &axis.to_ms),
            gaps: outages.iter().map(gap).collect(),
        }
    }
}

/// A row of the table.
pub(super) struct ProcessRow {
    pub(super) name: String,
    pub(super) is_last: bool,
    pub(super) state: (Severity, String),
    /// An upgrade would replace it.
    pub(super) is_outdated: bool,
    pub(super) uptime_bar: UptimeBar,
    pub(super) uptime: String,
    /// Number of restarts as in `wkctl status`, without those that an operator requested.
    pub(super) crashes: u32,
    pub(super) cpu: String,
    pub(super) memory: String,
    /// Memory use as a share of the process's limit. Unit: percent.
    pub(super) memory_percent: Option<u64>,
}

pub(super) fn rows(pages: &Pages, t: Lang, node: &NodeProcesses, axis: &Axis) -> Vec<ProcessRow> {
    let NodeProcesses { status, timelines, .. } = node;
    let cpu = pages.supervisor.cpu_usage(node.id, &status.instances);
    let rows = status.instances.iter().zip(cpu).enumerate().map(|(index, (instance, cpu))| {
        let is_running = instance.pid != 0 && instance.up_ms > 0;
        let or_dash = |text: String| if is_running { text } else { "–".to_owned() };
        let timeline = timelines.get(instance.name.as_str());
        let first_uptime_ms = if is_running && instance.generation <= 1 { Some(instance.up_ms) } else { None };
        ProcessRow {
            name: instance.name.clone(),
            is_last: index + 1 == status.instances.len(),
            state: summary::state_label(t, instance),
            is_outdated: !instance.pending_restart.is_empty(),
            uptime_bar: UptimeBar::new(timeline, first_uptime_ms, axis),
            uptime: or_dash(format_uptime(t, instance.up_ms)),
            crashes: instance.restarts,
            cpu: or_dash(summary::format_cpu(cpu)),
            memory: or_dash(t.bytes(instance.memory_bytes)),
            memory_percent: (instance.memory_bytes * 100)
                .checked_div(instance.memory_max)
                .map(|percent| percent.min(100)),
        }
    });
    rows.collect()
}

/// Formats an age for the table. All ages below 10 s get the same text, so that the cell does not change with every
/// update.
pub(super) fn format_uptime(t: Lang, ms: u64) -> String {
    if ms < 10_000 { t.below_ten_s().to_owned() } else { t.duration(ms) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pages::chart::Span;

    #[test]
    fn uptime_bar_starts_at_uptime_without_events() {
        let axis = Axis::new(Span::Hour, 7_200_000);
        let width = |timeline, up_ms| UptimeBar::new(timeline, up_ms, &axis).width;
        assert_eq!(
            (width(None, Some(360_000)), width(None, None)),
            (axis.width(&6_840_000, &7_200_000), axis.width(&0, &7_200_000))
        );
        let timeline = Timeline { since_ms: Some(5_400_000), ..Timeline::default() };
        assert_eq!(
            width(Some(&timeline), Some(5)),
            axis.width(&5_400_000, &7_200_000),
            "the timeline takes precedence over the uptime"
        );
    }
}
