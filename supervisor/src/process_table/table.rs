//! The table itself. It owns the parts, lends them to the handlers, and fixes the order in which these run.
//!
//! Only this module and its children see the fields of the table. The parts and handlers are its siblings.

use std::collections::{BTreeMap, BTreeSet};

use wk_proto::node::v1 as node;
use wk_proto::supervisor::v1::PlanReply;
use wk_telemetry::report_broken_invariant;
use wk_types::{Daemon, InstanceName};

use super::admission::Admission;
use super::autoscale::{Autoscaler, ScaleConditions};
use super::backoff::Time;
use super::bucket_ownership::{BucketMover, BucketOwners};
use super::crash_loop::CrashLoopMonitor;
use super::deadlines::{self, DeadlineHandler};
use super::demand::Demand;
use super::exit::{ExitHandler, ExitReport};
use super::instances::Instances;
use super::marks::InstanceMarks;
use super::op_queue::OpQueue;
use super::outbox::Outbox;
use super::plan::{Planner, StartEstimates};
use super::pool_load::LoadSample;
use super::pool_sizes::PoolSizes;
use super::process_events::EventHandler;
use super::reconcile::{self, Reconciler};
use super::restart_limiter::RestartLimiter;
use super::surge::surge_slots;
use super::timing::StartTiming;
use super::transitions::TransitionReporter;
use super::unready_restart::{self, UnreadyHandler};
use super::validation::Validator;
use super::views::Viewer;
use super::{
    Action, CommandRefusal, InactiveState, Instance, InstanceView, NodeState, Op, OpKind, ProcessEvent, ProgramHistory,
    QueuedRequest, Request, blockers, fallback, reexec,
};
use crate::spec::NodeSpec;

mod commands;
mod operations;
mod programs;
mod restore;

/// Desired and actual state of the node.
#[derive(Debug)]
pub struct ProcessTable {
    demand: Demand,
    instances: Instances,
    admission: Admission,
    autoscaler: Autoscaler,
    restart_limiter: RestartLimiter,
    crash_loops: CrashLoopMonitor,
    programs: ProgramHistory,
    /// Timing of the last completed start.
    timing: Option<StartTiming>,
    load: LoadSample,
    outbox: Outbox,
}

/// Events and time.
impl ProcessTable {
    /// Creates the table of a node that is down. `epoch`: first epoch of the node table; `seed`: for the jitter of the
    /// backoff.
    pub fn new(spec: NodeSpec, slots: BTreeMap<Daemon, u16>, epoch: u64, seed: u64) -> Self {
        let demand = Demand {
            pool_sizes: PoolSizes::new(slots, spec.pool_maxima.clone()),
            spec,
            marks: InstanceMarks::default(),
            owners: BucketOwners::new(epoch),
            ops: OpQueue::new(1),
        };
        let mut table = Self {
            demand,
            instances: Instances::default(),
            admission: Admission::new(false),
            autoscaler: Autoscaler::default(),
            restart_limiter: RestartLimiter::new(seed),
            crash_loops: CrashLoopMonitor::default(),
            programs: ProgramHistory::default(),
            timing: None,
            load: LoadSample::default(),
            outbox: Outbox::default(),
        };
        table.create_stopped_slots();
        table
    }

    /// Gives each pool its wanted size without a move of buckets, and marks all instances as stopped. Only for a node
    /// that is down.
    fn create_stopped_slots(&mut self) {
        self.demand.owners.reset(&self.demand.spec, &self.demand.pool_sizes);
        self.add_slots();
        self.demand.marks.stop(self.instances.names());
    }

    /// Creates the slots that are needed but missing. Returns their names.
    fn add_slots(&mut self) -> BTreeSet<InstanceName> {
        self.instances.add_slots(self.demand.slot_limits())
    }

    /// Applies one event of one generation and returns the actions. Events of other generations are ignored.
    pub fn step(&mut self, now: Time, name: InstanceName, generation: u64, event: ProcessEvent) -> Vec<Action> {
        self.apply_event(now, name, generation, event);
        self.tick(now)
    }

    /// Applies one of several events that arrived together. The next [`Self::tick`] returns the actions for all of
    /// them.
    pub fn apply_event(&mut self, now: Time, name: InstanceName, generation: u64, event: ProcessEvent) {
        if self.instances.get(name).is_none_or(|i| i.generation != generation) {
            return;
        }
        // First report the state that the previous event caused, because this event may change the state again.
        self.transition_reporter().report(now, name);
        let report = match event {
            ProcessEvent::SpawnFailed(cause) => {
                self.exit_handler(name).map(|mut handler| handler.on_spawn_failed(now, cause))
            }
            ProcessEvent::Exited(exit) => self.exit_handler(name).and_then(|mut handler| handler.on_exit(now, exit)),
            event => {
                if let Some(instance) = self.instances.existing_mut(name) {
                    EventHandler { demand: &self.demand, outbox: &mut self.outbox }.handle(now, instance, event);
                }
                None
            }
        };
        if let Some(report) = report {
            self.record_exit(now, name, &report);
        }
    }

    fn record_exit(&mut self, now: Time, name: InstanceName, report: &ExitReport) {
        for op in self.demand.ops.for_instance_mut(name) {
            op.on_exit(name, report);
        }
        if report.failure.is_some() {
            self.fallback_handler().on_crash(name, report);
        }
        // Report a backoff or a failure at once, because the next tick may already start a new process.
        if self.instances.existing(name).is_some_and(|i| i.inactive_state != InactiveState::Idle) {
            self.transition_reporter().report(now, name);
        }
    }

    /// Handles a report that a connection to this instance makes no progress. Probes the instance, unless the report is
    /// about an earlier process.
    pub fn on_stall_report(&mut self, name: InstanceName, incarnation: u64) {
        let name = InstanceName { daemon: self.demand.spec.host_for(name.daemon), ..name };
        if let Some(instance) = self.instances.get_mut(name)
            && instance.process.as_ref().is_some_and(|p| p.incarnation == incarnation)
        {
            EventHandler { demand: &self.demand, outbox: &mut self.outbox }.probe(instance);
        }
    }

    /// Records the load of the last interval. The engine calls this about once a second, and then [`Self::tick`].
    pub fn on_load_sample(&mut self, now: Time, sample: LoadSample) {
        let conditions = ScaleConditions {
            demand: &self.demand,
            instances: &self.instances,
            programs: &self.programs,
            accepts_clients: self.admission.accepts_clients(),
        };
        if let Some(request) = self.autoscaler.on_sample(now, &sample, conditions) {
            self.outbox.push(Action::Autoscale(Box::new(request)));
        }
        self.load = sample;
    }

    /// Records that shards move between nodes, as in a drain or a failover. Automatic scales would delay that.
    pub fn on_cluster_change(&mut self, now: Time) {
        self.autoscaler.on_cluster_change(now);
        self.cancel_automatic_scales("a change in the cluster");
    }

    /// Records whether the cluster is in a failover. No buckets move meanwhile.
    pub fn set_failing_over(&mut self, is_failing_over: bool) {
        self.demand.owners.set_failing_over(is_failing_over);
    }

    pub fn is_failing_over(&self) -> bool {
        self.demand.owners.is_failing_over()
    }

    /// Whether buckets are moving, or wait for the next attempt.
    pub fn has_bucket_move(&self) -> bool {
        self.demand.owners.current_move().is_some()
    }

    /// Records that a process has applied the node table of this epoch.
    pub fn ack_epoch(&mut self, name: InstanceName, incarnation: u64, epoch: u64) {
        if let Some(process) = self.instances.process_mut(name)
            && process.incarnation == incarnation
        {
            process.acked_epoch = process.acked_epoch.max(epoch);
        }
    }

    /// Returns the actions that are due at `now`.
    pub fn tick(&mut self, now: Time) -> Vec<Action> {
        // This loop terminates. It only repeats after a pass that created an action, ended an operation or changed its
        // phase, and each of these can only happen a finite number of times.
        loop {
            let before = self.outbox.len();
            self.enforce_deadlines(now);
            self.restart_unready(now);
            self.crash_loops.advance(now, &self.demand, &mut self.instances, &mut self.outbox);
            self.fallback_handler().advance(now);
            self.reconcile(now);
            self.admission.allow_clients(&self.demand, &mut self.instances, &mut self.outbox);
            let changed = self.advance_ops(now) | self.advance_bucket_move(now);
            if self.outbox.len() == before && !changed {
                break;
            }
        }
        if self.is_down() {
            // A stopped node may get any release and other data, so its next start has no previous programs.
            self.programs = ProgramHistory::default();
        }
        self.transition_reporter().report_all(now);
        if let Err(violation) = self.check_invariants(now) {
            report_broken_invariant(violation);
        }
        self.outbox.take()
    }

    /// Earliest time at which [`Self::tick`] has something to do.
    pub fn next_deadline(&self) -> Option<Time> {
        let Self { demand, instances, .. } = self;
        let deadlines = [
            deadlines::next_deadline(demand, instances),
            unready_restart::next_deadline(&demand.spec, instances),
            self.crash_loops.next_deadline(demand, instances),
            fallback::next_deadline(demand, &self.programs, instances),
            reconcile::next_deadline(demand, instances),
            self.ops().iter().filter_map(|op| op.next_deadline(demand, instances)).min(),
            demand.owners.next_deadline(instances),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Checks the invariants of all parts, which must hold after each step.
    pub fn check_invariants(&self, now: Time) -> Result<(), String> {
        self.instances.check_invariants()?;
        self.demand.ops.check_invariants()?;
        self.admission.check_invariants(&self.instances)?;
        self.restart_limiter.check_invariants()?;
        self.programs.check_invariants()?;
        self.viewer().check_invariants(now)
    }

    fn enforce_deadlines(&mut self, now: Time) {
        DeadlineHandler { demand: &self.demand, outbox: &mut self.outbox }.request_samples(now, &mut self.instances);
        self.shorten_overdue_stops(now);
        DeadlineHandler { demand: &self.demand, outbox: &mut self.outbox }.enforce(now, &mut self.instances);
    }

    fn restart_unready(&mut self, now: Time) {
        let mut handler = UnreadyHandler {
            demand: &self.demand,
            accepts_clients: self.admission.accepts_clients(),
            instances: &mut self.instances,
            outbox: &mut self.outbox,
        };
        handler.restart_unready(now);
    }

    fn reconcile(&mut self, now: Time) {
        let mut reconciler = Reconciler {
            demand: &self.demand,
            accepts_clients: self.admission.accepts_clients(),
            instances: &mut self.instances,
            restart_limiter: &mut self.restart_limiter,
            outbox: &mut self.outbox,
        };
        for removed in reconciler.reconcile(now) {
            self.demand.marks.clear(removed);
        }
    }

    /// Returns whether the node table changed.
    fn advance_bucket_move(&mut self, now: Time) -> bool {
        let changes = self.demand.ownership_changes(&self.instances);
        let mut mover = BucketMover {
            ops: &self.demand.ops,
            instances: &self.instances,
            accepts_clients: self.admission.accepts_clients(),
            owners: &mut self.demand.owners,
            outbox: &mut self.outbox,
        };
        mover.advance(now, changes)
    }

    fn exit_handler(&mut self, name: InstanceName) -> Option<ExitHandler<'_>> {
        let is_pool_in_crash_loop =
            self.instances.for_daemon(name.daemon).any(|i| i.name != name && i.backoff.crash_loop_since().is_some());
        Some(ExitHandler {
            demand: &self.demand,
            is_pool_in_crash_loop,
            instance: self.instances.existing_mut(name)?,
            restart_limiter: &mut self.restart_limiter,
            outbox: &mut self.outbox,
        })
    }

    fn transition_reporter(&mut self) -> TransitionReporter<'_> {
        TransitionReporter {
            demand: &self.demand,
            accepts_clients: self.admission.accepts_clients(),
            instances: &mut self.instances,
            outbox: &mut self.outbox,
        }
    }

    fn viewer(&self) -> Viewer<'_> {
        Viewer { demand: &self.demand, instances: &self.instances, accepts_clients: self.accepts_clients() }
    }

    fn validator(&self) -> Validator<'_> {
        Validator { demand: &self.demand, instances: &self.instances }
    }
}

/// Queries.
impl ProcessTable {
    pub fn spec(&self) -> &NodeSpec {
        &self.demand.spec
    }

    pub fn epoch(&self) -> u64 {
        self.demand.owners.epoch()
    }

    pub fn accepts_clients(&self) -> bool {
        self.admission.accepts_clients()
    }

    /// Timing of the last completed start.
    pub fn timing(&self) -> Option<&StartTiming> {
        self.timing.as_ref()
    }

    pub fn load(&self) -> &LoadSample {
        &self.load
    }

    /// All slots, sorted by name.
    pub fn instances(&self) -> impl Iterator<Item = &Instance> {
        self.instances.iter()
    }

    /// Whether the instance should run.
    pub fn is_wanted(&self, name: InstanceName) -> bool {
        self.demand.is_wanted(name)
    }

    /// Whether no instance is wanted.
    pub fn wants_nothing(&self) -> bool {
        self.instances.names().all(|name| !self.is_wanted(name))
    }

    /// Whether the last process ended through no fault of its own: it was killed or stopped from outside, ran out of
    /// memory, or was killed at the deadline of a stop.
    pub fn was_killed(&self, name: InstanceName) -> bool {
        self.instances.get(name).and_then(|i| i.last_exit.as_ref()).is_some_and(|last_exit| last_exit.killed)
    }

    /// Whether the health of an adopted process is still unknown.
    pub fn has_unconfirmed(&self) -> bool {
        self.instances.iter().any(|i| i.process.as_ref().is_some_and(|p| p.unconfirmed_since.is_some()))
    }

    /// Number of wanted slots of a daemon.
    pub fn slots(&self, daemon: Daemon) -> u16 {
        self.demand.pool_sizes.get(daemon)
    }

    /// Number of slots in use: the wanted ones, and those that a roll has added.
    pub fn active_slots(&self, daemon: Daemon) -> u16 {
        self.demand.active_slots(daemon)
    }

    /// Pool sizes that a command has set and that differ from the configuration.
    pub fn slot_overrides(&self) -> BTreeMap<Daemon, u16> {
        self.demand.pool_sizes.overrides()
    }

    /// Number of slots that own buckets of a pool, counted from slot 0. It can differ from the wanted number.
    pub fn owner_count(&self, pool: Daemon) -> u16 {
        self.demand.owners.owner_count(pool)
    }

    pub fn ops(&self) -> &[Op] {
        self.demand.ops.running()
    }

    /// Requests that wait for other operations.
    pub fn queued_requests(&self) -> impl Iterator<Item = &QueuedRequest> {
        self.demand.ops.waiting()
    }

    /// Whether an operation is running or waiting. Automatic scales do not count, because nothing has to wait for them.
    pub fn is_busy(&self) -> bool {
        !self.ops().iter().all(Op::is_automatic) || self.queued_requests().next().is_some()
    }

    /// Whether nothing is wanted, nothing runs, and no operation is under way.
    pub fn is_down(&self) -> bool {
        !self.is_busy() && self.viewer().is_everything_stopped()
    }

    /// State of the whole node.
    pub fn node_state(&self) -> NodeState {
        self.viewer().node_state()
    }

    /// All instances, sorted by name.
    pub fn views(&self, now: Time) -> Vec<InstanceView> {
        self.instances.iter().map(|instance| self.with_fallback(self.viewer().view(now, instance))).collect()
    }

    #[must_use]
    pub fn view(&self, now: Time, name: InstanceName) -> Option<InstanceView> {
        Some(self.with_fallback(self.viewer().view(now, self.instances.get(name)?)))
    }

    /// Chain of causes: this instance, the one that it waits for, and so on to the root cause.
    #[must_use]
    pub fn cause_chain(&self, now: Time, name: InstanceName) -> Vec<InstanceView> {
        self.viewer().cause_chain(now, name).into_iter().map(|view| self.with_fallback(view)).collect()
    }

    /// Instances that the operation waits for, with the reason: "api@0 draining: SIGTERM 3.2 s ago, killed in 6.8 s".
    #[must_use]
    pub fn blockers(&self, now: Time, op: &Op) -> Vec<String> {
        blockers::describe(self.viewer(), now, op)
    }

    /// Node table for [`node::node_table_server::NodeTable`]. `socket_paths` returns the socket paths of a generation.
    pub fn node_table(
        &self,
        _now: Time,
        node_id: u32,
        socket_paths: impl Fn(InstanceName, u64) -> (String, String),
    ) -> node::Table {
        node::Table { fallbacks: self.fallback_daemons(), ..self.viewer().node_table(node_id, socket_paths) }
    }

    /// Turns names into instances. A name can be a daemon, `worker` for all pools, or an instance.
    ///
    /// # Errors
    /// The first unknown name.
    pub fn resolve_names(&self, names: &[String]) -> Result<BTreeSet<InstanceName>, CommandRefusal> {
        self.validator().resolve_names(names)
    }

    /// Checks that each of these instances would be restarted if it was killed now.
    ///
    /// # Errors
    /// An instance is on hold, or an operation is changing it (exit code 75).
    pub fn check_restartable(&self, names: &BTreeSet<InstanceName>) -> Result<(), CommandRefusal> {
        self.validator().check_restartable(names)
    }

    /// Steps that the request would take now.
    pub fn plan(&self, request: &Request, estimates: &StartEstimates) -> Result<PlanReply, CommandRefusal> {
        let targets = self.validator().validate(request)?;
        let planner =
            Planner { demand: &self.demand, instances: &self.instances, accepts_clients: self.accepts_clients() };
        Ok(planner.plan(request, &targets, estimates))
    }

    /// Slots that a roll would use, by daemon. Empty without added slots.
    pub fn required_surge_slots(&self, request: &Request) -> BTreeMap<Daemon, u16> {
        let targets = self.resolve_names(&request.params.names).unwrap_or_default();
        surge_slots(request, &targets, &self.demand.pool_sizes)
    }

    /// Reason why clients will have to connect again. `None`: they stay connected, unless the new program cannot take
    /// them over. `config`: current configuration values by key.
    pub(crate) fn disconnect_reason(
        &self,
        request: &Request,
        config: &BTreeMap<String, String>,
    ) -> Option<&'static str> {
        if !matches!(request.kind, OpKind::Restart | OpKind::Roll) {
            return None;
        }
        let targets = self.validator().validate(request).ok()?;
        let gateway = targets.into_iter().find(|name| name.daemon == Daemon::Gateway)?;
        reexec::obstacle(request, &self.instances.process(gateway)?.capabilities, config)
    }
}
