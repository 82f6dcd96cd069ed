//! Decides when the node accepts clients, and tells the daemons.

use super::Action;
use super::demand::Demand;
use super::instances::Instances;
use super::outbox::Outbox;

/// INVARIANT: a process accepts clients only while the node does.
#[derive(Debug)]
pub(super) struct Admission {
    accepts_clients: bool,
}

impl Admission {
    pub(super) fn new(accepts_clients: bool) -> Self {
        Self { accepts_clients }
    }

    pub(super) fn accepts_clients(&self) -> bool {
        self.accepts_clients
    }

    /// Allows clients when all required daemons are ready for the first time. Processes that start later are told to
    /// accept clients as soon as they are ready.
    pub(super) fn allow_clients(&mut self, demand: &Demand, instances: &mut Instances, outbox: &mut Outbox) {
        if demand.ops.is_taking_node_down() {
            return;
        }
        self.accepts_clients = self.accepts_clients || demand.all_required_ready(instances);
        if !self.accepts_clients {
            return;
        }
        for instance in instances.iter_mut() {
            let is_client_facing = demand.spec.daemons.get(&instance.name.daemon).is_some_and(|s| s.is_client_facing);
            if is_client_facing
                && let Some(process) = &mut instance.process
                && process.is_ready()
                && !process.accepts_clients
            {
                process.accepts_clients = true;
                outbox.push(Action::AllowClients(instance.name, instance.generation));
            }
        }
    }

    /// Stops accepting clients. After a stop, the next start allows them again.
    pub(super) fn disallow_clients(&mut self, instances: &mut Instances) {
        self.accepts_clients = false;
        for process in instances.iter_mut().filter_map(|i| i.process.as_mut()) {
            process.accepts_clients = false;
        }
    }

    pub(super) fn check_invariants(&self, instances: &Instances) -> Result<(), String> {
        match instances.iter().find(|i| i.process.as_ref().is_some_and(|p| p.accepts_clients)) {
            Some(instance) if !self.accepts_clients => {
                Err(format!("{} accepts clients, but the node does not", instance.name))
            }
            _ => Ok(()),
        }
    }
}
