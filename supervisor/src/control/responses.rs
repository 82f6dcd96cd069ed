//! Turns snapshots into responses.

use std::time::Duration;

use tonic::Response;
use wk_ctl::event_format::state_name;
use wk_ctl::names;
use wk_os::clock::millis;
use wk_proto::node::v1 as node;
use wk_proto::reasons;
use wk_proto::supervisor::v1 as pb;
use wk_types::InstanceName;

use super::ControlState;
use super::pool_status::{percent, pool_loads};
use crate::engine::Explanation;
use crate::observe::sampler::has_binary_changed;
use crate::observe::snapshot::Snapshot;
use crate::os::program_file;
use crate::process_table::backoff::delay;
use crate::process_table::cause::ProcessExit;
use crate::process_table::timing::StartTiming;
use crate::process_table::{CommandRefusal, InstanceView, LastExit, State, severity};
use crate::spec::NodeSpec;

/// Number of future restart delays to show.
const BACKOFF_DELAYS_SHOWN: u32 = 6;

/// Marks a ready daemon as degraded if one of its components does not work, and returns whether it did. Daemons that
/// require it are not affected. If a working component has a warning, the warning is shown and the daemon stays ready.
pub(super) fn apply_component_health(instance: &mut pb::InstanceStatus) -> bool {
    if instance.state() != node::State::Ready {
        return false;
    }
    let worst = instance.components.iter().filter(|c| !c.why.is_empty()).min_by_key(|c| c.serving);
    let Some(component) = worst else { return false };
    match instance.reason.take() {
        Some(fallback) if !instance.fallback.is_empty() => {
            let problem = component.reason.clone().unwrap_or_else(|| component.why.as_str().into());
            let reason = reasons::both(problem, fallback);
            instance.why = reason.to_string();
            instance.reason = Some(reason);
        }
        _ => {
            instance.why.clone_from(&component.why);
            instance.reason.clone_from(&component.reason);
        }
    }
    let degraded = !component.serving;
    if degraded {
        instance.set_state(node::State::Degraded);
    }
    degraded
}

/// Whether the names in a request select an instance. An empty list selects all.
pub(super) fn is_selected(patterns: &[String], name: InstanceName) -> bool {
    patterns.is_empty() || patterns.iter().any(|pattern| names::matches_instance(pattern, &name.to_string()))
}

impl ControlState {
    /// Builds the status of the node. CPU and memory values are measured now, or taken from a recent measurement.
    pub(super) fn status(&self, snapshot: &Snapshot, names: &[String]) -> pb::Snapshot {
        let age = snapshot.taken_at.elapsed();
        pb::Snapshot {
            up_ms: millis(self.started_at.elapsed()),
            instances: snapshot
                .instances
                .iter()
                .filter(|v| is_selected(names, v.name))
                .map(|v| self.instance_status(snapshot, v, age))
                .collect(),
            ops: snapshot.node_status.ops.iter().filter(|o| o.state != "done").cloned().collect(),
            containment: self.containment.clone(),
            pools: pool_loads(&snapshot.load.sample, &snapshot.node_status),
            ..snapshot.node_status.clone()
        }
    }

    pub(super) fn instance_status(
        &self,
        snapshot: &Snapshot,
        view: &InstanceView,
        age: Duration,
    ) -> pb::InstanceStatus {
        let sample = self.sampler.sample(view.pid, view.incarnation, view.state);
        let load = snapshot.load.workers.get(&view.name);
        let mut pending_restart = Vec::new();
        let installed = self.config.program_path(view.name.daemon);
        let is_rejected = view.fallback.as_ref().is_some_and(|f| f.rejected == program_file::id_at(&installed));
        if !is_rejected && has_binary_changed(view.pid, &installed) {
            pending_restart.push("binary".to_owned());
        }
        if snapshot.stale_instances.contains(&view.name) {
            pending_restart.push("configuration".to_owned());
        }
        pb::InstanceStatus {
            name: view.name.to_string(),
            state: view.state.into(),
            pid: view.pid,
            generation: view.generation,
            up_ms: if view.pid == 0 { 0 } else { millis(view.uptime + age) },
            restarts: view.restarts,
            last_restart_ms_ago: view.last_restart.map_or(0, |d| millis(d + age)),
            lease_restarts: view.lease_restarts,
            last_lease_restart_ms_ago: view.last_lease_restart.map_or(0, |d| millis(d + age)),
            why: view.reason.to_string(),
            reason: view.reason.to_field(),
            cpu_ms: sample.usage.cpu_ms,
            memory_bytes: sample.usage.memory_bytes,
            open_fds: sample.usage.open_fds,
            busy_percent: load.map(|load| percent(load.busy)),
            cpu_wait_percent: load.map(|load| percent(load.cpu_wait)),
            components: Vec::new(),
            crash_loop: view.crash_loop,
            held: view.on_hold,
            pending_restart,
            wanted: view.wanted,
            removed: view.is_removed,
            fds_max: sample.fds_max,
            memory_max: sample.memory_max,
            adopted: view.adopted,
            means: view.capabilities.mechanism.clone(),
            means_why: view.capabilities.fallback_reason.clone(),
            lacks_requirement: Some(view.lacks_requirement),
            waits_for: view.waits_for.map_or_else(String::new, |name| name.to_string()),
            next_attempt_ms: view.next_attempt.map(|d| millis(d.saturating_sub(age))),
            waits_for_nodes: view.waits_externally,
            fallback: view.fallback.as_ref().map_or_else(String::new, |fallback| fallback.version.clone()),
        }
    }

    pub(super) fn why_reply(&self, snapshot: &Snapshot, explanation: &Explanation) -> pb::WhyReply {
        let Some(view) = explanation.chain.first() else { return pb::WhyReply::default() };
        let next_crash = view.weighted_crashes + 1;
        pb::WhyReply {
            code: 0,
            message: String::new(),
            instance: Some(self.instance_status(snapshot, view, Duration::ZERO)),
            chain: explanation.chain.iter().map(why_link).collect(),
            last_exit: view
                .last_exit
                .as_ref()
                .map(|exit| last_exit_to_proto(exit, explanation.last_exit_age.unwrap_or_default())),
            log_tail: wk_ctl::log_files::tail(&self.config.log_path(view.name), explanation.log_start),
            last_crash: wk_ctl::crash_report::read(&self.config.log_path(view.name)),
            backoff_ms: (next_crash..next_crash + BACKOFF_DELAYS_SHOWN)
                .map(|n| millis(delay(&explanation.backoff, n)))
                .collect(),
            backoff_jitter: Some(explanation.backoff.jitter.0),
            backoff_reset_ms: Some(millis(explanation.backoff.reset_after.0)),
            crashes: view.weighted_crashes,
            next_attempt_ms: view.next_attempt.map(millis),
            cause: view.failure.map_or_else(String::new, |cause| cause.name().to_owned()),
        }
    }
}

fn why_link(view: &InstanceView) -> pb::WhyLink {
    pb::WhyLink { name: view.name.to_string(), state: state_name(view.state.into()), why: view.reason.to_string() }
}

/// Graph of requirements. Each daemon has the state of its worst slot.
pub(crate) fn graph(node_spec: &NodeSpec, instances: &[InstanceView]) -> pb::GraphReply {
    let nodes = node_spec.daemons.iter().map(|(daemon, daemon_spec)| {
        let slots: Vec<&InstanceView> = instances.iter().filter(|v| v.name.daemon == *daemon).collect();
        let ready = slots.iter().filter(|v| v.state == State::Ready).count();
        let worst = slots.iter().map(|v| v.state).max_by_key(|state| severity(*state)).unwrap_or(State::Down);
        pb::GraphNode {
            daemon: daemon.name().into(),
            requires: daemon_spec.requires.iter().map(|d| d.name().to_owned()).collect(),
            required: daemon_spec.required,
            slots: u32::try_from(slots.len()).unwrap_or(u32::MAX),
            ready: u32::try_from(ready).unwrap_or(u32::MAX),
            state: state_name(worst.into()),
        }
    });
    pb::GraphReply { nodes: nodes.collect() }
}

/// Times of the last start and of the recorded full starts, latest first.
pub(super) fn start_timings(snapshot: &Snapshot) -> Vec<pb::Timing> {
    let mut timings: Vec<pb::Timing> = snapshot.start_history.iter().map(StartTiming::to_proto).collect();
    // Only starts of the whole node are recorded, so add the last start if it was a partial one. There is no last start
    // until this supervisor has completed one.
    if let Some(last) = snapshot.node_status.timing.as_ref().filter(|last| timings.first() != Some(last)) {
        timings.insert(0, last.clone());
    }
    timings
}

fn last_exit_to_proto(last_exit: &LastExit, ago: Duration) -> pb::LastExit {
    let (code, signal, core) = match last_exit.exit {
        ProcessExit::Code(code) => (Some(code), None, false),
        ProcessExit::Signal { signal, core } => (None, Some(signal), core),
        ProcessExit::OutOfMemory => (None, Some(9), false),
        ProcessExit::Unknown => (None, None, false),
    };
    let up_ms = millis(last_exit.uptime);
    let ago_ms = millis(ago);
    let text = last_exit.text();
    let from_outside = last_exit.is_from_outside();
    pb::LastExit { generation: last_exit.generation, code, signal, core, up_ms, ago_ms, text, from_outside }
}

pub(crate) fn plan_response(planned: Result<pb::PlanReply, CommandRefusal>) -> pb::PlanReply {
    planned.unwrap_or_else(|refusal| pb::PlanReply {
        code: refusal.code(),
        message: refusal.message,
        ..Default::default()
    })
}

pub(super) fn command_response(result: Result<String, CommandRefusal>) -> Response<pb::CommandReply> {
    let (code, message) = result.map_or_else(|refusal| (refusal.code(), refusal.message), |message| (0, message));
    Response::new(pb::CommandReply { code, message })
}

pub(super) fn reload_response(result: Result<pb::ReloadReply, CommandRefusal>) -> pb::ReloadReply {
    result.unwrap_or_else(|refusal| pb::ReloadReply {
        code: refusal.code(),
        message: refusal.message,
        ..Default::default()
    })
}

pub(super) fn refusal_event(refusal: CommandRefusal) -> pb::OpEvent {
    let end = pb::OpEnd { code: refusal.code(), message: refusal.message.clone(), ..Default::default() };
    pb::OpEvent { text: refusal.message, end: Some(pb::op_event::End::Done(end)), ..Default::default() }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn failing_component_degrades_ready_daemon() {
        let instance = |name: &str, state: node::State, reason: &str| {
            let component =
                pb::Component { name: "wk.part".into(), serving: reason.is_empty(), why: reason.into(), reason: None };
            pb::InstanceStatus {
                name: name.into(),
                state: state.into(),
                components: vec![component],
                ..Default::default()
            }
        };
        let warning = pb::Component {
            name: "wk.part".into(),
            serving: true,
            why: "the certificate ends soon".into(),
            reason: None,
        };
        let mut instances = [
            instance("cluster@0", node::State::Ready, "the disk of /srv is full"),
            instance("api@0", node::State::Ready, ""),
            pb::InstanceStatus { components: vec![warning], ..instance("gateway@1", node::State::Ready, "") },
            instance("gateway@0", node::State::Starting, "not yet"),
        ];
        let degraded = instances.each_mut().map(apply_component_health);
        let actual: Vec<_> = instances.iter().map(|i| (i.state(), i.why.as_str())).collect();
        let warned = (node::State::Ready, "the certificate ends soon");
        let expected = [
            (node::State::Degraded, "the disk of /srv is full"),
            (node::State::Ready, ""),
            warned,
            (node::State::Starting, ""),
        ];
        assert_eq!((actual, degraded), (expected.to_vec(), [true, false, false, false]));
    }

    #[test]
    fn partial_start_does_not_hide_recorded_starts() {
        let start = |ms| StartTiming { total: Duration::from_millis(ms), ..StartTiming::default() };
        let snapshot = |last: Option<u64>, recorded: &[u64]| Snapshot {
            node_status: pb::Snapshot { timing: last.map(|ms| start(ms).to_proto()), ..Default::default() },
            start_history: Arc::new(recorded.iter().map(|ms| start(*ms)).collect()),
            ..Snapshot::empty()
        };
        let shown = |last, recorded: &[u64]| {
            start_timings(&snapshot(last, recorded)).iter().map(|t| t.total_us / 1000).collect::<Vec<_>>()
        };
        assert_eq!(shown(Some(9), &[9, 8, 7]), [9, 8, 7], "the last start was of the whole node");
        assert_eq!(shown(Some(2), &[9, 8, 7]), [2, 9, 8, 7], "it was a partial start");
        assert_eq!(shown(None, &[9, 8]), [9, 8], "no start has completed yet");
        assert_eq!(shown(Some(2), &[]), [2]);
    }
}
