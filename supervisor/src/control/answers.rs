//! Turns snapshots into replies.

use std::time::Duration;

use tonic::Response;
use wk_ctl::names;
use wk_ctl::words::state_name;
use wk_proto::node::v1 as node;
use wk_proto::supervisor::v1 as pb;

use super::Shared;
use crate::engine::{Snapshot, Why};
use crate::observe::sample::binary_changed;
use crate::observe::timing::Timing;
use crate::spec::Spec;
use crate::table::backoff::delay;
use crate::table::cause::Exit;
use crate::table::{InstanceView, LastEnd, Refusal, State, severity};

/// Number of future restart pauses to show.
const PAUSES_SHOWN: u32 = 6;

pub(super) fn millis(d: Duration) -> u64 {
    u64::try_from(d.as_millis()).unwrap_or(u64::MAX)
}

/// Marks a ready daemon as degraded if one of its components does not work, and returns whether it did. Daemons that require it are not
/// affected. If a working component has a warning, the warning is shown and the daemon stays ready.
pub(super) fn add_trouble(instance: &mut pb::InstanceStatus) -> bool {
    let said = instance.components.iter().filter(|c| !c.why.is_empty()).min_by_key(|c| c.serving);
    let Some(part) = said.filter(|_| instance.state() == node::State::Ready) else { return false };
    instance.why.clone_from(&part.why);
    let degraded = !part.serving;
    if degraded {
        instance.set_state(node::State::Degraded);
    }
    degraded
}

impl Shared {
    /// Builds the status of the node. CPU and memory values are measured now, or taken from a recent measurement.
    pub(super) fn status(&self, snapshot: &Snapshot, names: &[String]) -> pb::Snapshot {
        let wanted = |v: &&InstanceView| names.is_empty() || names.iter().any(|n| names::means(n, &v.name.to_string()));
        let age = snapshot.taken.elapsed();
        pb::Snapshot {
            up_ms: millis(self.began.elapsed()),
            instances: snapshot.instances.iter().filter(wanted).map(|v| self.instance(snapshot, v, age)).collect(),
            ops: snapshot.node.ops.iter().filter(|o| o.state != "done").cloned().collect(),
            containment: self.containment.clone(),
            ..snapshot.node.clone()
        }
    }

    pub(super) fn instance(&self, snapshot: &Snapshot, view: &InstanceView, age: Duration) -> pb::InstanceStatus {
        let sample = self.sampler.of(view.pid, view.incarnation, view.state);
        let mut pending_restart = Vec::new();
        if binary_changed(view.pid, &self.config.exe(view.name.daemon)) {
            pending_restart.push("binary".to_owned());
        }
        if snapshot.behind.contains(&view.name) {
            pending_restart.push("configuration".to_owned());
        }
        pb::InstanceStatus {
            name: view.name.to_string(),
            state: view.state.into(),
            pid: view.pid,
            generation: view.generation,
            up_ms: if view.pid == 0 { 0 } else { millis(view.up + age) },
            restarts: view.restarts,
            last_restart_ms_ago: view.last_restart.map_or(0, |d| millis(d + age)),
            why: view.why.clone(),
            cpu_ms: sample.usage.cpu_ms,
            memory_bytes: sample.usage.memory_bytes,
            open_fds: sample.usage.open_fds,
            components: Vec::new(),
            crash_loop: view.crash_loop,
            held: view.held,
            pending_restart,
            wanted: view.wanted,
            fds_max: sample.fds_max,
            memory_max: sample.memory_max,
            adopted: view.adopted,
            means: view.means.means.clone(),
            means_why: view.means.means_why.clone(),
        }
    }

    pub(super) fn why(&self, snapshot: &Snapshot, why: &Why) -> pb::WhyReply {
        let Some(view) = why.chain.first() else { return pb::WhyReply::default() };
        let link = |v: &InstanceView| pb::WhyLink { name: v.name.to_string(), state: state_name(v.state.into()), why: v.why.clone() };
        let next = view.crashes + 1;
        pb::WhyReply {
            code: 0,
            message: String::new(),
            instance: Some(self.instance(snapshot, view, Duration::ZERO)),
            chain: why.chain.iter().map(link).collect(),
            last_exit: view.last_end.as_ref().map(|end| last_exit(end, why.last_end_ago.unwrap_or_default())),
            log_tail: crate::observe::logs::tail(&self.config.log_path(view.name), why.log_from),
            backoff_ms: (next..next + PAUSES_SHOWN).map(|n| millis(delay(&why.backoff, n))).collect(),
            backoff_jitter: Some(why.backoff.jitter.0),
            backoff_reset_ms: Some(millis(why.backoff.reset_after.0)),
            crashes: view.crashes,
            next_attempt_ms: view.next_attempt.map(millis),
        }
    }
}

/// Graph of requirements. Each daemon has the state of its worst slot.
pub(crate) fn graph(spec: &Spec, instances: &[InstanceView]) -> pb::GraphReply {
    let nodes = spec.daemons.iter().map(|(daemon, spec)| {
        let slots: Vec<&InstanceView> = instances.iter().filter(|v| v.name.daemon == *daemon).collect();
        let ready = slots.iter().filter(|v| v.state == State::Ready).count();
        let worst = slots.iter().map(|v| v.state).max_by_key(|state| severity(*state)).unwrap_or(State::Down);
        pb::GraphNode {
            daemon: daemon.name().into(),
            requires: spec.requires.iter().map(|d| d.name().to_owned()).collect(),
            required: spec.required,
            slots: u32::try_from(slots.len()).unwrap_or(u32::MAX),
            ready: u32::try_from(ready).unwrap_or(u32::MAX),
            state: state_name(worst.into()),
        }
    });
    pb::GraphReply { nodes: nodes.collect() }
}

/// Times of the last start and of the recorded full starts, latest first.
pub(super) fn starts(snapshot: &Snapshot) -> Vec<pb::Timing> {
    let mut starts: Vec<pb::Timing> = snapshot.starts.iter().map(Timing::to_proto).collect();
    // Only starts of the whole node are recorded, so add the last start if it was a partial one. There is no last start until this
    // supervisor has completed one.
    if let Some(last) = snapshot.node.timing.as_ref().filter(|last| starts.first() != Some(last)) {
        starts.insert(0, last.clone());
    }
    starts
}

fn last_exit(end: &LastEnd, ago: Duration) -> pb::LastExit {
    let (code, signal, core) = match end.exit {
        Exit::Code(code) => (Some(code), None, false),
        Exit::Signal { signal, core } => (None, Some(signal), core),
        Exit::OutOfMemory => (None, Some(9), false),
        Exit::Unknown => (None, None, false),
    };
    let (up_ms, ago_ms) = (millis(end.up), millis(ago));
    pb::LastExit { generation: end.generation, code, signal, core, up_ms, ago_ms, text: end.text() }
}

pub(crate) fn plan(planned: Result<pb::PlanReply, Refusal>) -> pb::PlanReply {
    planned.unwrap_or_else(|refusal| pb::PlanReply { code: refusal.code(), message: refusal.message, ..Default::default() })
}

pub(super) fn done(answer: Result<String, Refusal>) -> Response<pb::CommandReply> {
    let (code, message) = answer.map_or_else(|refusal| (refusal.code(), refusal.message), |message| (0, message));
    Response::new(pb::CommandReply { code, message })
}

pub(super) fn reloaded(answer: Result<pb::ReloadReply, Refusal>) -> pb::ReloadReply {
    answer.unwrap_or_else(|refusal| pb::ReloadReply { code: refusal.code(), message: refusal.message, ..Default::default() })
}

pub(super) fn refused(refusal: Refusal) -> pb::OpEvent {
    let end = pb::OpEnd { code: refusal.code(), message: refusal.message.clone(), ..Default::default() };
    pb::OpEvent { text: refusal.message, end: Some(pb::op_event::End::Done(end)), ..Default::default() }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn a_ready_daemon_with_a_part_that_does_not_work_is_degraded_and_says_why() {
        let instance = |name: &str, state: node::State, why: &str| {
            let part = pb::Component { name: "wk.part".into(), serving: why.is_empty(), why: why.into() };
            pb::InstanceStatus { name: name.into(), state: state.into(), components: vec![part], ..Default::default() }
        };
        let warning = pb::Component { name: "wk.part".into(), serving: true, why: "the certificate ends soon".into() };
        let mut instances = [
            instance("cluster@0", node::State::Ready, "the disk of /srv is full"),
            instance("api@0", node::State::Ready, ""),
            pb::InstanceStatus { components: vec![warning], ..instance("gateway@1", node::State::Ready, "") },
            instance("gateway@0", node::State::Starting, "not yet"),
        ];
        let degraded = instances.each_mut().map(add_trouble);
        let said: Vec<_> = instances.iter().map(|i| (i.state(), i.why.as_str())).collect();
        let warned = (node::State::Ready, "the certificate ends soon");
        let wanted = [(node::State::Degraded, "the disk of /srv is full"), (node::State::Ready, ""), warned, (node::State::Starting, "")];
        assert_eq!((said, degraded), (wanted.to_vec(), [true, false, false, false]));
    }

    #[test]
    fn no_start_is_lost_behind_a_newer_one_of_single_daemons() {
        let start = |ms| Timing { total: Duration::from_millis(ms), ..Timing::default() };
        let snapshot = |last: Option<u64>, kept: &[u64]| Snapshot {
            node: pb::Snapshot { timing: last.map(|ms| start(ms).to_proto()), ..Default::default() },
            starts: Arc::new(kept.iter().map(|ms| start(*ms)).collect()),
            ..Snapshot::empty()
        };
        let shown = |last, kept: &[u64]| starts(&snapshot(last, kept)).iter().map(|t| t.total_us / 1000).collect::<Vec<_>>();
        assert_eq!(shown(Some(9), &[9, 8, 7]), [9, 8, 7], "the last start was of the whole node");
        assert_eq!(shown(Some(2), &[9, 8, 7]), [2, 9, 8, 7], "it was a partial start");
        assert_eq!(shown(None, &[9, 8]), [9, 8], "no start has completed yet");
        assert_eq!(shown(Some(2), &[]), [2]);
    }
}
