//! Connects the decisions of [`UserWorker`] to the event loop of the pool. The lookups from one round of the loop are
//! sent in one request.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::sync::oneshot;
use wk_link::routes::BucketSet;
use wk_link::sender::PoisonedItem;
use wk_link::{Delivery, Kind, RefusedItem};
use wk_proto::cluster::v1 as pb;
use wk_proto::worker::v1::{LoginsReply, LoginsRequest, OnlineConn};
use wk_rpc::{ClusterDataClient, Table};
use wk_types::{Bucket, ConnId, DeviceFlag, InstanceName};

use super::counters::update_metrics;
use super::forward::return_refusal;
use super::handler::UserWorker;
use super::kick;
use super::online_file::FileWrite;
use super::online_replica::ReplicaReply;
use super::online_reporter::OnlineReporter;
use super::output::Links;
use crate::changes::tracker::ChangeTracker;
use crate::clock::now;
use crate::event_loop::{PendingCalls, PoolHandler};
use crate::gateways::GatewayTracker;
use crate::metrics::UserMetrics;
use crate::moves::recovered_buckets;
use crate::peers::Peers;
use crate::state::PoolState;
use crate::types::{Now, SenderInfo};

/// Control calls.
#[derive(Debug)]
pub enum Control {
    /// Live connections of these uids; `None`: sessions are not complete yet.
    Online(Vec<String>, oneshot::Sender<Option<Vec<OnlineConn>>>),
    /// Number of online users, refused logins and ended sessions.
    Logins(LoginsRequest, oneshot::Sender<LoginsReply>),
    /// Rows of a uid have changed in the cluster, so drop the cached ones.
    Invalidate(String, Vec<DeviceFlag>, oneshot::Sender<()>),
    /// Rows of any user may have changed.
    InvalidateAll(oneshot::Sender<()>),
    /// Kick the connections of a uid with one of these flags.
    Kick(String, Vec<DeviceFlag>, kick::KickAction),
    /// Kick one connection of a uid.
    KickConn(String, ConnId, kick::KickAction),
}

/// Results of calls and writes.
#[derive(Debug)]
pub enum Reply {
    /// Id of a lookup, and its responses.
    Lookup(usize, Option<Vec<pb::QueryResult>>),
    /// Result of a write to the file of reported connections.
    FileWrite(io::Result<()>),
    Replica(ReplicaReply),
}

/// User pool.
#[derive(Debug)]
pub struct UserPool {
    pub instance: InstanceName,
    /// Changes of rows in progress.
    pub change_tracker: ChangeTracker,
    pub worker: UserWorker,
    pub links: Links,
    /// Client for rows of users.
    pub cluster: ClusterDataClient,
    /// Readiness and counts, read by the process.
    pub state: Arc<PoolState>,
    pub metrics: UserMetrics,
}

impl PoolHandler for UserPool {
    type Control = Control;
    type Reply = Reply;

    fn peers(&mut self) -> &mut Peers {
        &mut self.links.peers
    }

    fn on_table(&mut self, table: &Table, previous: &Table, now: Now) {
        let daemon = self.instance.daemon;
        let owners_changed = !table.has_same_owners(previous, daemon);
        let is_owned = |uid: &str| {
            table.owner(daemon, Bucket::for_key(uid)).is_none_or(|owner| owner == self.instance.process_addr())
        };
        self.worker.drop_unowned_restored_conns(is_owned, &mut self.links);
        // The first items of a moving bucket can arrive before the table that ends the move.
        let moving = BucketSet::from_fn(|bucket| {
            table.is_bucket_moving(daemon, bucket) || previous.is_bucket_moving(daemon, bucket)
        });
        self.worker.inherit_buckets(moving, now);
        self.worker.on_table(table, owners_changed, now, &mut self.links);
        if !table.is_moving(daemon) && (owners_changed || previous.is_moving(daemon)) {
            // Drop the sessions of buckets that have moved away, or whose move to this worker was cancelled.
            self.worker.retain_owned(is_owned, &mut self.links);
        }
        if table.cluster_node_id().0 != 0
            && let Some(reporter) = &mut self.links.reporter
        {
            let owned = BucketSet::from_fn(|bucket| table.owner(daemon, bucket) == Some(self.instance.process_addr()));
            let recovered = recovered_buckets(table, previous, daemon);
            let stopped = self.worker.stopped.clone();
            reporter.enable_replica().set_buckets(owned, &recovered, stopped, now.mono_ms);
        }
    }

    fn on_new_sender(&mut self, sender: SenderInfo) {
        self.worker.on_new_sender(sender, now(), &mut self.links);
    }

    fn on_item(&mut self, sender: SenderInfo, item: Delivery, now: Now) {
        self.worker.on_item(sender, item, now, &mut self.links);
    }

    fn on_settled(&mut self, tokens: &[u64]) {
        self.links.on_settled(tokens);
    }

    fn on_refused(&mut self, item: &RefusedItem) {
        return_refusal(&item.body, item.token, item.refusal, &mut self.links);
    }

    fn on_poisoned(&mut self, item: &PoisonedItem) {
        if item.kind == Kind::Online {
            return self.links.on_settled(&[item.token]);
        }
        self.worker.on_poisoned(item.kind, &item.body, item.token, &mut self.links);
    }

    /// Ignores callers that have given up.
    fn on_control(&mut self, call: Control, now: Now) {
        match call {
            Control::Online(uids, reply) => drop(reply.send(self.online_conns(&uids))),
            Control::Logins(request, reply) => drop(reply.send(self.login_report(&request))),
            Control::Invalidate(uid, flags, reply) => {
                self.worker.invalidate(&uid, &flags);
                if reply.send(()).is_err() {
                    tracing::debug!("the caller no longer waits");
                }
            }
            Control::InvalidateAll(reply) => {
                self.worker.invalidate_all();
                if reply.send(()).is_err() {
                    tracing::debug!("the caller no longer waits");
                }
            }
            Control::Kick(uid, flags, action) => self.worker.kick_devices(&uid, &flags, action, now, &mut self.links),
            Control::KickConn(uid, conn, action) => self.worker.kick_conn(&uid, conn, action, now, &mut self.links),
        }
    }

    fn on_reply(&mut self, reply: Reply, now: Now) {
        match reply {
            Reply::Replica(reply) => {
                let Some(OnlineReporter { replica: Some(replica), file, .. }) = &mut self.links.reporter else {
                    return;
                };
                let mut conns = replica.on_reply(reply, now.mono_ms);
                conns.retain(|entry| !file.contains(entry.conn));
                self.worker.inherit_online_conns(conns, now, &mut self.links);
            }
            Reply::Lookup(request_id, responses) => {
                self.worker.set_clock(self.cluster.clock(), now);
                self.worker.on_lookup_done(request_id, responses, now, &mut self.links)
            }
            Reply::FileWrite(outcome) => {
                if let Some(reporter) = &mut self.links.reporter {
                    reporter.file.finish_write(outcome);
                }
            }
        }
    }

    fn on_tick(&mut self, now: Now) {
        self.worker.tick(now, &mut self.links);
        for (item, token) in self.links.channel_workers.take_expired_sends(now.mono_ms) {
            self.worker.refuse_forwarded(item.kind, &item.body, token, &mut self.links);
        }
        if let Some(reporter) = &mut self.links.reporter {
            reporter.tick(now);
        }
        let unsettled = self.links.peers.unsettled();
        self.state.connections.store(u64::try_from(self.worker.presence().len()).unwrap_or(0), Ordering::Relaxed);
        update_metrics(&self.metrics, &self.worker, unsettled);
    }

    fn flush(&mut self, calls: &PendingCalls<Reply>, now: Now) {
        self.links.flush(now);
        if let Some(write) = self.links.reporter.as_mut().and_then(|reporter| reporter.file.next_write()) {
            calls.push(Box::pin(async { Reply::FileWrite(run_write(write).await) }));
        }
        let replica = self.links.reporter.as_mut().and_then(|reporter| reporter.replica.as_mut());
        if let Some(request) = replica.and_then(|replica| replica.next_request(now.mono_ms)) {
            let cluster = self.cluster.clone();
            calls.push(Box::pin(async move { Reply::Replica(request.run(&cluster).await) }));
        }
        self.worker.flush(&mut self.links);
        for (request_id, queries) in self.links.lookups.drain(..) {
            self.metrics.lookups.inc();
            let cluster = self.cluster.clone();
            calls.push(Box::pin(async move { Reply::Lookup(request_id, lookup(&cluster, queries).await) }));
        }
    }

    fn gateways(&mut self) -> Option<&mut GatewayTracker> {
        Some(&mut self.worker.gateways)
    }

    fn is_ready(&self) -> bool {
        self.worker.knows_all_sessions()
    }

    /// True when no change is in progress in the moving buckets. At the end of a move, all sessions must be known, too.
    fn can_ack_epoch(&self, table: &Table) -> bool {
        let daemon = self.instance.daemon;
        self.change_tracker.can_move_buckets(table, daemon)
            && (!table.is_pool_draining(daemon) || self.worker.knows_all_sessions())
    }

    fn is_idle(&self) -> bool {
        self.links.pending_count() == 0 && self.worker.waiting_count() == 0
    }

    /// Writes the last changes to the file of reported connections.
    async fn finish(&mut self, _deadline: tokio::time::Instant) {
        if let Some(write) = self.links.reporter.as_mut().and_then(|reporter| reporter.file.next_write())
            && let Err(err) = run_write(write).await
        {
            tracing::warn!(%err, "the file of connections was not written: backends may get offline events twice");
        }
    }
}

impl UserPool {
    fn login_report(&self, request: &LoginsRequest) -> LoginsReply {
        let online = u32::try_from(self.worker.presence().user_count()).unwrap_or(u32::MAX);
        let uid = &request.uid;
        let limit = request.limit as usize;
        LoginsReply {
            online,
            refused: self.worker.refused_logins().latest(uid, limit),
            logouts: self.worker.logouts().latest(uid, limit),
        }
    }

    fn online_conns(&self, uids: &[String]) -> Option<Vec<OnlineConn>> {
        if !self.worker.knows_all_sessions() {
            return None;
        }
        let sessions = uids.iter().flat_map(|uid| self.worker.presence().user_sessions(uid));
        let conns = sessions.filter(|session| !session.kicked).map(|session| OnlineConn {
            uid: session.uid.to_string(),
            device_flag: u32::from(session.device_flag.0),
            device_level: u32::from(session.device_level.0),
            conn: session.conn.0,
            lacks_events: !session.supports_events,
        });
        Some(conns.collect())
    }
}

/// Runs a write on a thread for blocking calls.
async fn run_write(file_write: FileWrite) -> io::Result<()> {
    tokio::task::spawn_blocking(|| file_write.run()).await.map_err(io::Error::other).flatten()
}

/// Responses to all queries; `None`: the request has failed, and is retried.
async fn lookup(cluster: &ClusterDataClient, queries: Vec<pb::Query>) -> Option<Vec<pb::QueryResult>> {
    let result = cluster.lookup_partial(queries).await;
    result.inspect_err(|err| tracing::debug!(%err, "lookup failed and will be retried")).ok()
}
