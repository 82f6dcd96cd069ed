//! Tells the engine which program to execute, and receives what the engine knows about the files.

use std::collections::BTreeSet;

use wk_proto::reasons;
use wk_types::{Daemon, InstanceName};

use super::ProcessTable;
use crate::process_table::fallback::FallbackHandler;
use crate::process_table::{InstanceView, ProgramId};

impl ProcessTable {
    /// Returns the program for the spawn or reexec that the table has just requested: the `installed` one, or the last
    /// good one during a fallback.
    pub fn choose_program(&mut self, name: InstanceName, installed: ProgramId) -> ProgramId {
        let may_fall_back = self.demand.spec.may_fall_back(name.daemon);
        let program = self.programs.choose(name.daemon, installed, may_fall_back);
        if let Some(instance) = self.instances.get_mut(name) {
            match &mut instance.process {
                Some(process) => process.next_program = Some(program),
                None => instance.program = Some(program),
            }
        }
        program
    }

    /// Whether [`Self::choose_program`] would return the previous program, if the configuration allows a fallback.
    pub fn keeps_fallback(&self, daemon: Daemon, installed: ProgramId) -> bool {
        self.programs.keeps_fallback(daemon, installed)
    }

    /// Records which program an adopted process runs.
    pub fn adopt_program(&mut self, name: InstanceName, program: ProgramId) {
        let Some(instance) = self.instances.get_mut(name) else { return };
        instance.program = Some(program);
        let was_ready = instance.process.as_ref().is_some_and(|process| process.times.ready.is_some());
        if was_ready && self.programs.good(name.daemon).is_none() && self.programs.candidate(name.daemon).is_none() {
            self.programs.promote(name.daemon, program);
        }
    }

    /// Records that a program cannot be executed any more.
    pub fn forget_program(&mut self, program: ProgramId) {
        self.fallback_handler().on_program_lost(program);
    }

    /// Records the feature level of the data.
    pub fn set_feature_level(&mut self, level: u32) {
        self.fallback_handler().on_feature_level(level);
    }

    /// Whether a daemon has a newly installed program that is unproven or rejected.
    pub fn has_candidate_program(&self) -> bool {
        Daemon::ALL.into_iter().any(|daemon| self.programs.candidate(daemon).is_some())
    }

    /// The last good programs of all daemons.
    pub fn good_programs(&self) -> BTreeSet<ProgramId> {
        Daemon::ALL.into_iter().filter_map(|daemon| self.programs.good(daemon)).collect()
    }

    /// Programs that are good or may become so. The engine keeps their files open.
    pub fn needed_programs(&self) -> BTreeSet<ProgramId> {
        let candidates = Daemon::ALL.into_iter().filter_map(|daemon| self.programs.candidate(daemon));
        let running = self.instances.iter().filter_map(|instance| instance.program);
        self.good_programs().into_iter().chain(candidates).chain(running).collect()
    }

    /// Names of the daemons that have fallen back.
    pub(super) fn fallback_daemons(&self) -> Vec<String> {
        let daemons = Daemon::ALL.into_iter().filter(|daemon| self.programs.fallback(*daemon).is_some());
        daemons.map(|daemon| daemon.name().to_owned()).collect()
    }

    /// Adds the fallback to the view of an instance that has the previous program.
    pub(super) fn with_fallback(&self, mut view: InstanceView) -> InstanceView {
        if let Some(fallback) = self.programs.fallback(view.name.daemon)
            && self.instances.get(view.name).is_some_and(|instance| instance.program == Some(fallback.previous))
        {
            let reason = fallback.reason.clone();
            view.reason = if view.reason.is_empty() { reason } else { reasons::both(view.reason, reason) };
            view.fallback = Some(fallback);
        }
        view
    }

    pub(super) fn fallback_handler(&mut self) -> FallbackHandler<'_> {
        FallbackHandler {
            demand: &self.demand,
            history: &mut self.programs,
            instances: &mut self.instances,
            outbox: &mut self.outbox,
        }
    }
}
