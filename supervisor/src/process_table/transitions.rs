//! Turns changes of state into events: instance, old state, new state, reason.

use wk_ctl::event_format::state_name;
use wk_proto::supervisor::v1 as pb;
use wk_types::InstanceName;

use super::backoff::Time;
use super::cause::{FailureCause, ProcessExit};
use super::demand::Demand;
use super::event_cause::EventCause;
use super::instances::Instances;
use super::outbox::Outbox;
use super::views::Viewer;
use super::{Action, InactiveState, Instance, OpKind, State};

pub(super) struct TransitionReporter<'a> {
    pub(super) demand: &'a Demand,
    pub(super) accepts_clients: bool,
    pub(super) instances: &'a mut Instances,
    pub(super) outbox: &'a mut Outbox,
}

impl TransitionReporter<'_> {
    /// Reports every instance whose state has changed since the last report.
    pub(super) fn report_all(&mut self, now: Time) {
        let names: Vec<InstanceName> = self.instances.names().collect();
        for name in names {
            self.report(now, name);
        }
    }

    /// Reports one instance now, before the next step changes its state again.
    pub(super) fn report(&mut self, now: Time, name: InstanceName) {
        let viewer = Viewer { demand: self.demand, instances: self.instances, accepts_clients: self.accepts_clients };
        let Some(instance) = self.instances.existing(name) else { return };
        let to = viewer.state(instance);
        if instance.reported_state == to {
            return;
        }
        let cause = self.transition_cause(instance, to);
        let (_, reason) = viewer.describe(now, instance);
        let details = match instance.failure() {
            Some(&FailureCause::Exit(ProcessExit::Signal { signal, .. })) => {
                Some(pb::EventDetails { signal, ..Default::default() })
            }
            _ => None,
        };
        self.outbox.push(transition_action(instance, to, cause, reason.text, details));
        if let Some(instance) = self.instances.existing_mut(name) {
            instance.reported_state = to;
        }
    }

    fn transition_cause(&self, instance: &Instance, to: State) -> EventCause {
        if let InactiveState::Backoff { cause, .. } | InactiveState::Failed(cause) = &instance.inactive_state
            && let State::Backoff | State::Failed = to
        {
            return EventCause::for_crash(cause);
        }
        if let Some(cause) = instance.termination().and_then(|t| t.cause.as_ref()) {
            return EventCause::for_crash(cause);
        }
        match to {
            State::Down if self.demand.marks.is_on_hold(instance.name) => EventCause::Command,
            State::Exited => EventCause::for_crash(&FailureCause::Exit(ProcessExit::Code(0))),
            State::Down => EventCause::Stop,
            State::Waiting | State::Blocked => EventCause::Dependency,
            State::Spawning | State::Starting => EventCause::Start,
            State::Ready => EventCause::Serving,
            State::Degraded if instance.is_ready() => EventCause::Dependency,
            State::Degraded => EventCause::NotServing,
            State::Suspect => EventCause::LivenessMissed,
            State::Stopping => EventCause::Deadline,
            State::Stuck => EventCause::NotKillable,
            // The instance is draining or has crashed.
            _ => match self.demand.ops.for_instance(instance.name).next().map(super::Op::kind) {
                Some(OpKind::Start) => EventCause::Rollback,
                Some(kind) => EventCause::for_op(kind),
                None => EventCause::Stop,
            },
        }
    }
}

/// Reports that an instance is gone because its slot was removed.
pub(super) fn report_removed(instance: &Instance, outbox: &mut Outbox) {
    if instance.reported_state != State::Down {
        outbox.push(transition_action(instance, State::Down, EventCause::Scale, "worker removed".into(), None));
    }
}

/// Event for an instance that entered another state.
fn transition_action(
    instance: &Instance,
    to: State,
    cause: EventCause,
    text: String,
    details: Option<pb::EventDetails>,
) -> Action {
    Action::ReportTransition(Box::new(pb::Event {
        kind: "state".into(),
        instance: instance.name.to_string(),
        generation: instance.generation,
        from: state_name(instance.reported_state.into()),
        to: state_name(to.into()),
        cause: cause.name().into(),
        text,
        details,
        ..Default::default()
    }))
}
