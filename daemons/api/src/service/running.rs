//! The tasks that were started, and the order in which they stop.

use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use wk_backends::webhook::PreparedWebhooks;

use super::components::Components;
use super::port::RunningPort;
use crate::demo::Demo;
use crate::follower::Follower;
use crate::limits::LINK_CLOSE_TIMEOUT;

/// Tasks that were started and have to be stopped.
#[derive(Default)]
pub(super) struct RunningTasks {
    /// `None`: this node has been the serving node since the start of this process.
    pub(super) follower: Option<Follower>,
    pub(super) ports: Vec<RunningPort>,
    /// The chat demo, once its port is open.
    pub(super) demo: Option<Demo>,
    /// Prepared at the start, started when clients are allowed.
    pub(super) webhooks: Option<PreparedWebhooks>,
    pub(super) webhooks_stop: CancellationToken,
    pub(super) webhooks_tasks: TaskTracker,
    /// Stops the calls to backends (notices, the hook and the datasource), and the commands to online members.
    /// Cancelled after the workers have drained.
    pub(super) backends_stop: CancellationToken,
    pub(super) backends_tasks: TaskTracker,
}

/// Stops accepting on all ports, and stops the webhooks. The next process continues at their cursors.
async fn stop_accepting(running: &mut RunningTasks) {
    running.webhooks_stop.cancel();
    for port in &mut running.ports {
        port.stop_accepting().await;
    }
}

/// Drains the process, in the order that [`super`] gives.
pub(super) async fn stop(components: &Components, mut running: RunningTasks) {
    stop_accepting(&mut running).await;
    if let Some(follower) = running.follower.take() {
        follower.shut_down().await;
    }
    components.imports.shutdown().await;
    // Every accepted client gets an answer. So wait for their first bytes before new requests are refused.
    for port in &mut running.ports {
        port.shutdown.wait_first_bytes().await;
    }
    components.request_gate.quiesce();
    if let Some(demo) = running.demo {
        demo.shutdown().await;
    }
    for port in running.ports {
        port.tasks.wait().await;
    }
    components.proxy_server.drain().await;
    components.internal_api.drain().await;
    running.webhooks_tasks.close();
    running.webhooks_tasks.wait().await;
    running.backends_stop.cancel();
    running.backends_tasks.close();
    running.backends_tasks.wait().await;
    tracing::debug!(requests = components.request_limits.in_flight(), "finished draining requests");
    components.link_server.close(LINK_CLOSE_TIMEOUT).await;
    components.background_stop.cancel();
    components.tasks.close();
    components.tasks.wait().await;
}
