//! Calls from the supervisor to a daemon: activation, admission, exchange of its program, metrics.

use std::time::Duration;

use tokio::time::{sleep, timeout};
use tonic::Code;
use tonic::transport::Channel;
use wk_proto::lifecycle::v1::admin_client::AdminClient;
use wk_proto::lifecycle::v1::lifecycle_client::LifecycleClient;
use wk_proto::lifecycle::v1::{
    ActivateReply, ActivateRequest, AdmitRequest, MetricsRequest, ReexecReply, ReexecRequest, RereadRequest, WaitsRequest,
};

use crate::engine::FactSender;
use crate::limits::{CALL_TIMEOUT, EXCHANGE_TIMEOUT, HEALTH_RETRY};
use crate::table::{Exchanged, Fact};

/// Tells the daemon that the daemons it requires are Ready, and retries until it answers. Then keeps reporting what its start waits for
/// outside this machine. The owner drops this task when the process ends.
pub(crate) async fn activate(channel: Channel, facts: FactSender) {
    // The first answer may take as long as the daemon needs to start. The start timeout limits that.
    let means = activated(channel.clone()).await;
    facts.send(Fact::Means(means)).await;
    let (mut client, mut known) = (LifecycleClient::new(channel), String::new());
    loop {
        let why = match client.waits(WaitsRequest { known: known.clone() }).await {
            Ok(reply) => reply.into_inner().why,
            // UNTIL 0.4: a daemon of an earlier release does not know this call.
            Err(status) if status.code() == Code::Unimplemented => return,
            // Retry. While the daemon does not answer, its start deadline applies.
            Err(_) => {
                sleep(HEALTH_RETRY).await;
                String::new()
            }
        };
        if why != known {
            facts.send(Fact::Waits(why.clone())).await;
            known = why;
        }
    }
}

/// Exchanges the program inside the daemon's process, which keeps the clients, and reports the result. The owner drops this task when the
/// process ends.
pub(crate) async fn exchange(channel: Channel, request: ReexecRequest, reads: u64, facts: FactSender) {
    let (number, mut client) = (request.number, LifecycleClient::new(channel.clone()));
    let outcome = match timeout(EXCHANGE_TIMEOUT, client.reexec(request)).await {
        Ok(Ok(reply)) => match reply.into_inner() {
            ReexecReply { why, restart: true } => Exchanged::Restart(why),
            ReexecReply { why, restart: false } => Exchanged::Failed(why),
        },
        Ok(Err(status)) if status.code() == Code::Unimplemented => Exchanged::Restart("it does not support an exchange".into()),
        // The connection ends when the program is replaced, so the result comes with the next activation.
        Ok(Err(_)) => match timeout(EXCHANGE_TIMEOUT, activated(channel)).await {
            Ok(reply) => {
                let (exchange, text) = (reply.exchange, reply.exchange_text.clone());
                facts.send(Fact::Means(reply)).await;
                if exchange == number {
                    Exchanged::Done { text, reads }
                } else {
                    Exchanged::Failed(format!("the old program keeps running: {text}"))
                }
            }
            Err(_) => Exchanged::Restart("it does not answer after the exchange".into()),
        },
        Err(_) => Exchanged::Restart("it does not answer".into()),
    };
    facts.send(Fact::Exchanged(outcome)).await;
}

/// Activates the daemon, and retries until it answers.
async fn activated(channel: Channel) -> ActivateReply {
    let mut client = LifecycleClient::new(channel);
    loop {
        match client.activate(ActivateRequest {}).await {
            Ok(reply) => return reply.into_inner(),
            Err(status) => tracing::debug!(%status, "not there yet"),
        }
        sleep(HEALTH_RETRY).await;
    }
}

/// Tells the daemon that clients are admitted, and retries until it has answered.
pub(crate) async fn admit(channel: Channel) {
    let mut client = LifecycleClient::new(channel);
    loop {
        match timeout(CALL_TIMEOUT, client.admit(AdmitRequest {})).await {
            Ok(Ok(_)) => return,
            Ok(Err(status)) => tracing::debug!(%status, "admit not taken, repeated"),
            Err(_) => tracing::debug!("admit not answered, repeated"),
        }
        sleep(HEALTH_RETRY).await;
    }
}

/// Makes the daemon read its certificate again at once. Without this call, the daemon would notice a new certificate a little later.
pub(crate) async fn reread(channel: Channel) {
    if !matches!(timeout(CALL_TIMEOUT, AdminClient::new(channel).reread(RereadRequest {})).await, Ok(Ok(_))) {
        tracing::info!("a daemon does not read its certificate at once");
    }
}

pub(crate) async fn metrics(channel: Channel, within: Duration) -> Result<String, tonic::Status> {
    let call = timeout(within, AdminClient::new(channel).metrics(MetricsRequest {})).await;
    let reply = call.map_err(|_| tonic::Status::deadline_exceeded("no answer"))??;
    Ok(reply.into_inner().text)
}
