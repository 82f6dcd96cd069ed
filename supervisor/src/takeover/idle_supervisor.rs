//! Ends an idle supervisor, one that is still running although all its daemons are stopped, so that another can start
//! (`wksupervisor run --replace`).

use std::io::{self, Write};
use std::os::fd::AsFd;
use std::path::Path;
use std::time::Duration;

use tokio::time::timeout;
use wk_proto::supervisor::v1 as pb;
use wk_proto::supervisor::v1::supervisor_client::SupervisorClient;

use crate::os::{proc, sys};

/// Longest wait until the idle supervisor has ended. It usually ends at once, but the machine may be slow.
const REPLACE_TIMEOUT: Duration = Duration::from_secs(5);

/// Ends the idle supervisor of a node whose daemons are all down. Returns whether it is gone.
pub fn replace(dir: &Path) -> bool {
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else { return false };
    runtime.block_on(stop_if_idle(dir)).is_some()
}

async fn stop_if_idle(dir: &Path) -> Option<()> {
    let mut client =
        SupervisorClient::new(timeout(REPLACE_TIMEOUT, wk_rpc::dial(dir.join("control.sock"))).await.ok()?.ok()?);
    let status = timeout(REPLACE_TIMEOUT, client.status(pb::StatusRequest::default())).await.ok()?.ok()?.into_inner();
    if status.overall != "down" {
        return None;
    }
    let (_, pidfd) = proc::open_pidfd(status.supervisor_pid)?;
    let mut events = client.stop(pb::OpRequest { supervisor_too: true, ..Default::default() }).await.ok()?.into_inner();
    while let Ok(Some(_)) = events.message().await {}
    // The error is ignored: it means that standard output is closed.
    writeln!(io::stdout(), "replacing the resident supervisor, pid {}", status.supervisor_pid).ok();
    let exited = sys::register_readable(pidfd.as_fd()).ok()?;
    timeout(REPLACE_TIMEOUT, exited.readable()).await.ok()?.ok()?.retain_ready();
    Some(())
}
