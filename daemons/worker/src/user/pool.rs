//! Connects the decisions of [`Users`] to the event loop of the pool. The lookups from one round of the loop are sent in one request.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::sync::oneshot;
use wk_link::sender::Poisoned;
use wk_link::{Delivery, Kind};
use wk_proto::cluster::v1 as pb;
use wk_proto::worker::v1::{LoginsReply, LoginsRequest, OnlineConn};
use wk_rpc::{ClusterData, Table};
use wk_types::{Bucket, ConnId, DeviceFlag, InstanceName};

use super::handle::Users;
use super::kick;
use super::out::Links;
use super::roll::Write;
use crate::clock::now;
use crate::limits::LOOKUP_QUERIES_MAX;
use crate::metrics::UserMetrics;
use crate::origin::{Now, Origin, Sender};
use crate::peers::Peers;
use crate::pool::{Calls, Decisions};
use crate::rpc::changes::Changes;
use crate::state::State;

/// Control calls.
#[derive(Debug)]
pub enum Ask {
    /// Live connections of these uids; `None`: sessions are not complete yet.
    Online(Vec<String>, oneshot::Sender<Option<Vec<OnlineConn>>>),
    /// Number of online users, refused logins and ended sessions.
    Logins(LoginsRequest, oneshot::Sender<LoginsReply>),
    /// Rows of a uid have changed in the cluster, so drop the cached ones.
    Changed(String, Vec<DeviceFlag>, oneshot::Sender<()>),
    /// Rows of any user may have changed.
    Forget(oneshot::Sender<()>),
    /// Kick the connections of a uid with one of these flags.
    Kick(String, Vec<DeviceFlag>, kick::Order),
    /// Kick one connection of a uid.
    KickConn(String, ConnId, kick::Order),
}

/// Results of calls and writes.
#[derive(Debug)]
pub enum Reply {
    /// Number of a lookup, and its answers.
    Loaded(usize, Option<Vec<pb::Answer>>),
    /// Result of a write to the file of reported connections.
    Wrote(io::Result<()>),
}

/// User pool.
#[derive(Debug)]
pub struct UserPool {
    pub me: InstanceName,
    /// Changes of rows in progress.
    pub changes: Changes,
    pub users: Users,
    pub links: Links,
    /// Client for rows of users.
    pub cluster: ClusterData,
    /// Readiness and counts, read by the process.
    pub state: Arc<State>,
    pub metrics: UserMetrics,
}

impl Decisions for UserPool {
    type Ask = Ask;
    type Reply = Reply;

    fn peers(&mut self) -> &mut Peers {
        &mut self.links.peers
    }

    fn table(&mut self, table: &Table, before: &Table, now: Now) {
        let pool = self.me.daemon;
        let changed = !table.same_owners(before, pool);
        let owned = |uid: &str| table.owner(pool, Bucket::of(uid)).is_none_or(|owner| owner == self.me.place());
        self.users.keep_past(owned, &mut self.links);
        self.users.table(table, changed, now, &mut self.links);
        if !table.is_moving(pool) && (changed || before.is_moving(pool)) {
            // Drop the sessions of buckets that have moved away, or whose move to this worker was cancelled.
            self.users.keep(owned, &mut self.links);
        }
    }

    fn met(&mut self, sender: Sender) {
        self.users.met(sender, now(), &mut self.links);
    }

    fn deliver(&mut self, sender: Sender, item: Delivery, now: Now) {
        self.users.deliver(sender, item, now, &mut self.links);
    }

    fn done(&mut self, tokens: &[u64]) {
        self.links.done(tokens);
    }

    fn poisoned(&mut self, item: &Poisoned) {
        if item.kind == Kind::Online {
            return self.links.done(&[item.token]);
        }
        self.users.poisoned(&item.body, Origin::from_token(item.token), &mut self.links);
    }

    /// Ignores callers that have given up.
    fn ask(&mut self, ask: Ask, now: Now) {
        match ask {
            Ask::Online(uids, reply) => drop(reply.send(self.online(&uids))),
            Ask::Logins(request, reply) => drop(reply.send(self.logins(&request))),
            Ask::Changed(uid, flags, reply) => {
                self.users.changed(&uid, &flags);
                if reply.send(()).is_err() {
                    tracing::debug!("the caller has given up");
                }
            }
            Ask::Forget(reply) => {
                self.users.forget();
                if reply.send(()).is_err() {
                    tracing::debug!("the caller has given up");
                }
            }
            Ask::Kick(uid, flags, order) => self.users.kick_flags(&uid, &flags, order, now, &mut self.links),
            Ask::KickConn(uid, conn, order) => self.users.kick_conn(&uid, conn, order, now, &mut self.links),
        }
    }

    fn reply(&mut self, reply: Reply, now: Now) {
        match reply {
            Reply::Loaded(load, answers) => self.users.loaded(load, answers, now, &mut self.links),
            Reply::Wrote(outcome) => {
                if let Some(news) = &mut self.links.news {
                    news.roll.wrote(outcome);
                }
            }
        }
    }

    fn tick(&mut self, now: Now) {
        self.users.tick(now, &mut self.links);
        if let Some(news) = &mut self.links.news {
            news.tick(now);
        }
        let unsettled = self.links.peers.unsettled();
        self.state.connections.store(u64::try_from(self.users.presence().len()).unwrap_or(0), Ordering::Relaxed);
        self.metrics.update(&self.users, unsettled);
    }

    fn flush(&mut self, calls: &Calls<Reply>, now: Now) {
        self.links.flush(now);
        if let Some(write) = self.links.news.as_mut().and_then(|news| news.roll.write()) {
            calls.push(Box::pin(async { Reply::Wrote(on_disk(write).await) }));
        }
        self.users.flush(&mut self.links);
        for (load, queries) in self.links.lookups.drain(..) {
            self.metrics.lookups.inc();
            let cluster = self.cluster.clone();
            calls.push(Box::pin(async move { Reply::Loaded(load, lookup(&cluster, &queries).await) }));
        }
    }

    fn is_ready(&self) -> bool {
        self.users.complete()
    }

    /// True when no change is in progress in the moving buckets. At the end of a move, all sessions must be known, too.
    fn has_let_go(&self, table: &Table) -> bool {
        let pool = self.me.daemon;
        self.changes.has_let_go(table, pool) && (!table.held(pool) || self.users.complete())
    }

    fn is_idle(&self) -> bool {
        self.links.owed() == 0 && self.users.waiting() == 0
    }

    /// Writes the last changes to the file of reported connections.
    async fn finish(&mut self) {
        if let Some(write) = self.links.news.as_mut().and_then(|news| news.roll.write())
            && let Err(err) = on_disk(write).await
        {
            tracing::warn!(%err, "the file of connections was not written: backends may get offline events twice");
        }
    }
}

impl UserPool {
    fn logins(&self, request: &LoginsRequest) -> LoginsReply {
        let online = u32::try_from(self.users.presence().users()).unwrap_or(u32::MAX);
        let (uid, limit) = (&request.uid, request.limit as usize);
        LoginsReply { online, refused: self.users.refused().last(uid, limit), logouts: self.users.logouts().last(uid, limit) }
    }

    fn online(&self, uids: &[String]) -> Option<Vec<OnlineConn>> {
        self.users.complete().then(|| {
            let sessions = uids.iter().flat_map(|uid| self.users.presence().of(uid));
            sessions
                .map(|s| OnlineConn {
                    uid: s.uid.to_string(),
                    device_flag: u32::from(s.flag.0),
                    device_level: u32::from(s.level.0),
                    conn: s.conn.0,
                })
                .collect()
        })
    }
}

/// Runs a write on a thread for blocking calls.
async fn on_disk(write: Write) -> io::Result<()> {
    tokio::task::spawn_blocking(|| write.run()).await.map_err(io::Error::other).flatten()
}

/// Answers to all queries; `None`: a request has failed, and all are retried.
async fn lookup(cluster: &ClusterData, queries: &[pb::Query]) -> Option<Vec<pb::Answer>> {
    let mut answers = Vec::with_capacity(queries.len());
    for part in queries.chunks(LOOKUP_QUERIES_MAX) {
        let part = cluster.lookup(part.to_vec()).await;
        answers.extend(part.inspect_err(|err| tracing::debug!(%err, "lookup failed and will be retried")).ok()?);
    }
    Some(answers)
}
