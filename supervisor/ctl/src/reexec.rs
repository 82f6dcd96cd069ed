//! `wkctl reexec`: requests the exchange of the supervisor's binary, and waits for the new one.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::path::Path;
use std::time::Duration;

use wk_proto::node::v1::State;
use wk_proto::supervisor::v1 as pb;
use wk_types::Exit;

use crate::cli::Output;
use crate::failure::Failure;
use crate::patient::{ANSWER_WITHIN, Client};
use crate::{find, json};

/// Longest time for the exchange: the trial of the new binary, and its start.
const TIMEOUT: Duration = Duration::from_secs(15);
/// Longest wait until the new supervisor has heard from all daemons. Probing them takes up to three seconds.
const CONFIRMED_WITHIN: Duration = Duration::from_secs(5);
/// Pause between two attempts to reach the new supervisor.
const PAUSE: Duration = Duration::from_millis(10);

pub(crate) async fn run(dir: &Path, output: Output) -> Result<Exit, Failure> {
    let mut client = find::dial(dir, ANSWER_WITHIN).await?;
    let before = client.hello(pb::HelloRequest::default()).await?.into_inner();
    let ready = ready(&mut client).await?;
    // Use a longer timeout, because the trial of the new binary takes time.
    match find::dial(dir, TIMEOUT).await?.reexec(pb::ReexecRequest {}).await.map(tonic::Response::into_inner) {
        Ok(pb::ReexecReply { code, message }) => return Err(Failure::told(code, message)),
        Err(status) if status.code() == tonic::Code::PermissionDenied => return Err(status.into()),
        // The connection has ended, either because the binary was exchanged or because the supervisor is gone.
        Err(_) => {}
    }
    let after = tokio::time::timeout(TIMEOUT, successor(dir, before.exec, &ready)).await;
    let after = after.map_err(|_| Failure::new(Exit::Bug, "the supervisor does not answer after the exchange"))??;
    let value = serde_json::json!({ "code": 0, "pid": after.pid, "before": before.version, "version": after.version });
    let text = format!("supervisor {} ({}) goes on as {}", after.pid, before.version, after.version);
    writeln!(io::stdout(), "{}", json::line(output, &value, &text, &after.pid.to_string()))?;
    Ok(Exit::Done)
}

/// Names of the instances that are ready.
async fn ready(client: &mut Client) -> Result<BTreeSet<String>, Failure> {
    let status = client.status(pb::StatusRequest::default()).await?.into_inner();
    Ok(status.instances.into_iter().filter(|i| i.state() == State::Ready).map(|i| i.name).collect())
}

/// Waits until the new supervisor reports the same ready instances as the old one, so that a `status` right after this command gives no
/// false alarm.
async fn successor(dir: &Path, before: u64, knew: &BTreeSet<String>) -> Result<pb::HelloReply, Failure> {
    let until = tokio::time::Instant::now() + CONFIRMED_WITHIN;
    loop {
        let mut client = find::dial(dir, ANSWER_WITHIN).await?;
        if let Ok(reply) = client.hello(pb::HelloRequest::default()).await {
            let reply = reply.into_inner();
            let confirmed = reply.exec != before && ready(&mut client).await.is_ok_and(|known| known.is_superset(knew));
            // If some daemons are still missing, one may have died just now. `status` will show it.
            if confirmed || (reply.exec != before && tokio::time::Instant::now() > until) {
                return Ok(reply);
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
}
