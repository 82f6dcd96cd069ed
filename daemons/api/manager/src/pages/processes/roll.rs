//! Progress of an upgrade: which processes are replaced, and what clients noticed.
//!
//! The browser keeps the gateway's counters from before the upgrade. So the comparison still works after a reload, and after a restart of this
//! process.

use std::time::Duration;

use tokio::time::{Instant, timeout, timeout_at};
use wk_business::limits::PAGE_DEADLINE;
use wk_business::node::monitor::ProcessMetrics;
use wk_proto::supervisor::v1::{OpEvent, OpId, OpSummary, Snapshot, op_event};

use crate::pages::control::Supervisor;
use crate::past::DROPPED;

/// A finished upgrade is shown for this time. Unit: ms.
const SHOWN_MS: u64 = 10 * 60_000;
/// The supervisor sends the past events of an operation without delay. A pause of this length means that all of them have been read.
const SAID_WITHIN: Duration = Duration::from_millis(60);

/// Counters of the gateways.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Clients {
    /// Open connections.
    pub online: u64,
    /// Connections that the server has closed.
    pub(crate) cut: u64,
    /// Sum of the gateways' generations. The counters of a new generation start at 0.
    pub generation: u64,
}

impl Clients {
    /// Adds up the metrics of all gateways.
    pub(super) fn of(pages: &[ProcessMetrics], status: &Snapshot) -> Self {
        let mut sum = Self::default();
        let gateways = pages.iter().filter(|(name, _)| name.daemon == wk_types::Daemon::Gateway);
        for line in gateways.flat_map(|(_, page)| page.lines()) {
            let Some((name, value)) = line.rsplit_once(' ') else { continue };
            let Ok(value) = value.parse::<u64>() else { continue };
            if name == "app_conn_count_total" {
                sum.online += value;
            } else if DROPPED.contains(&name) {
                sum.cut += value;
            }
        }
        let gateways = status.instances.iter().filter(|one| one.name.starts_with("gateway@"));
        Self { generation: gateways.map(|one| one.generation).sum(), ..sum }
    }

    /// Returns the number of clients that the server has disconnected between `self` and `now`.
    pub(super) fn lost(&self, now: &Self) -> u64 {
        // When a gateway ends, all its connections end too.
        if now.generation == self.generation { now.cut.saturating_sub(self.cut) } else { self.online + now.cut }
    }
}

/// Formats the operation and the counters from before it, for the cookie.
pub(super) fn write(op: u64, before: &Clients) -> String {
    format!("{op}.{}.{}.{}", before.online, before.cut, before.generation)
}

/// Parses the text of [`write()`].
pub(super) fn read(text: &str) -> Option<(u64, Clients)> {
    let numbers: Vec<u64> = text.split('.').map(str::parse).collect::<Result<_, _>>().ok()?;
    let [op, online, cut, generation] = numbers[..] else { return None };
    Some((op, Clients { online, cut, generation }))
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
    pub(crate) goes_on: bool,
    /// Reason of a failure. Empty: it has not failed.
    pub failed: String,
    /// `None` if the upgrade was not started from this browser, which therefore has no counters to compare.
    pub clients: Option<Counted>,
}

/// Number of clients that the upgrade has disconnected, and number of clients connected now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Counted {
    pub lost: u64,
    pub online: u64,
}

impl Roll {
    pub(super) fn done(&self) -> usize {
        self.steps.iter().filter(|step| step.class == "done").count()
    }

    /// Creates the progress from the events of the operation.
    pub(super) fn new(op: &OpSummary, said: &[OpEvent], status: &Snapshot) -> Self {
        let proved = |name: &str| said.iter().any(|event| event.instance == name && event.text.starts_with("proved"));
        let now = said.iter().rev().find(|event| !event.instance.is_empty()).map_or("", |event| event.instance.as_str());
        let goes_on = op.state != "done";
        let targets = status.instances.iter().map(|one| one.name.as_str()).filter(|name| op.names.is_empty() || is_among(name, &op.names));
        let step = |name: &str| Step {
            name: name.to_owned(),
            class: if proved(name) {
                "done"
            } else if goes_on && name == now {
                "now"
            } else {
                ""
            },
        };
        let failed = if op.code == 0 { String::new() } else { op.message.clone() };
        Self { op: op.op, steps: targets.map(step).collect(), goes_on, failed, clients: None }
    }
}

/// Checks whether `names` includes a process. Operators can name daemons, all pools (`worker`), or single processes.
fn is_among(instance: &str, names: &[String]) -> bool {
    let daemon = instance.split('@').next().unwrap_or_default();
    names.iter().any(|name| name == instance || name == daemon || name == "worker" && daemon.starts_with("worker."))
}

/// Returns the running upgrade, or one that this browser has started and that ended recently.
pub(super) fn find(ops: &[OpSummary], own: Option<u64>) -> Option<&OpSummary> {
    let shown = |op: &&OpSummary| op.state == "running" || Some(op.op) == own && op.age_ms.saturating_sub(op.took_ms) < SHOWN_MS;
    ops.iter().rev().filter(|op| op.kind == "roll").find(shown)
}

/// Returns the past events of an operation.
pub(super) async fn said(mut supervisor: Supervisor, op: u64) -> Vec<OpEvent> {
    let Ok(Ok(stream)) = timeout(PAGE_DEADLINE, supervisor.wait_op(OpId { op })).await else { return Vec::new() };
    let (mut stream, mut said) = (stream.into_inner(), Vec::new());
    while let Ok(Ok(Some(event))) = timeout_at(Instant::now() + SAID_WITHIN, stream.message()).await {
        let over = matches!(event.end, Some(op_event::End::Done(_)));
        said.push(event);
        if over {
            break;
        }
    }
    said
}

#[cfg(test)]
mod tests {
    use wk_proto::supervisor::v1::InstanceStatus;

    use super::*;

    fn status(generation: u64) -> Snapshot {
        let one = |name: &str| InstanceStatus { name: name.into(), generation, ..InstanceStatus::default() };
        Snapshot { instances: ["gateway@0", "worker.user@0", "worker.push@0"].map(one).to_vec(), ..Snapshot::default() }
    }

    #[test]
    fn clients_are_counted_through_the_life_of_a_gateway_and_beyond() {
        let page = |online, stopping| {
            let closed = "wk_gateway_conns_closed_total{reason=";
            let text = format!("# HELP x\napp_conn_count_total {online}\n{closed}\"peer\"}} 9\n{closed}\"stopping\"}} {stopping}\n");
            vec![("gateway@0".parse().unwrap(), text), ("api@0".parse().unwrap(), "app_conn_count_total 5\n".into())]
        };
        let before = Clients::of(&page(100, 3), &status(1));
        assert_eq!(before, Clients { online: 100, cut: 3, generation: 1 });
        assert_eq!(before.lost(&Clients::of(&page(90, 3), &status(1))), 0, "ten went by themselves");
        assert_eq!(before.lost(&Clients::of(&page(98, 5), &status(1))), 2);
        assert_eq!(before.lost(&Clients::of(&page(80, 0), &status(2))), 100, "the gateway was replaced");
        assert_eq!(read(&write(7, &before)), Some((7, before)));
        assert_eq!((read(""), read("1.2.x.4"), read("1.2.3.4.5")), (None, None, None));
    }

    #[test]
    fn steps_follow_what_the_operation_says() {
        let event = |instance: &str, text: &str| OpEvent { instance: instance.into(), text: text.into(), ..OpEvent::default() };
        let said = [event("worker.user@0", "stopping"), event("worker.user@0", "proved (1 of 2)"), event("worker.push@0", "stopping")];
        let op = OpSummary { op: 3, kind: "roll".into(), names: vec!["worker".into()], state: "running".into(), ..OpSummary::default() };
        let roll = Roll::new(&op, &said, &status(1));
        let steps: Vec<_> = roll.steps.iter().map(|step| (step.name.as_str(), step.class)).collect();
        assert_eq!(steps, [("worker.user@0", "done"), ("worker.push@0", "now")]);
        assert_eq!((roll.done(), roll.goes_on), (1, true));
    }

    #[test]
    fn an_upgrade_that_is_over_is_shown_to_who_began_it() {
        let op = |op, state: &str, age_ms| OpSummary { op, kind: "roll".into(), state: state.into(), age_ms, ..OpSummary::default() };
        let found = |ops: &[OpSummary], own| find(ops, own).map(|op| op.op);
        assert_eq!(found(&[op(1, "running", 5)], None), Some(1));
        assert_eq!(found(&[op(1, "done", 5)], None), None);
        assert_eq!(found(&[op(1, "done", 5)], Some(1)), Some(1));
        assert_eq!(found(&[op(1, "done", SHOWN_MS)], Some(1)), None);
    }
}
