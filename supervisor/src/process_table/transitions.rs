//! Turns changes of state into events: instance, old state, new state, reason.

use wk_ctl::event_format::state_name;
use wk_proto::supervisor::v1 as pb;
use wk_types::InstanceName;

use super::{Action, InactiveState, Instance, OpKind, ProcessTable, State};
use crate::process_table::backoff::Time;
use crate::process_table::cause::{FailureCause, ProcessExit};
use crate::process_table::event_cause::EventCause;

impl ProcessTable {
    /// Reports every instance whose state has changed since the last report.
    pub(super) fn report_transitions(&mut self, now: Time) {
        for name in self.names() {
            self.report_transition(now, name);
        }
    }

    /// Reports one instance now, before the next step changes its state again.
    pub(super) fn report_transition(&mut self, now: Time, name: InstanceName) {
        let Some(instance) = self.instances.get(&name) else { return };
        let from = instance.reported_state;
        let to = self.state(now, instance);
        if from == to {
            return;
        }
        let cause = self.transition_cause(instance, to);
        let generation = instance.generation;
        let text = self.view(now, name).map(|v| v.reason.text).unwrap_or_default();
        let details = match instance.failure() {
            Some(&FailureCause::Exit(ProcessExit::Signal { signal, .. })) => {
                Some(pb::EventDetails { signal, ..Default::default() })
            }
            _ => None,
        };
        if let Some(instance) = self.instances.get_mut(&name) {
            instance.reported_state = to;
        }
        self.actions.push(transition_action(name, generation, [from, to], cause, text, details));
    }

    /// Reports that an instance is gone because its slot was removed.
    pub(super) fn report_removed(&mut self, name: InstanceName, generation: u64, from: State) {
        if from != State::Down {
            self.actions.push(transition_action(
                name,
                generation,
                [from, State::Down],
                EventCause::Scale,
                "worker removed".into(),
                None,
            ));
        }
    }

    fn transition_cause(&self, instance: &Instance, to: State) -> EventCause {
        if let InactiveState::Backoff { cause, .. } | InactiveState::Failed(cause) = &instance.inactive_state
            && let State::Backoff | State::Failed = to
        {
            return EventCause::for_crash(cause);
        }
        let termination = instance.process.as_ref().and_then(|p| p.termination.as_ref());
        if let Some(cause) = termination.and_then(|t| t.cause.as_ref()) {
            return EventCause::for_crash(cause);
        }
        match to {
            State::Down if self.on_hold.contains(&instance.name) => EventCause::Command,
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
            _ => match self.ops.for_instance(instance.name).next().map(super::Op::kind) {
                Some(OpKind::Start) => EventCause::Rollback,
                Some(kind) => EventCause::for_op(kind),
                None => EventCause::Stop,
            },
        }
    }
}

/// Event for an instance that entered another state.
fn transition_action(
    name: InstanceName,
    generation: u64,
    [from, to]: [State; 2],
    cause: EventCause,
    text: String,
    details: Option<pb::EventDetails>,
) -> Action {
    Action::ReportTransition(Box::new(pb::Event {
        kind: "state".into(),
        instance: name.to_string(),
        generation,
        from: state_name(from.into()),
        to: state_name(to.into()),
        cause: cause.name().into(),
        text,
        details,
        ..Default::default()
    }))
}
