//! `wk.gateway.v1.GatewayAdmin`: lists client connections for operators. A request names a sort order and a limit.
//!
//! Reactors have the traffic counters of connections, and hubs have their users. A request scans all connections in
//! small batches. Between two batches, reactors serve their clients, so that no client notices the scan. From each
//! batch, only the connections that can still be in the result are kept.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::try_join_all;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::task::yield_now;
use tonic::{Request, Response, Status};
use wk_os::clock::monotonic_ms;
use wk_proto::cluster::v1::Code;
use wk_proto::gateway::v1::gateway_admin_server::GatewayAdmin;
use wk_proto::gateway::v1::{Connection, ConnectionsReply, ConnectionsRequest, SortBy, Traffic};
use wk_rpc::status::with_code;
use wk_types::Incarnation;

use crate::hubs::Hubs;
use crate::limits::{LISTED_CONNS_HEADROOM, LISTED_CONNS_MAX, STATS_BATCH_ENTRIES};
use crate::messages::{Mailbox, SharedState};
use crate::metrics::Metrics;
use crate::reactor::{Command, MailboxMessage};
use crate::session::Session;
use crate::traffic::ConnStats;

#[derive(Debug, Clone)]
pub struct ConnectionsService {
    /// Hubs, which know the sessions.
    pub hubs: Arc<Hubs>,
    /// State shared with the hubs. It has the number of clients.
    pub shared: Arc<SharedState>,
    /// Reactors that have the sockets, by index.
    pub reactors: Vec<Arc<Mailbox<MailboxMessage>>>,
    /// Counters of SENDs and deliveries.
    pub metrics: Metrics,
    /// Incarnation of this gateway.
    pub incarnation: Incarnation,
}

impl ConnectionsService {
    /// Scans all connections of a reactor in batches, and passes those that match the request to `top`.
    async fn scan_reactor(
        &self,
        mailbox: &Mailbox<MailboxMessage>,
        request: &ConnectionsRequest,
        top: &Mutex<TopConns>,
    ) -> Result<(), Status> {
        let mut next_index = Some(0);
        while let Some(index) = next_index {
            let (tx, rx) = oneshot::channel();
            mailbox.post_one(Command::CollectStats(index, tx));
            let batch = rx.await.map_err(|_| with_code(Code::NotReady, "the gateway is stopping"))?;
            next_index = batch.next_index;
            {
                let mut top = top.lock();
                for stats in batch.stats {
                    if let Some(session) = self
                        .hubs
                        .hub_for_conn(stats.conn)
                        .session(stats.conn)
                        .filter(|session| matches_filter(&session.uid, request))
                    {
                        top.insert(session, stats);
                    }
                }
            }
            yield_now().await;
        }
        Ok(())
    }

    /// Builds at most `limit` rows from `candidates`. Connections that have ended since the scan are skipped.
    async fn build_rows(&self, candidates: Vec<(u64, ConnStats)>, limit: usize) -> Vec<Connection> {
        let mut rows = Vec::with_capacity(limit.min(candidates.len()));
        for chunk in candidates.chunks(STATS_BATCH_ENTRIES) {
            let now_ms = monotonic_ms();
            for (rank, stats) in chunk {
                if rows.len() == limit {
                    break;
                }
                if let Some(session) = self.hubs.hub_for_conn(stats.conn).session(stats.conn) {
                    rows.push(connection_row(*rank, session, stats, now_ms));
                }
            }
            yield_now().await;
        }
        rows
    }
}

#[tonic::async_trait]
impl GatewayAdmin for ConnectionsService {
    async fn connections(&self, request: Request<ConnectionsRequest>) -> Result<Response<ConnectionsReply>, Status> {
        let request = request.into_inner();
        let limit = request.limit.min(LISTED_CONNS_MAX) as usize;
        let top = Mutex::new(TopConns::new(request.sort(), request.descending, limit + LISTED_CONNS_HEADROOM));
        // With a limit of 0 only the total is requested, so no scan is needed.
        if limit > 0 {
            try_join_all(self.reactors.iter().map(|reactor| self.scan_reactor(reactor, &request, &top))).await?;
        }
        let connections = self.build_rows(top.into_inner().into_sorted(), limit).await;
        let sends = self.metrics.send.count.get();
        let deliveries = self.metrics.recv.count.get();
        let traffic = Some(Traffic { incarnation: self.incarnation, sends, deliveries });
        Ok(Response::new(ConnectionsReply {
            total: u32::try_from(self.shared.client_count()).unwrap_or(u32::MAX),
            connections,
            traffic,
        }))
    }
}

/// True when this uid matches the filters of the request.
fn matches_filter(uid: &str, request: &ConnectionsRequest) -> bool {
    let is_after_cursor = request.after.is_empty() || uid > request.after.as_str();
    is_after_cursor && uid.starts_with(&request.prefix) && (request.uid.is_empty() || uid.contains(&request.uid))
}

/// Keeps the first `capacity` connections in the sort order, and drops the others.
struct TopConns {
    sort: SortBy,
    /// XORed with rank and connection id. `u64::MAX` reverses their order; 0 keeps it.
    order_mask: u64,
    capacity: usize,
    /// Sorted by uid (empty unless the list is sorted by user), then by rank, then by connection id. If ranks are
    /// equal, the older connection comes first. In descending order it comes last.
    entries: BTreeMap<(Box<str>, u64, u64), ConnStats>,
}

impl TopConns {
    fn new(sort: SortBy, descending: bool, capacity: usize) -> Self {
        let order_mask = if descending && sort != SortBy::Uid { u64::MAX } else { 0 };
        Self { sort, order_mask, capacity, entries: BTreeMap::new() }
    }

    fn insert(&mut self, session: &Session, stats: ConnStats) {
        let uid = if self.sort == SortBy::Uid { &*session.uid } else { "" };
        let key = (uid, rank(self.sort, session, &stats) ^ self.order_mask, stats.conn.0 ^ self.order_mask);
        if self.entries.len() >= self.capacity {
            if self.entries.last_key_value().is_none_or(|((uid, rank, conn), _)| key >= (&**uid, *rank, *conn)) {
                return;
            }
            self.entries.pop_last();
        }
        self.entries.insert((uid.into(), key.1, key.2), stats);
    }

    /// Kept connections in order, each with its rank.
    fn into_sorted(self) -> Vec<(u64, ConnStats)> {
        self.entries.into_iter().map(|((_, rank, _), stats)| (rank ^ self.order_mask, stats)).collect()
    }
}

/// Returns the sort key of a connection. When sorting by uid, it is 0 for all connections.
fn rank(sort: SortBy, session: &Session, stats: &ConnStats) -> u64 {
    match sort {
        SortBy::Uid => 0,
        SortBy::Id => stats.conn.0,
        // COMPAT: sorts by the time of the login, so the oldest connection comes first.
        SortBy::Uptime => session.login_ms,
        SortBy::Version => session.protocol.version().get().into(),
        SortBy::InMsgs => stats.traffic.received.msgs.into(),
        SortBy::OutMsgs => stats.traffic.sent.msgs.into(),
        SortBy::InMsgBytes => stats.traffic.received.msg_bytes,
        SortBy::OutMsgBytes => stats.traffic.sent.msg_bytes,
        SortBy::InPackets => stats.traffic.received.packets.into(),
        SortBy::OutPackets => stats.traffic.sent.packets.into(),
        SortBy::InPacketBytes => stats.traffic.received.packet_bytes,
        SortBy::OutPacketBytes => stats.traffic.sent.packet_bytes,
        SortBy::PendingBytes => stats.pending_bytes as u64,
        // COMPAT: sorts by the time of the last received byte, so the connection that has been idle for longest comes
        // first.
        SortBy::Idle => stats.last_active_ms,
    }
}

fn connection_row(rank: u64, session: &Session, stats: &ConnStats, now_ms: u64) -> Connection {
    let received = stats.traffic.received;
    let sent = stats.traffic.sent;
    Connection {
        conn: session.location.conn.0,
        uid: session.uid.to_string(),
        device_id: session.device_id.to_string(),
        device_flag: session.device_flag.0.into(),
        device_level: session.device_level.0.into(),
        version: session.protocol.version().get().into(),
        peer: stats.peer.to_string(),
        up_ms: now_ms.saturating_sub(session.login_ms),
        idle_ms: now_ms.saturating_sub(stats.last_active_ms),
        pending_bytes: stats.pending_bytes as u64,
        in_msgs: received.msgs,
        out_msgs: sent.msgs,
        in_packets: received.packets,
        out_packets: sent.packets,
        in_msg_bytes: received.msg_bytes,
        out_msg_bytes: sent.msg_bytes,
        in_packet_bytes: received.packet_bytes,
        out_packet_bytes: sent.packet_bytes,
        rank,
        json: session.protocol.is_json(),
    }
}

#[cfg(test)]
mod tests;
