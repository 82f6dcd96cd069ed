//! Parts of a node: daemons, their requirements, deadlines and binaries.

use std::collections::BTreeMap;
use std::num::NonZeroU16;
use std::time::Duration;

use wk_config::{DaemonPolicy, LivenessPolicy, Restart};
use wk_topology::dependencies;
use wk_types::{Daemon, Pool};

use crate::limits::{
    HARD_STOP_TIMEOUT, START_TIMEOUT_MAX, STOP_TIMEOUT, TERM_DEADLINE, TERM_DEADLINE_CLUSTER, TERM_DEADLINE_GATEWAY,
};

/// One kind of daemon.
#[derive(Debug, Clone)]
pub struct DaemonSpec {
    /// Daemons that must be Ready before this one is activated, and that stop after it.
    pub requires: Vec<Daemon>,
    /// False: the node finishes its start and accepts clients without waiting for it.
    pub required: bool,
    /// File name of the binary.
    pub binary: &'static str,
    /// Arguments of the program.
    pub args: Vec<&'static str>,
    /// Daemons that run inside the process of this one. They have their own sockets and rows in the node table, but no
    /// process of their own.
    pub hosted: Vec<Daemon>,
    /// Whether it accepts clients. It then receives `Admit` after a start, and `Quiesce` as the first step of a stop.
    pub is_client_facing: bool,
    /// Longest time from SIGTERM to exit.
    pub term_deadline: Duration,
    /// Longest time from spawn to the first health response, and also from activation to Ready.
    pub start_timeout: Duration,
    /// Longest start of a daemon that makes progress. Its `start_timeout` is extended up to this time.
    pub start_timeout_max: Duration,
    /// If set, a daemon that still makes progress at its stop deadline is killed only after this time.
    pub hard_stop_timeout: Option<Duration>,
    /// Restart delays, liveness checks and limits from the configuration.
    pub policy: DaemonPolicy,
    /// `oom_score_adj`: the process with the highest value is killed first when the machine has no memory left. Why:
    /// `docs/internals/supervisor.md` §6.
    pub oom_score: i16,
}

impl DaemonSpec {
    /// Whether the policy forbids a restart after this crash. `crashes`: number of crashes in a row.
    pub fn should_give_up(&self, crashes: u32) -> bool {
        self.policy.restart == Restart::Never || (self.policy.max_restarts > 0 && crashes > self.policy.max_restarts)
    }
}

/// All daemons of a node.
#[derive(Debug, Clone)]
pub struct NodeSpec {
    /// Daemons in the order of [`Daemon::ALL`], which is the order of a start.
    pub daemons: BTreeMap<Daemon, DaemonSpec>,
    /// Time limit for a stop of the whole node. After it, each step gets only
    /// [`crate::limits::FAST_STOP_DEADLINE`].
    pub stop_timeout: Duration,
    /// Number of processes that may start at the same time. Not set: no limit.
    pub start_parallelism: Option<NonZeroU16>,
    /// Whether daemons return to their previous program when a newly installed one fails.
    pub fallback: bool,
    /// Upper ends of the ranges of pools. The lower end is the configured size.
    pub pool_maxima: BTreeMap<Daemon, u16>,
}

/// The requirements of the daemons are invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SpecError {
    /// Daemons require each other. Contains the whole cycle.
    #[error("daemons have a dependency cycle: {}", format_cycle(.0))]
    Cycle(Vec<Daemon>),
    /// A daemon requires one that is not part of the node.
    #[error("{0} requires {1}, which is not part of this node")]
    Unknown(Daemon, Daemon),
}

fn format_cycle(path: &[Daemon]) -> String {
    path.iter().map(|d| d.name()).collect::<Vec<_>>().join(" → ")
}

impl NodeSpec {
    /// Daemons whose stop deadline is extended while they make progress, each with its maximum stop time.
    pub fn hard_stop_timeouts(&self) -> BTreeMap<Daemon, Duration> {
        self.daemons.iter().filter_map(|(daemon, spec)| Some((*daemon, spec.hard_stop_timeout?))).collect()
    }

    pub fn policy(&self, daemon: Daemon) -> DaemonPolicy {
        self.daemons.get(&daemon).map(|spec| spec.policy.clone()).unwrap_or_default()
    }

    /// Whether the supervisor may give this daemon its previous program.
    pub fn may_fall_back(&self, daemon: Daemon) -> bool {
        self.fallback && self.daemons.get(&daemon).is_some_and(|spec| spec.policy.restart != Restart::Never)
    }

    /// Policy of the liveness checks of each daemon.
    pub fn liveness(&self) -> BTreeMap<Daemon, LivenessPolicy> {
        self.daemons.iter().map(|(daemon, spec)| (*daemon, spec.policy.liveness.clone())).collect()
    }

    /// Standard daemons and requirements, see `docs/internals/start-and-stop.md` §3.
    pub fn standard(start_timeout: Duration) -> Self {
        use Daemon::{Api, Cluster, Gateway, PluginHost, Worker};
        let default_spec = |binary, daemon| DaemonSpec {
            requires: dependencies::dependencies(daemon).to_vec(),
            required: dependencies::is_required(daemon),
            binary,
            args: Vec::new(),
            hosted: Vec::new(),
            is_client_facing: dependencies::is_client_facing(daemon),
            term_deadline: TERM_DEADLINE,
            start_timeout,
            start_timeout_max: start_timeout.max(START_TIMEOUT_MAX),
            hard_stop_timeout: None,
            policy: DaemonPolicy::default(),
            oom_score: 200,
        };
        let worker = |pool: Pool| DaemonSpec {
            args: vec!["--pool", pool.name()],
            oom_score: 500,
            ..default_spec("wk-worker", Worker(pool))
        };
        let daemons = BTreeMap::from([
            (
                Cluster,
                DaemonSpec {
                    term_deadline: TERM_DEADLINE_CLUSTER,
                    hard_stop_timeout: Some(HARD_STOP_TIMEOUT),
                    oom_score: 0,
                    ..default_spec("wk-cluster", Cluster)
                },
            ),
            (Gateway, DaemonSpec { term_deadline: TERM_DEADLINE_GATEWAY, ..default_spec("wk-gateway", Gateway) }),
            (Api, default_spec("wk-api", Api)),
            (Worker(Pool::User), worker(Pool::User)),
            (Worker(Pool::Channel), worker(Pool::Channel)),
            (Worker(Pool::Push), worker(Pool::Push)),
            (PluginHost, DaemonSpec { oom_score: 900, ..default_spec("wk-plugin-host", PluginHost) }),
        ]);
        Self {
            daemons,
            stop_timeout: STOP_TIMEOUT,
            start_parallelism: None,
            fallback: true,
            pool_maxima: BTreeMap::new(),
        }
    }

    /// Runs all worker pools in the process of the user pool. Messages then cross fewer processes, but the pools crash
    /// together.
    #[must_use]
    pub fn with_single_worker_process(mut self) -> Self {
        let host = Daemon::Worker(Pool::User);
        let hosted_pools = [Daemon::Worker(Pool::Channel), Daemon::Worker(Pool::Push)];
        self.daemons.retain(|daemon, _| !hosted_pools.contains(daemon));
        for spec in self.daemons.values_mut() {
            spec.requires.retain(|daemon| !hosted_pools.contains(daemon));
        }
        if let Some(spec) = self.daemons.get_mut(&host) {
            spec.args = vec!["--pool", "user,channel,push"];
            spec.hosted = hosted_pools.to_vec();
        }
        self
    }

    /// Returns the daemon whose process runs this one. Usually that is the daemon itself.
    pub fn host_for(&self, daemon: Daemon) -> Daemon {
        self.daemons.iter().find(|(_, spec)| spec.hosted.contains(&daemon)).map_or(daemon, |(host, _)| *host)
    }

    /// A daemon and the daemons that run inside its process.
    pub fn daemons_in_process(&self, daemon: Daemon) -> impl Iterator<Item = Daemon> + '_ {
        std::iter::once(daemon)
            .chain(self.daemons.get(&daemon).into_iter().flat_map(|spec| spec.hosted.iter().copied()))
    }

    /// Longest chain of daemons that have to stop one after the other, and the sum of their deadlines.
    pub fn longest_stop(&self) -> (Duration, Vec<Daemon>) {
        self.daemons.keys().map(|d| self.longest_stop_from(*d)).max_by_key(|(time, _)| *time).unwrap_or_default()
    }

    fn longest_stop_from(&self, from: Daemon) -> (Duration, Vec<Daemon>) {
        let deadline = self.daemons.get(&from).map_or(Duration::ZERO, |s| s.term_deadline);
        let longest_dependency = self.requires(from).map(|d| self.longest_stop_from(d)).max_by_key(|(time, _)| *time);
        let (time, mut path) = longest_dependency.unwrap_or_default();
        path.insert(0, from);
        (deadline + time, path)
    }

    /// Refuses cycles of requirements, and required daemons that are not part of the node.
    ///
    /// # Errors
    /// The first problem found, with the whole cycle.
    pub fn validate(&self) -> Result<(), SpecError> {
        let mut visited = Vec::new();
        for daemon in self.daemons.keys() {
            self.visit(*daemon, &mut Vec::new(), &mut visited)?;
        }
        Ok(())
    }

    fn visit(&self, daemon: Daemon, path: &mut Vec<Daemon>, visited: &mut Vec<Daemon>) -> Result<(), SpecError> {
        if visited.contains(&daemon) {
            return Ok(());
        }
        if let Some(start) = path.iter().position(|d| *d == daemon) {
            let mut cycle = path.split_off(start);
            cycle.push(daemon);
            return Err(SpecError::Cycle(cycle));
        }
        let from = path.last().copied().unwrap_or(daemon);
        let spec = self.daemons.get(&daemon).ok_or(SpecError::Unknown(from, daemon))?;
        path.push(daemon);
        for next in &spec.requires {
            self.visit(*next, path, visited)?;
        }
        path.pop();
        visited.push(daemon);
        Ok(())
    }

    /// Daemons that this one requires. Empty if it is not part of the node.
    pub fn requires(&self, daemon: Daemon) -> impl Iterator<Item = Daemon> + '_ {
        self.daemons.get(&daemon).into_iter().flat_map(|s| s.requires.iter().copied())
    }

    /// True when `dependent` requires `dependency`, directly or through others.
    pub fn depends_on(&self, dependent: Daemon, dependency: Daemon) -> bool {
        self.requires(dependent).any(|d| d == dependency || self.depends_on(d, dependency))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn standard_graph_is_valid() {
        let spec = NodeSpec::standard(Duration::from_secs(60));
        spec.validate().unwrap();
        assert_eq!(spec.daemons.len(), Daemon::ALL.len());
        assert!(spec.depends_on(Daemon::PluginHost, Daemon::Cluster));
        assert!(!spec.depends_on(Daemon::Cluster, Daemon::PluginHost));
    }

    #[test]
    fn single_worker_process_keeps_graph_valid() {
        let spec = NodeSpec::standard(Duration::from_secs(60)).with_single_worker_process();
        spec.validate().unwrap();
        let user = Daemon::Worker(Pool::User);
        let push = Daemon::Worker(Pool::Push);
        assert!(!spec.daemons.contains_key(&push));
        assert_eq!((spec.host_for(push), spec.host_for(user), spec.host_for(Daemon::Api)), (user, user, Daemon::Api));
        assert_eq!(spec.daemons_in_process(user).count(), 3);
        assert!(spec.depends_on(Daemon::PluginHost, user));
    }

    #[test]
    fn fault_72_cycle_is_refused_and_printed() {
        let mut spec = NodeSpec::standard(Duration::from_secs(60));
        spec.daemons.get_mut(&Daemon::Cluster).unwrap().requires.push(Daemon::Api);
        let error = spec.validate().unwrap_err();
        assert_eq!(error.to_string(), "daemons have a dependency cycle: cluster → api → cluster");
    }

    #[test]
    fn fault_72_unknown_dependency_is_refused() {
        let mut spec = NodeSpec::standard(Duration::from_secs(60));
        spec.daemons.remove(&Daemon::Cluster);
        assert!(matches!(spec.validate(), Err(SpecError::Unknown(_, Daemon::Cluster))));
    }
}
