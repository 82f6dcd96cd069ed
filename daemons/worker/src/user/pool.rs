//! Connects the decisions of [`UserWorker`] to the event loop of the pool. The lookups from one round of the loop are
//! sent in one request.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::sync::oneshot;
use wk_link::sender::PoisonedItem;
use wk_link::{Delivery, Kind};
use wk_proto::cluster::v1 as pb;
use wk_proto::worker::v1::{LoginsReply, LoginsRequest, OnlineConn};
use wk_rpc::{ClusterDataClient, Table};
use wk_types::{Bucket, ConnId, DeviceFlag, InstanceName};

use super::handler::UserWorker;
use super::kick;
use super::online_file::FileWrite;
use super::output::Links;
use crate::clock::now;
use crate::limits::LOOKUP_QUERIES_MAX;
use crate::metrics::UserMetrics;
use crate::origin::{Now, Origin, Sender};
use crate::peers::Peers;
use crate::pool::{Calls, PoolHandler};
use crate::rpc::changes::ChangeTracker;
use crate::state::PoolState;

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
    Lookup(usize, Option<Vec<pb::Answer>>),
    /// Result of a write to the file of reported connections.
    FileWrite(io::Result<()>),
}

/// User pool.
#[derive(Debug)]
pub struct UserPool {
    pub instance: InstanceName,
    /// Changes of rows in progress.
    pub changes: ChangeTracker,
    pub users: UserWorker,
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
        let pool = self.instance.daemon;
        let changed = !table.has_same_owners(previous, pool);
        let is_owned = |uid: &str| {
            table.owner(pool, Bucket::for_key(uid)).is_none_or(|owner| owner == self.instance.process_addr())
        };
        self.users.retain_owned_restored(is_owned, &mut self.links);
        self.users.on_table(table, changed, now, &mut self.links);
        if !table.is_moving(pool) && (changed || previous.is_moving(pool)) {
            // Drop the sessions of buckets that have moved away, or whose move to this worker was cancelled.
            self.users.retain_owned(is_owned, &mut self.links);
        }
    }

    fn on_new_sender(&mut self, sender: Sender) {
        self.users.on_new_sender(sender, now(), &mut self.links);
    }

    fn on_item(&mut self, sender: Sender, item: Delivery, now: Now) {
        self.users.on_item(sender, item, now, &mut self.links);
    }

    fn on_settled(&mut self, tokens: &[u64]) {
        self.links.on_settled(tokens);
    }

    fn on_poisoned(&mut self, item: &PoisonedItem) {
        if item.kind == Kind::Online {
            return self.links.on_settled(&[item.token]);
        }
        self.users.refuse_poisoned(&item.body, Origin::from_token(item.token), &mut self.links);
    }

    /// Ignores callers that have given up.
    fn on_control(&mut self, call: Control, now: Now) {
        match call {
            Control::Online(uids, reply) => drop(reply.send(self.online_conns(&uids))),
            Control::Logins(request, reply) => drop(reply.send(self.logins(&request))),
            Control::Invalidate(uid, flags, reply) => {
                self.users.invalidate(&uid, &flags);
                if reply.send(()).is_err() {
                    tracing::debug!("the caller no longer waits");
                }
            }
            Control::InvalidateAll(reply) => {
                self.users.invalidate_all();
                if reply.send(()).is_err() {
                    tracing::debug!("the caller no longer waits");
                }
            }
            Control::Kick(uid, flags, action) => self.users.kick_devices(&uid, &flags, action, now, &mut self.links),
            Control::KickConn(uid, conn, action) => self.users.kick_conn(&uid, conn, action, now, &mut self.links),
        }
    }

    fn on_reply(&mut self, reply: Reply, now: Now) {
        match reply {
            Reply::Lookup(request_id, responses) => {
                self.users.on_lookup_done(request_id, responses, now, &mut self.links)
            }
            Reply::FileWrite(outcome) => {
                if let Some(reporter) = &mut self.links.reporter {
                    reporter.file.finish_write(outcome);
                }
            }
        }
    }

    fn on_tick(&mut self, now: Now) {
        self.users.tick(now, &mut self.links);
        if let Some(reporter) = &mut self.links.reporter {
            reporter.tick(now);
        }
        let unsettled = self.links.peers.unsettled();
        self.state.connections.store(u64::try_from(self.users.presence().len()).unwrap_or(0), Ordering::Relaxed);
        self.metrics.update(&self.users, unsettled);
    }

    fn flush(&mut self, calls: &Calls<Reply>, now: Now) {
        self.links.flush(now);
        if let Some(write) = self.links.reporter.as_mut().and_then(|reporter| reporter.file.next_write()) {
            calls.push(Box::pin(async { Reply::FileWrite(run_write(write).await) }));
        }
        self.users.flush(&mut self.links);
        for (request_id, queries) in self.links.lookups.drain(..) {
            self.metrics.lookups.inc();
            let cluster = self.cluster.clone();
            calls.push(Box::pin(async move { Reply::Lookup(request_id, lookup(&cluster, &queries).await) }));
        }
    }

    fn is_ready(&self) -> bool {
        self.users.knows_all_sessions()
    }

    /// True when no change is in progress in the moving buckets. At the end of a move, all sessions must be known, too.
    fn can_ack_epoch(&self, table: &Table) -> bool {
        let pool = self.instance.daemon;
        self.changes.can_move_buckets(table, pool) && (!table.is_pool_held(pool) || self.users.knows_all_sessions())
    }

    fn is_idle(&self) -> bool {
        self.links.pending() == 0 && self.users.waiting_count() == 0
    }

    /// Writes the last changes to the file of reported connections.
    async fn finish(&mut self) {
        if let Some(write) = self.links.reporter.as_mut().and_then(|reporter| reporter.file.next_write())
            && let Err(err) = run_write(write).await
        {
            tracing::warn!(%err, "the file of connections was not written: backends may get offline events twice");
        }
    }
}

impl UserPool {
    fn logins(&self, request: &LoginsRequest) -> LoginsReply {
        let online = u32::try_from(self.users.presence().users()).unwrap_or(u32::MAX);
        let (uid, limit) = (&request.uid, request.limit as usize);
        LoginsReply {
            online,
            refused: self.users.refused_logins().latest(uid, limit),
            logouts: self.users.logouts().latest(uid, limit),
        }
    }

    fn online_conns(&self, uids: &[String]) -> Option<Vec<OnlineConn>> {
        self.users.knows_all_sessions().then(|| {
            let sessions = uids.iter().flat_map(|uid| self.users.presence().user_sessions(uid));
            sessions
                .map(|session| OnlineConn {
                    uid: session.uid.to_string(),
                    device_flag: u32::from(session.flag.0),
                    device_level: u32::from(session.level.0),
                    conn: session.conn.0,
                })
                .collect()
        })
    }
}

/// Runs a write on a thread for blocking calls.
async fn run_write(file_write: FileWrite) -> io::Result<()> {
    tokio::task::spawn_blocking(|| file_write.run()).await.map_err(io::Error::other).flatten()
}

/// Responses to all queries; `None`: a request has failed, and all are retried.
async fn lookup(cluster: &ClusterDataClient, queries: &[pb::Query]) -> Option<Vec<pb::Answer>> {
    let mut responses = Vec::with_capacity(queries.len());
    for chunk in queries.chunks(LOOKUP_QUERIES_MAX) {
        let chunk = cluster.lookup(chunk.to_vec()).await;
        responses.extend(chunk.inspect_err(|err| tracing::debug!(%err, "lookup failed and will be retried")).ok()?);
    }
    Some(responses)
}
