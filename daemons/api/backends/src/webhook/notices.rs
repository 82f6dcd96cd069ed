//! Sends *notices* to the backend: the events `msg.offline` and `user.onlinestatus`, which come from workers.
//!
//! A worker keeps a notice until the api *settles* (acknowledges) it. The api does so when the backend has accepted the
//! notice. If that takes more than 250 ms, the api stores the notice in the cluster's *spool* and settles it then. So
//! no worker waits for a backend, and a notice survives the crash of any process. Each endpoint has a [`queue`] for
//! each event that it wants, which makes all decisions. Its [`driver`] carries them out, with the endpoint and the
//! [`store`]. [`waiting`] orders the notices, [`requests`] builds their requests, [`batch`] handles the results, and
//! [`refresh`] keeps late notices current.

mod batch;
mod driver;
mod queue;
pub(crate) mod refresh;
mod requests;
mod store;
mod waiting;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use wk_business::config::WebhookConfig;
use wk_business::fault_injection::InjectedBug;
use wk_business::metrics::ApiMetrics;
use wk_business::node::Node;
use wk_config::events::{MSG_OFFLINE, USER_ONLINE_STATUS};
use wk_journal::spool::Spool;
use wk_link::item::{Body as _, OfflineNotice, OnlineNotice};
use wk_link::{Delivery, Kind, Peer};
use wk_rpc::ClusterDataClient;
use wk_telemetry::{Damaged, OkOrReport as _};
use wk_types::{Incarnation, NodeId};

use super::endpoint::Endpoint;
use crate::limits::NOTICE_QUEUE_CAPACITY;
use driver::Driver;
use queue::QueueConfig;
use requests::RequestRules;
use store::ClusterStore;

/// A notice that its worker still keeps.
pub(super) struct UnsettledNotice {
    kind: Kind,
    body: Bytes,
    /// Node and name of the worker that sent it.
    worker_name: String,
    received_at: Instant,
    /// Settles the notice, so that the worker can drop it.
    settle: Box<dyn FnOnce() + Send + Sync>,
}

/// Queues of the endpoints that want one event.
type NoticeSenders = Arc<[mpsc::Sender<UnsettledNotice>]>;

/// Receives the notices of all workers. Clones share the queues.
#[derive(Debug, Clone, Default)]
pub struct NoticeRouter {
    offline: NoticeSenders,
    online: NoticeSenders,
}

impl std::fmt::Debug for UnsettledNotice {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("UnsettledNotice")
            .field("kind", &self.kind)
            .field("worker_name", &self.worker_name)
            .finish_non_exhaustive()
    }
}

impl NoticeRouter {
    /// Accepts an item. It is settled when every endpoint that wants it has received or stored it. If a queue has
    /// ended, the worker keeps the item for the next process.
    pub fn accept(&self, peer: &Peer, item: Delivery) {
        let queues = if item.kind == Kind::Offline { &self.offline } else { &self.online };
        let is_decodable = match item.kind {
            Kind::Offline => {
                OfflineNotice::decode(&item.body).ok_or_report(Damaged::LinkItem, "offline notice").is_some()
            }
            _ => OnlineNotice::decode(&item.body).ok_or_report(Damaged::LinkItem, "online notice").is_some(),
        };
        if queues.is_empty() || !is_decodable {
            return peer.settle(item.position);
        }
        // A count is needed only if several endpoints share the notice.
        let remaining = if queues.len() > 1 { Some(Arc::new(AtomicUsize::new(queues.len()))) } else { None };
        for queue in queues.iter() {
            let worker = peer.clone();
            let position = item.position;
            let remaining = remaining.clone();
            let settle = Box::new(move || {
                if remaining.is_none_or(|counter| counter.fetch_sub(1, Ordering::AcqRel) == 1) {
                    // The worker repeats the notice if its ack is late.
                    worker.settle_urgently(position);
                }
            });
            let unsettled = UnsettledNotice {
                kind: item.kind,
                body: item.body.clone(),
                worker_name: format!("{}/{}", peer.addr().node(), peer.name()),
                received_at: Instant::now(),
                settle,
            };
            // If the queue is full, or closed because the process stops, the notice is not settled, and the worker
            // stores it.
            drop(queue.try_send(unsettled));
        }
    }
}

/// Queues whose tasks have not started yet.
#[derive(Debug, Default)]
pub struct NoticeQueues {
    /// Queues by endpoint, in the order of the configuration.
    offline: Vec<Option<mpsc::Receiver<UnsettledNotice>>>,
    online: Vec<Option<mpsc::Receiver<UnsettledNotice>>>,
    /// A known bug that tests can turn on, to check that they detect it.
    pub injected_bug: Option<InjectedBug>,
}

/// Creates a queue for each event that an endpoint wants. Notices wait there until the tasks start.
pub fn open(config: &WebhookConfig) -> (NoticeRouter, NoticeQueues) {
    let (offline, offline_queues) = open_queues(config, |endpoint| endpoint.wants_offline);
    let (online, online_queues) = open_queues(config, |endpoint| endpoint.wants_online_status);
    (
        NoticeRouter { offline, online },
        NoticeQueues { offline: offline_queues, online: online_queues, injected_bug: None },
    )
}

/// Opens a queue for each endpoint that wants an event. The receivers have the order of all endpoints.
fn open_queues(
    config: &WebhookConfig,
    wants_event: fn(&wk_business::config::Endpoint) -> bool,
) -> (NoticeSenders, Vec<Option<mpsc::Receiver<UnsettledNotice>>>) {
    let mut senders = Vec::new();
    let mut receivers = Vec::new();
    for endpoint in &config.endpoints {
        if wants_event(endpoint) {
            let (sender, receiver) = mpsc::channel(NOTICE_QUEUE_CAPACITY);
            senders.push(sender);
            receivers.push(Some(receiver));
        } else {
            receivers.push(None);
        }
    }
    (senders.into(), receivers)
}

/// Identity of this process in spool rows and webhooks.
#[derive(Debug, Clone, Copy)]
pub struct ProcessIdentity {
    /// Id of this node.
    pub node: NodeId,
    /// Incarnation of this process.
    pub incarnation: Incarnation,
}

impl NoticeQueues {
    /// Runs the queues until `stop`, and then stores the rest in the spool. `endpoints` are those of the configuration.
    pub fn start(
        self,
        endpoints: &[Arc<Endpoint>],
        (cluster, node, identity): (&ClusterDataClient, &Arc<dyn Node>, ProcessIdentity),
        config: &WebhookConfig,
        metrics: &ApiMetrics,
        (tasks, stop): (&TaskTracker, &CancellationToken),
    ) {
        for ((endpoint, offline), online) in endpoints.iter().zip(self.offline).zip(self.online) {
            let batch_size = endpoint.settings.batch_offline.then_some(config.batch_size);
            let channel_types = endpoint.settings.channel_types;
            let offline_rules = RequestRules::Offline {
                compress_above: config.compress_above,
                node: identity.node,
                channel_types,
                batch_size,
            };
            for (event, incoming, rules) in
                [(MSG_OFFLINE, offline, offline_rules), (USER_ONLINE_STATUS, online, RequestRules::Online)]
            {
                let Some(incoming) = incoming else { continue };
                let spool = Spool::new(cluster.clone(), endpoint.name(), event, identity.node, identity.incarnation);
                let store = Arc::new(ClusterStore { spool, cluster: cluster.clone(), node: Arc::clone(node) });
                let queue_config = QueueConfig {
                    rules,
                    concurrency: if event == MSG_OFFLINE { endpoint.settings.concurrency } else { 1 },
                    refusals_max: config.refusals_max,
                    unread_window: refresh::UNREAD_WINDOW.min(config.offline_after.unwrap_or(Duration::MAX)),
                    injected_bug: self.injected_bug,
                };
                let driver = Driver::new(event, queue_config, store, Arc::clone(endpoint), metrics.clone());
                tasks.spawn(driver.run(incoming, stop.clone()));
            }
        }
    }
}

/// Time after which a notice is written to the spool.
const SPILL_DELAY: Duration = Duration::from_millis(250);

#[cfg(test)]
mod tests;
