//! Responses for operators of a node (`docs/reference/http.md` §9).

use serde::Serialize;

/// Response of `/connz`.
#[derive(Debug, Clone, Serialize, PartialEq, utoipa::ToSchema)]
pub struct ConnectionList {
    /// One page.
    pub connections: Vec<ConnectionInfo>,
    /// RFC 3339.
    pub now: String,
    /// Number of all connections, regardless of the filter.
    pub total: u32,
    /// Copied from the request.
    pub offset: u32,
    /// Copied from the request.
    pub limit: u32,
    /// Nodes that did not answer, so that their data is missing or incomplete. Absent: all have answered.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub missing_nodes: Vec<u16>,
}

/// One client connection.
#[derive(Debug, Clone, Default, Serialize, PartialEq, utoipa::ToSchema)]
pub struct ConnectionInfo {
    /// Number of the connection on its node.
    pub id: u64,
    /// User.
    pub uid: String,
    /// Address of the client.
    pub ip: String,
    /// Port of the client.
    pub port: u16,
    /// When the client last sent something. RFC 3339.
    pub last_activity: String,
    /// Time since the login, such as `1d2h3m4s`.
    pub uptime: String,
    /// Time since the client last sent something.
    pub idle: String,
    /// Output that waits for the client. Unit: bytes.
    pub pending_bytes: u64,
    /// Number of SEND frames.
    pub in_msgs: u32,
    /// Number of RECV frames.
    pub out_msgs: u32,
    /// Bytes of the SEND frames.
    pub in_msg_bytes: u64,
    /// Bytes of the RECV frames.
    pub out_msg_bytes: u64,
    /// Number of all frames from the client.
    pub in_packets: u32,
    /// Number of all frames to the client.
    pub out_packets: u32,
    /// Bytes of all frames from the client.
    pub in_packet_bytes: u64,
    /// Bytes of all frames to the client. The CONNACK counts as 0 bytes.
    pub out_packet_bytes: u64,
    /// Class and level of the device, such as `App(主)`.
    pub device: String,
    /// Device.
    pub device_id: String,
    /// Version of the client protocol.
    pub version: u32,
    /// Kind of connection. Always `本地连接` (local).
    pub proxy_type_format: String,
    /// The serving node.
    pub leader_id: u16,
    /// Node that holds the connection.
    pub node_id: u16,
}

/// Response of `/varz`.
#[derive(Debug, Clone, Default, Serialize, PartialEq, utoipa::ToSchema)]
#[schema(as = Variables)]
pub struct VarzResponse {
    /// Number of the node.
    pub server_id: String,
    /// Always `WuKongIM`.
    pub server_name: &'static str,
    /// Version of the server.
    pub version: String,
    /// Open client connections.
    pub connections: u64,
    /// Users who are online.
    pub user_handler_count: u64,
    /// Connections of these users.
    pub user_handler_conn_count: u64,
    /// Time since the oldest process of the node was started, such as `1d2h3m4s`.
    pub uptime: String,
    /// Threads of all processes.
    pub goroutine: u64,
    /// Resident memory of all processes. Unit: bytes.
    pub mem: u64,
    /// Processor time of all processes since their start, in percent of one core.
    pub cpu: f64,
    /// Frames from clients since the start.
    pub in_msgs: u64,
    /// Frames to clients.
    pub out_msgs: u64,
    /// Bytes of `in_msgs`.
    pub in_bytes: u64,
    /// Bytes of `out_msgs`.
    pub out_bytes: u64,
    /// Connections that were closed because the client did not read.
    pub slow_clients: u64,
    /// Frames that wait for a RECVACK.
    pub retry_queue: u64,
    /// Address for clients.
    pub tcp_addr: String,
    /// Address for clients.
    pub ws_addr: String,
    /// Address for clients.
    pub wss_addr: String,
    /// Address of the manager port.
    pub manager_addr: String,
    /// 1: the manager port is served.
    pub manager_on: u8,
    /// Always empty, because this server does not record it.
    pub commit: &'static str,
    /// Always empty, because this server does not record it.
    pub commit_date: &'static str,
    /// Always empty, because this server does not record it.
    pub tree_state: &'static str,
    /// Base URL of this API.
    pub api_url: String,
    /// Uid of the manager account.
    pub manager_uid: String,
    /// 1: a manager token is configured.
    pub manager_token_on: u8,
    /// Only with `show=conn`: the connections that sent the most messages.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub conns: Vec<ConnectionInfo>,
    /// Always 0: conversations are not cached.
    pub conversation_cache_count: u8,
    /// Nodes that did not answer, so that their data is missing or incomplete. Absent: all have answered.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub missing_nodes: Vec<u16>,
}

/// Response of `/varz/setting`: which features are enabled. Each value is 0 or 1.
#[derive(Debug, Clone, Copy, Default, Serialize, PartialEq, Eq, utoipa::ToSchema)]
#[schema(as = Switches)]
pub struct VarzSettings {
    /// Logs.
    pub logger: LoggerSettings,
    /// `trace.prometheusApiUrl` is set.
    pub prometheus_on: u8,
    /// `stress`.
    pub stress_on: u8,
}

/// Settings of the logger.
#[derive(Debug, Clone, Copy, Default, Serialize, PartialEq, Eq, utoipa::ToSchema)]
#[schema(as = LogSwitches)]
pub struct LoggerSettings {
    /// `logger.traceOn`.
    pub trace_on: u8,
    /// Always 0.
    pub loki_on: u8,
}

/// Response of `/migrate/result`. It is constant, because this server does not have the original's migration from older
/// versions.
#[derive(Debug, Clone, Copy, Serialize, PartialEq, Eq, utoipa::ToSchema)]
pub struct MigrationState {
    /// COMPAT: the original returns `running` if no migration was configured.
    pub status: &'static str,
    /// Empty.
    pub step: &'static str,
    /// Always null.
    #[schema(required = true)]
    pub last_err: Option<&'static str>,
    /// 0.
    pub try_count: u8,
}
