//! Calls from the supervisor to a daemon: activation, allowing clients, reexec, metrics.

use std::time::Duration;

use tokio::time::{sleep, timeout};
use tonic::Code;
use tonic::transport::Channel;
use wk_proto::lifecycle::v1::admin_client::AdminClient;
use wk_proto::lifecycle::v1::lifecycle_client::LifecycleClient;
use wk_proto::lifecycle::v1::{
    ActivateReply, ActivateRequest, AdmitRequest, MetricsRequest, ReexecReply, ReexecRequest, RereadRequest,
    WaitsRequest,
};

use crate::engine::ProcessEventSender;
use crate::limits::{CALL_TIMEOUT, HEALTH_RETRY_DELAY, REEXEC_SLOW_STEPS, REEXEC_TIMEOUT};
use crate::os::proc;
use crate::process_table::{ProcessEvent, ReexecOutcome};
use wk_types::limits::reexec_extra_time;

/// Tells the daemon that the daemons it requires are Ready, and retries until it answers. Then keeps reporting what its
/// start waits for outside this machine. The owner drops this task when the process ends.
pub(crate) async fn activate(channel: Channel, event_tx: ProcessEventSender) {
    // The first response may take as long as the daemon needs to start. The start timeout limits that.
    let capabilities = activate_with_retry(channel.clone()).await;
    event_tx.send(ProcessEvent::Activated(capabilities)).await;
    let mut client = LifecycleClient::new(channel);
    let mut last_reason = String::new();
    loop {
        let reason = match client.waits(WaitsRequest { known: last_reason.clone() }).await {
            Ok(reply) => reply.into_inner().why,
            // Retry. While the daemon does not answer, its start deadline applies.
            Err(_) => {
                sleep(HEALTH_RETRY_DELAY).await;
                String::new()
            }
        };
        if reason != last_reason {
            event_tx.send(ProcessEvent::WaitReason(reason.clone())).await;
            last_reason = reason;
        }
    }
}

/// Re-executes the daemon inside its process, which keeps the clients, and reports the result. The owner drops this
/// task when the process ends.
pub(crate) async fn reexec(
    channel: Channel,
    pid: u32,
    request: ReexecRequest,
    config_fingerprint: u64,
    event_tx: ProcessEventSender,
) {
    // The size of the descriptor table is an upper bound for the number of sockets, and needs no counting.
    let sockets = proc::process(pid).and_then(|process| process.status().ok()).map_or(0, |status| status.fdsize);
    let pause = reexec_extra_time(sockets.into()) * REEXEC_SLOW_STEPS;
    event_tx.send(ProcessEvent::ReexecStarted { pause }).await;
    let reexec_id = request.number;
    let mut client = LifecycleClient::new(channel.clone());
    let outcome = match timeout(REEXEC_TIMEOUT + pause, client.reexec(request)).await {
        Ok(Ok(reply)) => match reply.into_inner() {
            ReexecReply { why: reason, restart: true } => ReexecOutcome::NeedsRestart(reason),
            ReexecReply { why: reason, restart: false } => ReexecOutcome::Failed(reason),
        },
        Ok(Err(status)) if status.code() == Code::Unimplemented => {
            ReexecOutcome::NeedsRestart("it does not support reexec".into())
        }
        // The connection ends when the program is replaced, so the result comes with the next activation.
        Ok(Err(_)) => match timeout(REEXEC_TIMEOUT + pause, activate_with_retry(channel)).await {
            Ok(reply) => {
                let completed_id = reply.reexec_number;
                let text = reply.reexec_result.clone();
                event_tx.send(ProcessEvent::Activated(reply)).await;
                if completed_id == reexec_id {
                    ReexecOutcome::Done { text, config_fingerprint }
                } else {
                    ReexecOutcome::Failed(format!("the old program keeps running: {text}"))
                }
            }
            Err(_) => ReexecOutcome::NeedsRestart("it does not answer after the reexec".into()),
        },
        Err(_) => ReexecOutcome::NeedsRestart("it does not answer".into()),
    };
    event_tx.send(ProcessEvent::ReexecFinished(outcome)).await;
}

/// Activates the daemon, and retries until it answers.
async fn activate_with_retry(channel: Channel) -> ActivateReply {
    let mut client = LifecycleClient::new(channel);
    loop {
        match client.activate(ActivateRequest {}).await {
            Ok(reply) => return reply.into_inner(),
            Err(status) => tracing::debug!(%status, "activate failed, retrying"),
        }
        sleep(HEALTH_RETRY_DELAY).await;
    }
}

/// Tells the daemon that it may accept clients, and retries until it has answered.
pub(crate) async fn allow_clients(channel: Channel) {
    let mut client = LifecycleClient::new(channel);
    loop {
        match timeout(CALL_TIMEOUT, client.admit(AdmitRequest {})).await {
            Ok(Ok(_)) => return,
            Ok(Err(status)) => tracing::debug!(%status, "admit refused, retrying"),
            Err(_) => tracing::debug!("admit timed out, retrying"),
        }
        sleep(HEALTH_RETRY_DELAY).await;
    }
}

/// Makes the daemon read its certificate again at once. Without this call, the daemon would notice a new certificate a
/// little later.
pub(crate) async fn reload_certificate(channel: Channel) {
    if !matches!(timeout(CALL_TIMEOUT, AdminClient::new(channel).reread(RereadRequest {})).await, Ok(Ok(_))) {
        tracing::info!("a daemon did not reload its certificate on request");
    }
}

pub(crate) async fn fetch_metrics(channel: Channel, limit: Duration) -> Result<String, tonic::Status> {
    let call = timeout(limit, AdminClient::new(channel).metrics(MetricsRequest {})).await;
    let reply = call.map_err(|_| tonic::Status::deadline_exceeded("no answer"))??;
    Ok(reply.into_inner().text)
}
