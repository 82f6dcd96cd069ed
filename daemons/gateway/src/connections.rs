//! `wk.gateway.v1.GatewayAdmin`: lists client connections for operators. A request names a sort order and a limit.
//!
//! Reactors have the traffic counters of connections, and hubs have their users. A request scans all connections in small batches. Between two
//! batches, reactors serve their clients, so that no client notices the scan. From each batch, only the connections that can still be in the result
//! are kept.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::try_join_all;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::task::yield_now;
use tonic::{Request, Response, Status};
use wk_proto::cluster::v1::Code;
use wk_proto::gateway::v1::gateway_admin_server::GatewayAdmin;
use wk_proto::gateway::v1::{Connection, ConnectionsReply, ConnectionsRequest, SortBy, Traffic};
use wk_rpc::clock::monotonic_ms;
use wk_rpc::status::with_code;
use wk_types::Incarnation;

use crate::exchange::{Command, Mailbox, Posted, Shared};
use crate::hubs::Hubs;
use crate::limits::{CONNECTIONS_MAX, CONNECTIONS_SPARE, INSPECT_MAX};
use crate::metrics::Metrics;
use crate::session::Session;
use crate::traffic::Seen;

#[derive(Debug, Clone)]
pub struct Connections {
    /// Hubs, which know the sessions.
    pub hubs: Arc<Hubs>,
    /// State shared with the hubs. It has the number of clients.
    pub shared: Arc<Shared>,
    /// Reactors that have the sockets, by index.
    pub reactors: Vec<Arc<Mailbox<Posted>>>,
    /// Counters of SENDs and deliveries.
    pub metrics: Metrics,
    /// Incarnation of this gateway.
    pub incarnation: Incarnation,
}

impl Connections {
    /// Scans all connections of a reactor in batches, and passes those that match the request to `first`.
    async fn look_through(&self, reactor: &Mailbox<Posted>, request: &ConnectionsRequest, first: &Mutex<First>) -> Result<(), Status> {
        let mut from = Some(0);
        while let Some(slot) = from {
            let (tell, told) = oneshot::channel();
            reactor.post_one(Command::Inspect(slot, tell));
            let part = told.await.map_err(|_| with_code(Code::NotReady, "the gateway is stopping"))?;
            from = part.next;
            {
                let mut first = first.lock();
                for seen in part.seen {
                    if let Some(session) = self.hubs.of(seen.conn).session(seen.conn).filter(|session| is_wanted(&session.uid, request)) {
                        first.offer(session, seen);
                    }
                }
            }
            yield_now().await;
        }
        Ok(())
    }

    /// Builds at most `limit` rows from `found`. Connections that have ended since the scan are skipped.
    async fn rows(&self, found: Vec<(u64, Seen)>, limit: usize) -> Vec<Connection> {
        let mut rows = Vec::with_capacity(limit.min(found.len()));
        for part in found.chunks(INSPECT_MAX) {
            {
                let now_ms = monotonic_ms();
                let row = |(rank, seen): &(u64, Seen)| Some(row(*rank, self.hubs.of(seen.conn).session(seen.conn)?, seen, now_ms));
                rows.extend(part.iter().filter_map(row).take(limit - rows.len()));
            }
            yield_now().await;
        }
        rows
    }
}

#[tonic::async_trait]
impl GatewayAdmin for Connections {
    async fn connections(&self, request: Request<ConnectionsRequest>) -> Result<Response<ConnectionsReply>, Status> {
        let request = request.into_inner();
        let limit = request.limit.min(CONNECTIONS_MAX) as usize;
        let first = Mutex::new(First::new(request.sort(), request.descending, limit + CONNECTIONS_SPARE));
        // With a limit of 0 only the total is requested, so no scan is needed.
        if limit > 0 {
            try_join_all(self.reactors.iter().map(|reactor| self.look_through(reactor, &request, &first))).await?;
        }
        let connections = self.rows(first.into_inner().found(), limit).await;
        let (sends, deliveries) = (self.metrics.send.count.get(), self.metrics.recv.count.get());
        let traffic = Some(Traffic { incarnation: self.incarnation, sends, deliveries });
        Ok(Response::new(ConnectionsReply { total: u32::try_from(self.shared.clients()).unwrap_or(u32::MAX), connections, traffic }))
    }
}

/// True when this uid matches the filters of the request.
fn is_wanted(uid: &str, request: &ConnectionsRequest) -> bool {
    let behind = request.after.is_empty() || uid > request.after.as_str();
    behind && uid.starts_with(&request.prefix) && (request.uid.is_empty() || uid.contains(&request.uid))
}

/// Keeps the first `most` connections in the sort order, and drops the others.
struct First {
    sort: SortBy,
    /// XORed with rank and connection id. `u64::MAX` reverses their order; 0 keeps it.
    mask: u64,
    most: usize,
    /// Sorted by uid (empty unless the list is sorted by user), then by rank, then by connection id. If ranks are equal, the older connection comes
    /// first. In descending order it comes last.
    kept: BTreeMap<(Box<str>, u64, u64), Seen>,
}

impl First {
    fn new(sort: SortBy, descending: bool, most: usize) -> Self {
        let mask = if descending && sort != SortBy::Uid { u64::MAX } else { 0 };
        Self { sort, mask, most, kept: BTreeMap::new() }
    }

    fn offer(&mut self, session: &Session, seen: Seen) {
        let uid = if self.sort == SortBy::Uid { &*session.uid } else { "" };
        let key = (uid, rank(self.sort, session, &seen) ^ self.mask, seen.conn.0 ^ self.mask);
        if self.kept.len() >= self.most {
            if self.kept.last_key_value().is_none_or(|((uid, rank, conn), _)| key >= (&**uid, *rank, *conn)) {
                return;
            }
            self.kept.pop_last();
        }
        self.kept.insert((uid.into(), key.1, key.2), seen);
    }

    /// Kept connections in order, each with its rank.
    fn found(self) -> Vec<(u64, Seen)> {
        self.kept.into_iter().map(|((_, rank, _), seen)| (rank ^ self.mask, seen)).collect()
    }
}

/// Returns the sort key of a connection. When sorting by uid, it is 0 for all connections.
fn rank(sort: SortBy, session: &Session, seen: &Seen) -> u64 {
    match sort {
        SortBy::Uid => 0,
        SortBy::Id => seen.conn.0,
        // COMPAT: sorts by the time of the login, so the oldest connection comes first.
        SortBy::Uptime => session.since_ms,
        SortBy::Version => session.version.get().into(),
        SortBy::InMsgs => seen.traffic.received.msgs.into(),
        SortBy::OutMsgs => seen.traffic.sent.msgs.into(),
        SortBy::InMsgBytes => seen.traffic.received.msg_bytes,
        SortBy::OutMsgBytes => seen.traffic.sent.msg_bytes,
        SortBy::InPackets => seen.traffic.received.packets.into(),
        SortBy::OutPackets => seen.traffic.sent.packets.into(),
        SortBy::InPacketBytes => seen.traffic.received.packet_bytes,
        SortBy::OutPacketBytes => seen.traffic.sent.packet_bytes,
        SortBy::PendingBytes => seen.pending_bytes as u64,
        // COMPAT: sorts by the time of the last received byte, so the connection that has been idle for longest comes first.
        SortBy::Idle => seen.active_ms,
    }
}

fn row(rank: u64, session: &Session, seen: &Seen, now_ms: u64) -> Connection {
    let (received, sent) = (seen.traffic.received, seen.traffic.sent);
    Connection {
        conn: session.at.conn.0,
        uid: session.uid.to_string(),
        device_id: session.device_id.to_string(),
        device_flag: session.device_flag.0.into(),
        device_level: session.device_level.0.into(),
        version: session.version.get().into(),
        peer: seen.peer.to_string(),
        up_ms: now_ms.saturating_sub(session.since_ms),
        idle_ms: now_ms.saturating_sub(seen.active_ms),
        pending_bytes: seen.pending_bytes as u64,
        in_msgs: received.msgs,
        out_msgs: sent.msgs,
        in_packets: received.packets,
        out_packets: sent.packets,
        in_msg_bytes: received.msg_bytes,
        out_msg_bytes: sent.msg_bytes,
        in_packet_bytes: received.packet_bytes,
        out_packet_bytes: sent.packet_bytes,
        rank,
        json: session.json,
    }
}

#[cfg(test)]
mod tests;
