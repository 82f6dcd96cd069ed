//! Sends *notices* to the backend: the events `msg.offline` and `user.onlinestatus`, which come from workers.
//!
//! A worker keeps a notice until the api *settles* (acknowledges) it. The api does so when the backend has accepted the notice. If that takes more
//! than 250 ms, the api stores the notice in the cluster's *spool* and settles it then. So no worker waits for a backend, and a notice survives the
//! crash of any process. Each endpoint has a [`queue`] for each event that it wants. [`body`] builds the requests, [`batch`] handles the results, and
//! [`store`] keeps notices that have to wait, and [`refresh`] keeps them current.

mod batch;
mod body;
mod queue;
pub(crate) mod refresh;
mod store;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use wk_business::config::Webhook as Config;
use wk_business::fault::Bug;
use wk_business::metrics::ApiMetrics;
use wk_config::events::{MSG_OFFLINE, USER_ONLINE_STATUS};
use wk_journal::spool::Spool;
use wk_link::item::{Body as _, Offline, Online};
use wk_link::{Delivery, Kind, Peer};
use wk_rpc::ClusterData;
use wk_types::{Incarnation, NodeId};

use super::endpoint::Endpoint;
use crate::limits::NOTICES_WAITING_MAX;
use body::Rules;
use queue::NoticeQueue;
use store::Kept;

/// A notice that its worker still keeps.
pub(super) struct Held {
    kind: Kind,
    body: Bytes,
    /// Worker that sent it.
    from: String,
    since: Instant,
    /// Settles the notice, so that the worker can drop it.
    settle: Box<dyn FnOnce() + Send + Sync>,
}

/// Receives the notices of all workers. Clones share the queues.
#[derive(Debug, Clone, Default)]
pub struct Notices {
    offline: Arc<[mpsc::Sender<Held>]>,
    online: Arc<[mpsc::Sender<Held>]>,
}

impl std::fmt::Debug for Held {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Held").field("kind", &self.kind).field("from", &self.from).finish_non_exhaustive()
    }
}

impl Notices {
    /// Accepts an item. It is settled when every endpoint that wants it has received or stored it. If a queue has ended, the worker keeps the item
    /// for the next process.
    pub fn take(&self, peer: &Peer, item: Delivery) {
        let queues = if item.kind == Kind::Offline { &self.offline } else { &self.online };
        let readable = match item.kind {
            Kind::Offline => Offline::decode(&item.body).is_ok(),
            _ => Online::decode(&item.body).is_ok(),
        };
        if queues.is_empty() || !readable {
            return peer.settle(item.position);
        }
        // A count is needed only if several endpoints share the notice.
        let others = (queues.len() > 1).then(|| Arc::new(AtomicUsize::new(queues.len())));
        for queue in queues.iter() {
            let settled_by = peer.clone();
            let position = item.position;
            let others = others.clone();
            let settle = Box::new(move || {
                if others.is_none_or(|left| left.fetch_sub(1, Ordering::AcqRel) == 1) {
                    settled_by.settle(position);
                }
            });
            let held = Held { kind: item.kind, body: item.body.clone(), from: peer.name().to_owned(), since: Instant::now(), settle };
            // If the queue is full, or closed because the process stops, the notice is not settled, and the worker stores it.
            drop(queue.try_send(held));
        }
    }
}

/// Queues whose tasks have not started yet.
#[derive(Debug, Default)]
pub struct Queues {
    /// Queues by endpoint, in the order of the configuration.
    offline: Vec<Option<mpsc::Receiver<Held>>>,
    online: Vec<Option<mpsc::Receiver<Held>>>,
    /// A known bug that tests can turn on, to check that they detect it.
    pub bug: Option<Bug>,
}

/// Creates a queue for each event that an endpoint wants. Notices wait there until the tasks start.
pub fn open(config: &Config) -> (Notices, Queues) {
    let queues = |wanted: &dyn Fn(&wk_business::config::Endpoint) -> bool| {
        let queue = |endpoint| wanted(endpoint).then(|| mpsc::channel(NOTICES_WAITING_MAX)).unzip();
        let (senders, receivers): (Vec<Option<_>>, Vec<_>) = config.endpoints.iter().map(queue).unzip();
        (senders.into_iter().flatten().collect(), receivers)
    };
    let ((offline, offline_queues), (online, online_queues)) = (queues(&|endpoint| endpoint.offline), queues(&|endpoint| endpoint.online));
    (Notices { offline, online }, Queues { offline: offline_queues, online: online_queues, bug: None })
}

/// Identity of this process in spool rows and webhooks.
#[derive(Debug, Clone, Copy)]
pub struct Me {
    /// Id of this node.
    pub node: NodeId,
    /// Incarnation of this process.
    pub incarnation: Incarnation,
}

impl Queues {
    /// Runs the queues until `stop`, and then stores the rest in the spool. `endpoints` are those of the configuration.
    pub fn start(
        self,
        endpoints: &[Arc<Endpoint>],
        (cluster, me): (&ClusterData, Me),
        config: &Config,
        metrics: &ApiMetrics,
        (tasks, stop): (&TaskTracker, &CancellationToken),
    ) {
        for ((endpoint, offline), online) in endpoints.iter().zip(self.offline).zip(self.online) {
            let batch = endpoint.settings.batch.then_some(config.batch_messages);
            let types = endpoint.settings.types;
            let told = Rules::Offline { compress_above: config.compress_above, node: me.node, types, batch };
            for (event, incoming, rules) in [(MSG_OFFLINE, offline, told), (USER_ONLINE_STATUS, online, Rules::Online)] {
                let Some(incoming) = incoming else { continue };
                let spool = Spool::new(cluster.clone(), endpoint.name(), event, me.node, me.incarnation);
                let store = Arc::new(Kept::new(spool, cluster.clone()));
                let mut queue =
                    NoticeQueue::new((event, rules, config.refusals_max), incoming, store, Arc::clone(endpoint), metrics.clone());
                queue.bug = self.bug;
                queue.unread_for = config.offline_after.map_or(refresh::UNREAD_FOR, |after| after.min(refresh::UNREAD_FOR));
                tasks.spawn(queue.run(stop.clone()));
            }
        }
    }
}

/// Time after which a notice is written to the spool.
const HELD_MAX: Duration = Duration::from_millis(250);

#[cfg(test)]
mod tests;
