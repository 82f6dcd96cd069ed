//! Turns changes of state into events: instance, old state, new state, reason.

use wk_ctl::words::state_name;
use wk_proto::supervisor::v1 as pb;
use wk_types::InstanceName;

use super::{Action, Instance, Kind, Rest, State, Table};
use crate::observe::events::Cause;
use crate::table::backoff::Time;

impl Table {
    /// Reports every instance whose state has changed since the last report.
    pub(super) fn observe(&mut self, now: Time) {
        for name in self.names() {
            self.observe_one(now, name);
        }
    }

    /// Reports one instance now, before the next step changes its state again.
    pub(super) fn observe_one(&mut self, now: Time, name: InstanceName) {
        let Some(instance) = self.instances.get(&name) else { return };
        let (from, to) = (instance.seen, self.state(now, instance));
        if from == to {
            return;
        }
        let (cause, generation) = (self.cause_of(instance, to), instance.generation);
        let text = self.view(now, name).map(|v| v.why).unwrap_or_default();
        if let Some(instance) = self.instances.get_mut(&name) {
            instance.seen = to;
        }
        self.out.push(moved(name, generation, [from, to], cause, text));
    }

    /// Reports that an instance is gone because its slot was removed.
    pub(super) fn removed(&mut self, name: InstanceName, generation: u64, from: State) {
        if from != State::Down {
            self.out.push(moved(name, generation, [from, State::Down], Cause::Scale, "worker removed".into()));
        }
    }

    fn cause_of(&self, instance: &Instance, to: State) -> Cause {
        if let (Rest::Backoff { cause, .. } | Rest::Failed(cause), State::Backoff | State::Failed) = (&instance.rest, to) {
            return Cause::of(cause);
        }
        let ending = instance.run.as_ref().and_then(|r| r.ending.as_ref());
        if let Some(cause) = ending.and_then(|e| e.cause.as_ref()) {
            return Cause::of(cause);
        }
        match to {
            State::Down if self.held.contains(&instance.name) => Cause::Command,
            State::Exited => Cause::of(&crate::table::cause::Cause::Exit(crate::table::cause::Exit::Code(0))),
            State::Down => Cause::Stop,
            State::Waiting | State::Blocked => Cause::Dependency,
            State::Spawning | State::Starting => Cause::Start,
            State::Ready => Cause::Serving,
            State::Degraded if instance.ready() => Cause::Dependency,
            State::Degraded => Cause::NotServing,
            State::Suspect => Cause::LivenessMissed,
            State::Stopping => Cause::Deadline,
            State::Stuck => Cause::NotKillable,
            // The instance is draining or has crashed.
            _ => match self.ops.of(instance.name).next().map(super::Op::kind) {
                Some(Kind::Start) => Cause::Rollback,
                Some(kind) => Cause::of_op(kind),
                None => Cause::Stop,
            },
        }
    }
}

/// Event for an instance that entered another state.
fn moved(name: InstanceName, generation: u64, [from, to]: [State; 2], cause: Cause, text: String) -> Action {
    Action::Moved(Box::new(pb::Event {
        kind: "state".into(),
        instance: name.to_string(),
        generation,
        from: state_name(from.into()),
        to: state_name(to.into()),
        cause: cause.name().into(),
        text,
        ..Default::default()
    }))
}
