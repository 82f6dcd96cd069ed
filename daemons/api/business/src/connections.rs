//! Lists and closes single client connections (`docs/reference/http.md` §9).

use wk_os::clock::unix_ms;
use wk_proto::gateway::v1 as pb;
use wk_proto::worker::v1::KickRequest;
use wk_types::{ConnId, NodeId};

use crate::dto::{CloseConnectionRequest, ConnectionInfo, ConnectionList, Status};
use crate::error::{ApiError, internal_error};
use crate::infra::text::{format_duration, rfc3339};
use crate::limits::{CONNECTIONS_OFFSET_MAX, CONNECTIONS_PAGE_SIZE, CONNECTIONS_PAGE_SIZE_MAX, OWNER_CALL_DEADLINE};
use crate::node::admin::NodeAdmin;

/// Parameters of `/connz`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ConnzQuery {
    /// Part of the uid; blank: all connections.
    pub uid: String,
    /// Sort key, such as `inMsg` or `inMsgDesc`. COMPAT: an unknown key is no error. The list is then sorted by id.
    pub sort: String,
    /// Number of connections to skip.
    pub offset: u32,
    /// Maximum number of connections; 0: [`CONNECTIONS_PAGE_SIZE`].
    pub limit: u32,
    /// 0: all nodes.
    pub node_id: u64,
}

/// `GET /connz`.
///
/// # Errors
/// [`ApiError`] when `offset` is too large, the node is unknown, or no gateway responds.
pub async fn list(admin: &dyn NodeAdmin, node: NodeId, query: ConnzQuery) -> Result<ConnectionList, ApiError> {
    let limit = if query.limit == 0 { CONNECTIONS_PAGE_SIZE } else { query.limit.min(CONNECTIONS_PAGE_SIZE_MAX) };
    let page_end = query.offset.saturating_add(limit);
    let (sort, descending) = parse_sort_key(&query.sort);
    let uid = if query.uid.trim().is_empty() { String::new() } else { query.uid };
    // All connections before `offset` may be on one gateway. So each gateway returns its first `offset + limit`
    // connections, and the page is cut from the merged list.
    let limit_per_gateway = page_end.min(CONNECTIONS_OFFSET_MAX);
    let request = pb::ConnectionsRequest {
        uid,
        sort: sort.into(),
        descending,
        limit: limit_per_gateway,
        ..pb::ConnectionsRequest::default()
    };
    let mut replies = admin.connections(request, OWNER_CALL_DEADLINE).await;
    if !replies.select(query.node_id) && query.node_id != u64::from(node.0) {
        return Err(ApiError::bad_request("节点不存在！"));
    }
    let missing_nodes = replies.missing();
    let replies = replies.into_values();
    if replies.is_empty() && !missing_nodes.is_empty() {
        return Err(ApiError::bad_request("获取连接失败！"));
    }
    // A gateway that returned the maximum may have more connections.
    let is_truncated = replies.iter().any(|reply| reply.connections.len() >= CONNECTIONS_OFFSET_MAX as usize);
    if page_end > CONNECTIONS_OFFSET_MAX && is_truncated {
        return Err(ApiError::Refused(
            format!("offset + limit must be at most {CONNECTIONS_OFFSET_MAX}: narrow the list with uid").into(),
        ));
    }
    let total = replies.iter().map(|reply| reply.total).sum();
    let now_ms = unix_ms();
    let page = merge_page(replies, descending, query.offset, limit);
    let connections = page.into_iter().map(|conn| describe_conn(conn, node, now_ms)).collect();
    Ok(ConnectionList { connections, now: rfc3339(now_ms), total, offset: query.offset, limit, missing_nodes })
}

/// Parses a sort key. The second value is true for a descending order.
fn parse_sort_key(key: &str) -> (pb::SortBy, bool) {
    let (name, descending) = key.strip_suffix("Desc").map_or((key, false), |name| (name, true));
    let sort = match name {
        "inMsg" => pb::SortBy::InMsgs,
        "outMsg" => pb::SortBy::OutMsgs,
        "inMsgBytes" => pb::SortBy::InMsgBytes,
        "outMsgBytes" => pb::SortBy::OutMsgBytes,
        "inPacket" => pb::SortBy::InPackets,
        "outPacket" => pb::SortBy::OutPackets,
        "inPacketBytes" => pb::SortBy::InPacketBytes,
        "outPacketBytes" => pb::SortBy::OutPacketBytes,
        "pendingBytes" => pb::SortBy::PendingBytes,
        "uptime" => pb::SortBy::Uptime,
        "idle" => pb::SortBy::Idle,
        "protoVersion" => pb::SortBy::Version,
        "id" => pb::SortBy::Id,
        _ => return (pb::SortBy::Id, false),
    };
    (sort, descending)
}

/// Merges the sorted lists of several gateways and returns one page.
pub fn merge_page(
    replies: Vec<pb::ConnectionsReply>,
    descending: bool,
    offset: u32,
    limit: u32,
) -> Vec<pb::Connection> {
    let mut all: Vec<pb::Connection> = replies.into_iter().flat_map(|reply| reply.connections).collect();
    all.sort_by_key(|conn| (conn.rank, conn.conn));
    if descending {
        all.reverse();
    }
    all.into_iter().skip(offset as usize).take(limit as usize).collect()
}

fn describe_conn(conn: pb::Connection, node: NodeId, now_ms: i64) -> ConnectionInfo {
    let (ip, port) = conn.peer.rsplit_once(':').unwrap_or_default();
    let idle_ms = i64::try_from(conn.idle_ms).unwrap_or(i64::MAX);
    ConnectionInfo {
        id: ConnId(conn.conn).node_local_id(),
        uid: conn.uid,
        ip: ip.trim_matches(['[', ']']).to_owned(),
        port: port.parse().unwrap_or(0),
        last_activity: rfc3339(now_ms.saturating_sub(idle_ms).div_euclid(1000) * 1000),
        uptime: format_duration(conn.up_ms / 1000),
        idle: format_duration(conn.idle_ms / 1000),
        pending_bytes: conn.pending_bytes,
        in_msgs: conn.in_msgs,
        out_msgs: conn.out_msgs,
        in_msg_bytes: conn.in_msg_bytes,
        out_msg_bytes: conn.out_msg_bytes,
        in_packets: conn.in_packets,
        out_packets: conn.out_packets,
        in_packet_bytes: conn.in_packet_bytes,
        out_packet_bytes: conn.out_packet_bytes,
        device: format_device(conn.device_flag, conn.device_level),
        device_id: conn.device_id,
        version: conn.version,
        proxy_type_format: "本地连接".to_owned(),
        leader_id: node.0,
        node_id: ConnId(conn.conn).node().0,
    }
}

fn format_device(flag: u32, level: u32) -> String {
    let class = match flag {
        0 => "App",
        1 => "Web",
        2 => "PC",
        _ => "未知",
    };
    format!("{class}({})", if level == 0 { "从" } else { "主" })
}

/// `POST /conn/kick`, and `/conn/remove` (`silent`). COMPAT: a missing connection is no error.
pub async fn close(
    admin: &dyn NodeAdmin,
    node: NodeId,
    request: CloseConnectionRequest,
    silent: bool,
) -> Result<Status, ApiError> {
    if request.conn_id == 0 {
        return Err(ApiError::bad_request("conn_id is 0"));
    }
    let conn_node = match u16::try_from(request.node_id) {
        Ok(0) => node,
        Ok(id @ 1..=1023) => NodeId(id),
        // No node has this number, so no connection can match.
        _ => return Ok(Status::OK),
    };
    let conn = ConnId::from_backend_id(conn_node, request.conn_id.cast_unsigned()).0;
    let kick = KickRequest { uid: request.uid, conn, silent };
    admin.kick(kick).await.map_err(|err| internal_error("关闭连接失败！", &err))?;
    Ok(Status::OK)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sort_keys_match_the_original() {
        assert_eq!(parse_sort_key(""), (pb::SortBy::Id, false));
        assert_eq!(parse_sort_key("idDesc"), (pb::SortBy::Id, true));
        assert_eq!(parse_sort_key("outPacketBytesDesc"), (pb::SortBy::OutPacketBytes, true));
        assert_eq!(parse_sort_key("nothingDesc"), (pb::SortBy::Id, false));
    }

    #[test]
    fn merges_pages_of_several_gateways_in_order() {
        let reply = |conns: &[(u64, u64)]| pb::ConnectionsReply {
            total: 0,
            connections: conns
                .iter()
                .map(|(rank, conn)| pb::Connection { rank: *rank, conn: *conn, ..Default::default() })
                .collect(),
            traffic: None,
        };
        let page = |descending, offset, limit| {
            let page = merge_page(vec![reply(&[(1, 5), (4, 1)]), reply(&[(1, 2), (9, 3)])], descending, offset, limit);
            page.iter().map(|conn| conn.conn).collect::<Vec<_>>()
        };
        assert_eq!((page(false, 0, 9), page(true, 1, 2)), (vec![2, 5, 1, 3], vec![1, 5]));
    }

    #[test]
    fn connection_info_matches_the_original() {
        let conn = pb::Connection {
            conn: 23 << 54 | 7,
            peer: "[::1]:80".into(),
            up_ms: 61_000,
            device_level: 1,
            ..Default::default()
        };
        let info = describe_conn(conn, NodeId(23), 5_999);
        assert_eq!((info.id, info.ip.as_str(), info.port, info.uptime.as_str()), (7, "::1", 80, "1m1s"));
        assert_eq!((info.device.as_str(), info.last_activity.as_str()), ("App(主)", "1970-01-01T00:00:05Z"));
    }
}
