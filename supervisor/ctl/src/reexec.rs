//! `wkctl reexec`: makes the supervisor execute its new binary, and waits until it is back.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::path::Path;
use std::time::Duration;

use wk_proto::node::v1::State;
use wk_proto::supervisor::v1 as pb;
use wk_types::Exit;

use crate::cli::OutputFormat;
use crate::client::{self, Client, RESPONSE_TIMEOUT};
use crate::failure::Failure;
use crate::json;

/// Longest time for the reexec: the trial of the new binary, and its start.
const REEXEC_TIMEOUT: Duration = Duration::from_secs(15);
/// Longest wait until the new supervisor has heard from all daemons. Probing them takes up to three seconds.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay between two attempts to reach the new supervisor.
const RETRY_DELAY: Duration = Duration::from_millis(10);

pub(crate) async fn run(dir: &Path, output: OutputFormat) -> Result<Exit, Failure> {
    let mut client = client::dial(dir, RESPONSE_TIMEOUT).await?;
    let before = client.hello(pb::HelloRequest::default()).await?.into_inner();
    let ready_before = ready_instances(&mut client).await?;
    // Use a longer timeout, because the trial of the new binary takes time.
    match client::dial(dir, REEXEC_TIMEOUT).await?.reexec(pb::ReexecRequest {}).await.map(tonic::Response::into_inner) {
        Ok(pb::ReexecReply { code, message }) => return Err(Failure::with_code(code, message)),
        Err(status) if status.code() == tonic::Code::PermissionDenied => return Err(status.into()),
        // The connection has ended, either because of the reexec or because the supervisor is gone.
        Err(_) => {}
    }
    let after = tokio::time::timeout(REEXEC_TIMEOUT, wait_for_new_supervisor(dir, before.exec, &ready_before)).await;
    let after = after.map_err(|_| Failure::new(Exit::Bug, "the supervisor does not answer after the reexec"))??;
    let value = serde_json::json!({ "code": 0, "pid": after.pid, "before": before.version, "version": after.version });
    let text = format!("supervisor {} ({}) continues as {}", after.pid, before.version, after.version);
    writeln!(io::stdout(), "{}", json::render_line(output, &value, &text, &after.pid.to_string()))?;
    Ok(Exit::Success)
}

/// Names of the instances that are ready.
async fn ready_instances(client: &mut Client) -> Result<BTreeSet<String>, Failure> {
    let status = client.status(pb::StatusRequest::default()).await?.into_inner();
    Ok(status.instances.into_iter().filter(|i| i.state() == State::Ready).map(|i| i.name).collect())
}

/// Waits until the new supervisor reports the same ready instances as the old one, so that a `status` right after this
/// command gives no false alarm.
async fn wait_for_new_supervisor(
    dir: &Path,
    old_exec_id: u64,
    ready_before: &BTreeSet<String>,
) -> Result<pb::HelloReply, Failure> {
    let deadline = tokio::time::Instant::now() + CONFIRM_TIMEOUT;
    loop {
        let mut client = client::dial(dir, RESPONSE_TIMEOUT).await?;
        if let Ok(reply) = client.hello(pb::HelloRequest::default()).await {
            let reply = reply.into_inner();
            let confirmed = reply.exec != old_exec_id
                && ready_instances(&mut client).await.is_ok_and(|ready_now| ready_now.is_superset(ready_before));
            // If some daemons are still missing, one may have died just now. `status` will show it.
            if confirmed || (reply.exec != old_exec_id && tokio::time::Instant::now() > deadline) {
                return Ok(reply);
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
