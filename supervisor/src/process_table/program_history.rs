//! Remembers the last good program of each daemon, and how a newly installed one (the *candidate*) has done so far.
//! [`super::fallback`] acts on it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use wk_proto::{Reason, reasons};
use wk_types::{Daemon, InstanceName};

use crate::limits::{FALLBACK_CRASHES, FALLBACK_EARLY_EXITS};

/// Identity of a program file. It changes when the file is replaced or overwritten. The default stands for a missing
/// file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ProgramId {
    pub device: u64,
    pub inode: u64,
    pub size_bytes: u64,
    /// Time of the last change, as seconds and nanoseconds since 1970.
    pub modified: (i64, i64),
}

/// An active fallback of a daemon.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fallback {
    /// The program that runs instead of the installed one.
    pub previous: ProgramId,
    /// Version of that program.
    pub version: String,
    /// The installed program that has failed.
    pub rejected: ProgramId,
    pub fault: Fault,
    /// Sentence that names the version and the failure.
    pub reason: Reason,
}

/// Programs of all daemons. The next supervisor gets them too.
///
/// INVARIANT: a candidate differs from the good program, and is only rejected while there is a good one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProgramHistory {
    /// By the name of the daemon.
    daemons: BTreeMap<String, DaemonPrograms>,
    /// Last known feature level of the data.
    feature_level: Option<u32>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct DaemonPrograms {
    good: Option<GoodProgram>,
    candidate: Option<Candidate>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct GoodProgram {
    id: ProgramId,
    /// Empty: the program has not reported it.
    version: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Candidate {
    id: ProgramId,
    state: CandidateState,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum CandidateState {
    /// It has not been ready for long enough yet.
    Unproven(CrashCounts),
    /// The good program runs instead.
    Rejected(Rejection),
    /// It runs again, because the good program cannot run at all. It is not rejected a second time, so the two never
    /// alternate.
    LastResort,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Rejection {
    reason: Reason,
    fault: Fault,
    /// Whether the next process tries the candidate again. Until then the fallback lasts.
    is_retry_requested: bool,
}

/// Whose failure has caused a fallback.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fault {
    /// That of the rejected program.
    Own,
    /// That of another daemon in the same roll. The rejected program itself has worked.
    OtherDaemon,
}

/// Crashes of a candidate, in all slots of its daemon.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct CrashCounts {
    total: u32,
    before_ready: u32,
    last: Option<CandidateCrash>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CandidateCrash {
    pub(super) slot: u16,
    pub(super) cause: Reason,
    pub(super) was_ready: bool,
    /// Whether this crash alone decides: the instance is not restarted after it, or it has ended a reexec.
    pub(super) is_final: bool,
}

/// Finding that a candidate has crashed too often.
#[derive(Debug)]
pub(super) struct CrashFinding {
    /// The instance that crashed last.
    pub(super) name: InstanceName,
    /// Cause of that crash.
    pub(super) cause: Reason,
    pub(super) reason: Reason,
}

/// Time for which a program must be ready to become the good one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Probation {
    /// No time, because the daemon has no good program.
    Waived,
    /// `backoff.resetAfter`.
    Full,
}

impl ProgramHistory {
    fn get(&self, daemon: Daemon) -> Option<&DaemonPrograms> {
        self.daemons.get(daemon.name())
    }

    fn get_mut(&mut self, daemon: Daemon) -> &mut DaemonPrograms {
        self.daemons.entry(daemon.name().to_owned()).or_default()
    }

    pub(super) fn good(&self, daemon: Daemon) -> Option<ProgramId> {
        Some(self.get(daemon)?.good.as_ref()?.id)
    }

    pub(super) fn candidate(&self, daemon: Daemon) -> Option<ProgramId> {
        Some(self.get(daemon)?.candidate.as_ref()?.id)
    }

    pub(super) fn fallback(&self, daemon: Daemon) -> Option<Fallback> {
        let DaemonPrograms { good: Some(good), candidate: Some(candidate) } = self.get(daemon)? else { return None };
        let CandidateState::Rejected(rejection) = &candidate.state else { return None };
        let reason = reasons::fallback(&good.version, rejection.reason.clone());
        Some(Fallback {
            previous: good.id,
            version: good.version.clone(),
            rejected: candidate.id,
            fault: rejection.fault,
            reason,
        })
    }

    /// Whether the next process of a daemon would stay in a fallback, instead of trying the installed program.
    pub(super) fn keeps_fallback(&self, daemon: Daemon, installed: ProgramId) -> bool {
        match self.get(daemon).and_then(|programs| programs.candidate.as_ref()) {
            Some(Candidate { id, state: CandidateState::Rejected(rejection) }) => {
                *id == installed && !rejection.is_retry_requested
            }
            _ => false,
        }
    }

    /// Returns the program that a daemon should execute now. An installed program that is new becomes the candidate.
    pub(super) fn choose(&mut self, daemon: Daemon, installed: ProgramId, may_fall_back: bool) -> ProgramId {
        if let Some(fallback) = self.fallback(daemon)
            && fallback.rejected == installed
        {
            if may_fall_back && self.keeps_fallback(daemon, installed) {
                return fallback.previous;
            }
            self.retry(daemon);
        } else if self.good(daemon) == Some(installed) {
            self.get_mut(daemon).candidate = None;
        } else if self.candidate(daemon) != Some(installed) {
            let state = CandidateState::Unproven(CrashCounts::default());
            self.get_mut(daemon).candidate = Some(Candidate { id: installed, state });
        }
        installed
    }

    /// Gives the candidate a new chance. This ends a fallback.
    pub(super) fn retry(&mut self, daemon: Daemon) {
        self.set_state(daemon, CandidateState::Unproven(CrashCounts::default()));
    }

    /// Lets the next process try the candidate again. A fallback lasts until then, because its processes still run.
    pub(super) fn retry_at_next_spawn(&mut self, daemon: Daemon) {
        match self.rejection_mut(daemon) {
            Some(rejection) => rejection.is_retry_requested = true,
            None => self.retry(daemon),
        }
    }

    fn rejection_mut(&mut self, daemon: Daemon) -> Option<&mut Rejection> {
        match &mut self.get_mut(daemon).candidate.as_mut()?.state {
            CandidateState::Rejected(rejection) => Some(rejection),
            CandidateState::Unproven(_) | CandidateState::LastResort => None,
        }
    }

    /// Ends a fallback because the good program cannot run.
    pub(super) fn give_up_fallback(&mut self, daemon: Daemon) {
        self.set_state(daemon, CandidateState::LastResort);
    }

    /// Begins a fallback and returns it. `None`: the daemon has no unproven candidate, or no good program.
    pub(super) fn reject(&mut self, daemon: Daemon, reason: Reason, fault: Fault) -> Option<Fallback> {
        self.crash_counts(daemon)?;
        self.set_state(daemon, CandidateState::Rejected(Rejection { reason, fault, is_retry_requested: false }));
        self.fallback(daemon)
    }

    fn set_state(&mut self, daemon: Daemon, state: CandidateState) {
        if let Some(candidate) = &mut self.get_mut(daemon).candidate {
            candidate.state = state;
        }
    }

    /// Crashes of the candidate. `None`: it cannot be rejected.
    fn crash_counts(&self, daemon: Daemon) -> Option<&CrashCounts> {
        let DaemonPrograms { good: Some(_), candidate: Some(candidate) } = self.get(daemon)? else { return None };
        match &candidate.state {
            CandidateState::Unproven(counts) => Some(counts),
            CandidateState::Rejected(_) | CandidateState::LastResort => None,
        }
    }

    /// Counts a crash, if `program` is the unproven candidate.
    pub(super) fn record_crash(&mut self, daemon: Daemon, program: ProgramId, crash: CandidateCrash) {
        if let Some(Candidate { id, state: CandidateState::Unproven(counts) }) = &mut self.get_mut(daemon).candidate
            && *id == program
        {
            counts.total = counts.total.saturating_add(1);
            counts.before_ready = counts.before_ready.saturating_add(u32::from(!crash.was_ready));
            counts.last = Some(crash);
        }
    }

    /// Says whether the candidate should be rejected for its crashes.
    pub(super) fn crash_finding(&self, daemon: Daemon) -> Option<CrashFinding> {
        let counts = self.crash_counts(daemon)?;
        let CandidateCrash { slot, cause, is_final, .. } = counts.last.clone()?;
        let reason = if is_final {
            reasons::fallback_given_up(cause.clone())
        } else if counts.before_ready >= FALLBACK_EARLY_EXITS {
            reasons::fallback_never_ready(counts.before_ready.to_string(), cause.clone())
        } else if counts.total >= FALLBACK_CRASHES {
            reasons::fallback_crashed(counts.total.to_string(), cause.clone())
        } else {
            return None;
        };
        Some(CrashFinding { name: InstanceName { daemon, slot }, cause, reason })
    }

    /// Says how a program can become the good one. `None`: it cannot, or it is already.
    pub(super) fn probation(&self, daemon: Daemon, program: ProgramId) -> Option<Probation> {
        let candidate = self.get(daemon).and_then(|programs| programs.candidate.as_ref());
        match (self.good(daemon), candidate) {
            (_, Some(Candidate { state: CandidateState::Rejected(_), .. })) | (Some(_), None) => None,
            (_, Some(candidate)) if candidate.id != program => None,
            (Some(_), Some(_)) => Some(Probation::Full),
            (None, _) => Some(Probation::Waived),
        }
    }

    /// Makes a program the good one.
    pub(super) fn promote(&mut self, daemon: Daemon, program: ProgramId) {
        let good = GoodProgram { id: program, version: String::new() };
        *self.get_mut(daemon) = DaemonPrograms { good: Some(good), candidate: None };
    }

    /// Records the version that the good program has reported.
    pub(super) fn set_good_version(&mut self, daemon: Daemon, version: &str) {
        if let Some(good) = &mut self.get_mut(daemon).good {
            version.clone_into(&mut good.version);
        }
    }

    /// Forgets the good program, so that the daemon cannot return to it. This ends a fallback.
    pub(super) fn forget_good(&mut self, daemon: Daemon) {
        self.retry(daemon);
        self.get_mut(daemon).good = None;
    }

    /// Records the feature level. Returns whether it was raised.
    pub(super) fn set_feature_level(&mut self, level: u32) -> bool {
        self.feature_level.replace(level).is_some_and(|previous| previous < level)
    }

    pub(super) fn check_invariants(&self) -> Result<(), String> {
        for (daemon, programs) in &self.daemons {
            let Some(candidate) = &programs.candidate else { continue };
            match &programs.good {
                Some(good) if good.id == candidate.id => {
                    return Err(format!("the good program of {daemon} is also its candidate"));
                }
                None if matches!(candidate.state, CandidateState::Rejected(_)) => {
                    return Err(format!("{daemon} has fallen back without a good program"));
                }
                _ => {}
            }
        }
        Ok(())
    }
}
