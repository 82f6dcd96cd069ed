//! Progress of an upgrade: which processes are replaced, and what clients noticed.
//!
//! The browser keeps the gateway's counters from before the upgrade. So the comparison still works after a reload, and
//! after a restart of this process.

use std::time::Duration;

use tokio::time::{Instant, timeout, timeout_at};
use wk_business::limits::MANAGER_PAGE_DEADLINE;
use wk_business::node::admin::ProcessMetrics;
use wk_proto::supervisor::v1::{OpEvent, OpId, OpSummary, Snapshot, op_event};

use crate::history::DROPPED_CONN_METRICS;
use crate::supervisor_client::Supervisor;

/// A finished upgrade is shown for this time. Unit: ms.
const SHOW_FINISHED_MS: u64 = 10 * 60_000;
/// The supervisor sends the past events of an operation without delay. A pause of this length means that all of them
/// have been read.
const EVENT_IDLE_TIMEOUT: Duration = Duration::from_millis(60);

/// Counters of the gateways.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ClientCounters {
    /// Open connections.
    pub online: u64,
    /// Connections that the server has closed.
    pub(crate) dropped: u64,
    /// Sum of the gateways' generations. The counters of a new generation start at 0.
    pub generation: u64,
}

impl ClientCounters {
    /// Adds up the metrics of all gateways.
    pub(super) fn from_metrics(metrics: &[ProcessMetrics], status: &Snapshot) -> Self {
        let mut sum = Self::default();
        let gateways = metrics.iter().filter(|(name, _)| name.daemon == wk_types::Daemon::Gateway);
        for line in gateways.flat_map(|(_, text)| text.lines()) {
            let Some((name, value)) = line.rsplit_once(' ') else { continue };
            let Ok(value) = value.parse::<u64>() else { continue };
            if name == "app_conn_count_total" {
                sum.online += value;
            } else if DROPPED_CONN_METRICS.contains(&name) {
                sum.dropped += value;
            }
        }
        let gateways = status.instances.iter().filter(|instance| instance.name.starts_with("gateway@"));
        Self { generation: gateways.map(|instance| instance.generation).sum(), ..sum }
    }

    /// Returns the number of clients that the server has disconnected between `self` and `current`.
    pub(super) fn disconnected_until(&self, current: &Self) -> u64 {
        // When a gateway ends, all its connections end too.
        if current.generation == self.generation {
            current.dropped.saturating_sub(self.dropped)
        } else {
            self.online + current.dropped
        }
    }
}

/// Formats the operation and the counters from before it, for the cookie.
pub(super) fn encode_cookie(op: u64, before: &ClientCounters) -> String {
    format!("{op}.{}.{}.{}", before.online, before.dropped, before.generation)
}

/// Parses the text of [`encode_cookie()`].
pub(super) fn decode_cookie(text: &str) -> Option<(u64, ClientCounters)> {
    let numbers: Vec<u64> = text.split('.').map(str::parse).collect::<Result<_, _>>().ok()?;
    let [op, online, dropped, generation] = numbers[..] else { return None };
    Some((op, ClientCounters { online, dropped, generation }))
}

/// Progress of one process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Step {
    pub name: String,
    /// `done`, `now` or empty.
    pub class: &'static str,
}

/// An upgrade.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Roll {
    pub op: u64,
    pub(crate) steps: Vec<Step>,
    pub(crate) is_running: bool,
    /// Reason of a failure. Empty: it has not failed.
    pub error: String,
    /// `None` if the upgrade was not started from this browser, which therefore has no counters to compare.
    pub clients: Option<ClientImpact>,
}

/// Number of clients that the upgrade has disconnected, and number of clients connected now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ClientImpact {
    pub disconnected: u64,
    pub online: u64,
}

impl Roll {
    pub(super) fn done_count(&self) -> usize {
        self.steps.iter().filter(|step| step.class == "done").count()
    }

    /// Creates the progress from the events of the operation.
    pub(super) fn new(op: &OpSummary, events: &[OpEvent], status: &Snapshot) -> Self {
        let current =
            events.iter().rev().find(|event| !event.instance.is_empty()).map_or("", |event| event.instance.as_str());
        let is_running = op.state != "done";
        let targets = status
            .instances
            .iter()
            .map(|instance| instance.name.as_str())
            .filter(|name| op.names.is_empty() || is_selected(name, &op.names));
        let mut steps = Vec::new();
        for name in targets {
            let is_verified = events.iter().any(|event| event.instance == name && event.verified());
            let class = if is_verified {
                "done"
            } else if is_running && name == current {
                "now"
            } else {
                ""
            };
            steps.push(Step { name: name.to_owned(), class });
        }
        let error = if op.code == 0 { String::new() } else { op.message.clone() };
        Self { op: op.op, steps, is_running, error, clients: None }
    }
}

/// Checks whether `names` includes a process. Operators can name daemons, all pools (`worker`), or single processes.
fn is_selected(instance: &str, names: &[String]) -> bool {
    let daemon = instance.split('@').next().unwrap_or_default();
    names.iter().any(|name| name == instance || name == daemon || name == "worker" && daemon.starts_with("worker."))
}

/// Returns the running upgrade, or one that this browser has started and that ended recently.
pub(super) fn find_roll(ops: &[OpSummary], initiated_op: Option<u64>) -> Option<&OpSummary> {
    let is_visible = |op: &&OpSummary| {
        op.state == "running" || Some(op.op) == initiated_op && op.age_ms.saturating_sub(op.took_ms) < SHOW_FINISHED_MS
    };
    ops.iter().rev().filter(|op| op.kind == "roll").find(is_visible)
}

/// Returns the past events of an operation.
pub(super) async fn past_events(mut supervisor: Supervisor, op: u64) -> Vec<OpEvent> {
    let Ok(Ok(stream)) = timeout(MANAGER_PAGE_DEADLINE, supervisor.wait_op(OpId { op })).await else {
        return Vec::new();
    };
    let mut stream = stream.into_inner();
    let mut events = Vec::new();
    while let Ok(Ok(Some(event))) = timeout_at(Instant::now() + EVENT_IDLE_TIMEOUT, stream.message()).await {
        let is_done = matches!(event.end, Some(op_event::End::Done(_)));
        events.push(event);
        if is_done {
            break;
        }
    }
    events
}

#[cfg(test)]
mod tests {
    use wk_proto::supervisor::v1::InstanceStatus;

    use super::*;

    fn status(generation: u64) -> Snapshot {
        let instance = |name: &str| InstanceStatus { name: name.into(), generation, ..InstanceStatus::default() };
        Snapshot {
            instances: ["gateway@0", "worker.user@0", "worker.push@0"].map(instance).to_vec(),
            ..Snapshot::default()
        }
    }

    #[test]
    fn counts_disconnected_clients_across_gateway_restart() {
        let metrics = |online, stopping| {
            let closed = "wk_gateway_conns_closed_total{reason=";
            let text = format!(
                "# HELP x\napp_conn_count_total {online}\n{closed}\"peer\"}} 9\n{closed}\"stopping\"}} {stopping}\n"
            );
            vec![("gateway@0".parse().unwrap(), text), ("api@0".parse().unwrap(), "app_conn_count_total 5\n".into())]
        };
        let before = ClientCounters::from_metrics(&metrics(100, 3), &status(1));
        assert_eq!(before, ClientCounters { online: 100, dropped: 3, generation: 1 });
        assert_eq!(
            before.disconnected_until(&ClientCounters::from_metrics(&metrics(90, 3), &status(1))),
            0,
            "clients that left on their own are not counted"
        );
        assert_eq!(before.disconnected_until(&ClientCounters::from_metrics(&metrics(98, 5), &status(1))), 2);
        assert_eq!(
            before.disconnected_until(&ClientCounters::from_metrics(&metrics(80, 0), &status(2))),
            100,
            "the gateway was replaced"
        );
        assert_eq!(decode_cookie(&encode_cookie(7, &before)), Some((7, before)));
        assert_eq!((decode_cookie(""), decode_cookie("1.2.x.4"), decode_cookie("1.2.3.4.5")), (None, None, None));
    }

    #[test]
    fn steps_follow_operation_events() {
        let event = |instance: &str, verified| OpEvent {
            instance: instance.into(),
            verified: Some(verified),
            ..OpEvent::default()
        };
        let events = [event("worker.user@0", false), event("worker.user@0", true), event("worker.push@0", false)];
        let op = OpSummary {
            op: 3,
            kind: "roll".into(),
            names: vec!["worker".into()],
            state: "running".into(),
            ..OpSummary::default()
        };
        let roll = Roll::new(&op, &events, &status(1));
        let steps: Vec<_> = roll.steps.iter().map(|step| (step.name.as_str(), step.class)).collect();
        assert_eq!(steps, [("worker.user@0", "done"), ("worker.push@0", "now")]);
        assert_eq!((roll.done_count(), roll.is_running), (1, true));
    }

    #[test]
    fn finished_upgrade_is_shown_only_to_its_initiator() {
        let op = |op, state: &str, age_ms| OpSummary {
            op,
            kind: "roll".into(),
            state: state.into(),
            age_ms,
            ..OpSummary::default()
        };
        let found = |ops: &[OpSummary], initiated_op| find_roll(ops, initiated_op).map(|op| op.op);
        assert_eq!(found(&[op(1, "running", 5)], None), Some(1));
        assert_eq!(found(&[op(1, "done", 5)], None), None);
        assert_eq!(found(&[op(1, "done", 5)], Some(1)), Some(1));
        assert_eq!(found(&[op(1, "done", SHOW_FINISHED_MS)], Some(1)), None);
    }
}
