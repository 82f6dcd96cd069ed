//! Says why a command cannot run in the state of its node, and what to do.

use std::path::Path;

use nix::unistd::User;
use wk_types::{Daemon, Exit, Pool};

use super::evidence::{self, Evidence, RunningNode, UnsupervisedDaemon};
use super::{NodeSelector, NodeState};
use crate::failure::Failure;
use crate::installation::{self, RUNTIME_BASE, TARGET_UNIT};
use crate::systemd_mode::{SystemdMode, UnitStates};
use crate::webhooks::sanitize;

/// Daemons without which no client is served, however the workers are configured.
const SERVING_DAEMONS: [Daemon; 4] = [Daemon::Cluster, Daemon::Gateway, Daemon::Api, Daemon::Worker(Pool::User)];

impl NodeSelector<'_> {
    /// Error of a command that needs a supervisor, or a node that answers.
    pub(crate) fn failure(&self, state: &NodeState) -> Failure {
        match state {
            NodeState::Inaccessible { dir } => {
                let text = format!(
                    "{}: permission denied; a node of user {} runs there: call wkctl as that user or as root, or name \
                     a group in supervisor.adminGroup, .operatorGroup or .viewerGroup and restart the supervisor",
                    dir.display(),
                    owner_name(dir)
                );
                Failure::new(Exit::Denied, text)
            }
            NodeState::Unsupervised { dir, daemons } => Failure::new(Exit::Unreachable, describe_daemons(dir, daemons)),
            NodeState::Units { .. } => {
                Failure::new(Exit::Unreachable, format!("{TARGET_UNIT} does not run; start it with `wkctl start`"))
            }
            _ => Failure::new(Exit::Unreachable, self.describe_absence(state)),
        }
    }

    fn describe_absence(&self, state: &NodeState) -> String {
        let bases: Vec<String> = self.bases().iter().map(|base| base.display().to_string()).collect();
        let node = self.id.map(|id| format!(" node {id}")).unwrap_or_default();
        let mut lines = vec![format!("no supervisor runs{node} (looked under {})", bases.join(", "))];
        let other_nodes = self.other_nodes();
        lines.extend_from_slice(&other_nodes);
        if matches!(state, NodeState::Stopped { .. }) {
            lines.push("the node is stopped; `wkctl why` and `wkctl logs` show how it ended".to_owned());
        }
        let runs_as_units = UnitStates::query().effective_mode() == SystemdMode::UnitPerDaemon;
        // A start would compete with those nodes for their ports.
        if other_nodes.is_empty() || runs_as_units {
            lines.push(start_advice(runs_as_units, installation::is_installed()).to_owned());
        }
        lines.join("\n  ")
    }

    /// One line for each node that runs on this machine, or below `--runtime`. For callers that have found none.
    pub(crate) fn other_nodes(&self) -> Vec<String> {
        let everywhere = Self { id: None, ..*self };
        let nodes = Evidence::default().running_nodes();
        nodes.iter().filter(|node| everywhere.selects(&node.dir)).map(describe_other_node).collect()
    }

    /// One line for each further node in the usual folders that has lost its supervisor.
    pub(crate) fn unsupervised_neighbours(&self) -> Vec<String> {
        let bases = self.bases();
        let is_neighbour = |node: &&RunningNode| bases.iter().any(|base| node.dir.parent() == Some(base));
        let nodes = Evidence::default().running_nodes();
        nodes.iter().filter(|node| !node.has_supervisor).filter(is_neighbour).map(describe_other_node).collect()
    }
}

pub(crate) fn describe_daemons(dir: &Path, daemons: &[UnsupervisedDaemon]) -> String {
    let names: Vec<String> = daemons.iter().map(|daemon| daemon.name.to_string()).collect();
    let summary = format!("no supervisor runs, but daemons of the node in {} do: {}", dir.display(), names.join(", "));
    if let Some(pid) = evidence::lock_holder(dir) {
        return format!("{summary}\n  a stop is in progress (pid {pid})");
    }
    let missing = SERVING_DAEMONS.iter().find(|daemon| daemons.iter().all(|running| running.name.daemon != **daemon));
    let effect = match missing {
        Some(daemon) => format!("{daemon} is missing, and nothing restarts it"),
        None => "they keep serving, but nothing restarts them".to_owned(),
    };
    let mut wkctl = "wkctl".to_owned();
    if Evidence::default().running_nodes().len() > 1 {
        wkctl += &format!(" --runtime {}", shlex::try_quote(&dir.to_string_lossy()).unwrap_or_default());
    }
    let caller = rustix::process::geteuid();
    let start_as = if installation::is_installed() && dir.starts_with(RUNTIME_BASE) {
        ", as root".to_owned()
    } else if evidence::is_own(dir) {
        String::new()
    } else {
        format!(", as user {}", owner_name(dir))
    };
    let stop_as = if caller.is_root() || evidence::is_own(dir) { "" } else { start_as.as_str() };
    format!(
        "{summary}\n  {effect}\n  adopt them{start_as}: {wkctl} start\n  drain and stop them{stop_as}: {wkctl} stop"
    )
}

fn describe_other_node(node: &RunningNode) -> String {
    let dir = sanitize(&node.dir.display().to_string());
    let subject = if node.has_supervisor { "a node runs" } else { "daemons run without a supervisor" };
    if evidence::is_own(&node.dir) {
        format!("{subject} in {dir}: call wkctl with --runtime {dir}")
    } else {
        format!(
            "{subject} in {dir}, as user {}: call wkctl as that user, or with --runtime {dir}",
            owner_name(&node.dir)
        )
    }
}

pub(crate) fn owner_name(dir: &Path) -> String {
    user_name(evidence::owner(dir))
}

pub(crate) fn user_name(uid: u32) -> String {
    User::from_uid(uid.into()).ok().flatten().map_or_else(|| uid.to_string(), |user| user.name)
}

/// `installed`: systemd has the unit of the supervisor.
fn start_advice(runs_as_units: bool, installed: bool) -> &'static str {
    match (runs_as_units, installed) {
        // A start of the supervisor would stop these daemons.
        (true, _) => "daemons of this machine run as systemd units: for those call wkctl without --node and --runtime",
        (false, true) => "start the node with `wkctl start` or `systemctl start wukongim`",
        (false, false) => "start the whole node with `wkctl start`",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_depends_on_the_installation() {
        assert!(start_advice(false, false).contains("`wkctl start`"));
        assert!(start_advice(false, true).contains("`systemctl start wukongim`"));
        assert!(!start_advice(true, true).contains("systemctl start"), "that command would stop the units");
    }
}
