//! Checks whether the installed cluster program can read the data of this node. The running cluster daemon is only ended after this check:
//! an older program would refuse newer data, and the node could store nothing.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::process::Command;
use tokio::time::timeout;
use wk_ctl::names;
use wk_proto::cluster::v1::NodesRequest;
use wk_proto::cluster::v1::nodes_client::NodesClient;
use wk_types::{Daemon, Exit, features};

use super::Shared;
use crate::limits::CALL_TIMEOUT;
use crate::observe::sample::binary_changed;
use crate::table::{Kind, Refusal, State};

/// Timeout for a program that prints its features.
const SAYS_WITHIN: Duration = Duration::from_secs(5);

impl Shared {
    /// Refuses an operation that would replace the running cluster daemon by a program that cannot read its data.
    pub(super) async fn reads_data(&self, kind: Kind, named: &[String]) -> Result<(), Refusal> {
        let means = |name: &str| named.is_empty() || named.iter().any(|n| names::means(n, name));
        let snapshot = self.snapshot.borrow().clone();
        let mut running = snapshot.instances.iter().filter(|i| i.name.daemon == Daemon::Cluster && i.state == State::Ready);
        let Some(cluster) = running.find(|i| matches!(kind, Kind::Roll | Kind::Restart) && means(&i.name.to_string())) else {
            return Ok(());
        };
        let program = self.config.exe(Daemon::Cluster);
        if !binary_changed(cluster.pid, &program) {
            return Ok(());
        }
        // The operation itself will report a program that does not run at all.
        let Some(known) = known(&program).await else { return Ok(()) };
        match in_use(self.config.sockets(cluster.name, cluster.generation).1).await {
            Some(used) if known < used => {
                let text = format!(
                    "{} cannot read the data of this node: it knows features up to {known}, and the data use {used}. Nothing was ended. Install the newer \
                     programs again; the way back is a backup that is older than the upgrade",
                    program.display()
                );
                Err(Refusal::new(Exit::Usage, text))
            }
            _ => Ok(()),
        }
    }
}

/// Feature level that the data uses. `None`: the daemon is of an earlier release, which does not report it.
async fn in_use(link: PathBuf) -> Option<u32> {
    let mut cluster = NodesClient::new(wk_rpc::dial_lazy(link));
    let reply = timeout(CALL_TIMEOUT, cluster.list(NodesRequest {})).await.ok()?.ok()?;
    Some(reply.into_inner().features)
}

/// Highest feature level that a program supports. `None`: the program cannot be run.
async fn known(program: &Path) -> Option<u32> {
    match said(program, "--features").await {
        Some(text) => text.trim().parse().ok(),
        // COMPAT: programs that do not know `--features` yet.
        None if said(program, "--version").await?.contains(" 0.1.") => Some(features::RETENTION),
        None => Some(features::NODES),
    }
}

async fn said(program: &Path, flag: &str) -> Option<String> {
    let output = timeout(SAYS_WITHIN, Command::new(program).arg(flag).env_clear().kill_on_drop(true).output()).await.ok()?.ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}
