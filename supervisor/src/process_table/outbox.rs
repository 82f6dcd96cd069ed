//! Collects the actions of a step.

use wk_types::InstanceName;

use super::op_queue::OpQueue;
use super::{Action, LineKind};

/// Actions that the engine has not fetched yet. They can only be appended, so their order is that of the decisions.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    actions: Vec<Action>,
}

impl Outbox {
    pub(super) fn push(&mut self, action: Action) {
        self.actions.push(action);
    }

    /// Reports one line about an operation as a whole.
    pub(super) fn op_text(&mut self, op: u64, text: String) {
        self.push(Action::OpText { op, instance: None, text });
    }

    /// Writes a line about an instance to the event log, and reports it to the operations that change the instance.
    pub(super) fn log(&mut self, ops: &OpQueue, instance: InstanceName, kind: LineKind, text: String) {
        for op in ops.for_instance(instance) {
            self.push(Action::OpText { op: op.id(), instance: Some(instance), text: text.clone() });
        }
        self.push(Action::LogInstance { instance, kind, text });
    }

    pub(super) fn len(&self) -> usize {
        self.actions.len()
    }

    pub(super) fn take(&mut self) -> Vec<Action> {
        std::mem::take(&mut self.actions)
    }
}
