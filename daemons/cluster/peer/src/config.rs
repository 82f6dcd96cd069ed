//! Settings for the connections to other nodes.

use std::sync::Arc;
use std::time::Duration;

use wk_config::{ClusterTokens, Config as ConfigFile, HostPort, ListenAddr, PeerNode};
use wk_proto::node::v1::Addresses;
use wk_types::NodeId;

/// Addresses of other nodes, and the settings with which this node connects to them.
#[derive(Debug, Clone, Default)]
pub struct PeerConfig {
    /// `cluster.addr`.
    pub listen: ListenAddr,
    /// `cluster.nodeId` is `auto`.
    pub auto_id: bool,
    /// `cluster.serverAddr`, or this node's entry without an id in `cluster.initNodes`.
    pub server_addr: Option<HostPort>,
    /// `cluster.zone`, in lower case.
    pub zone: String,
    /// `cluster.replaceAfter`. `None`: never.
    pub replace_after: Option<Duration>,
    /// `cluster.token`.
    pub token: ClusterTokens,
    /// `cluster.insecure`.
    pub insecure: bool,
    /// `cluster.initNodes`.
    pub init_nodes: Vec<PeerNode>,
    /// `cluster.seed`.
    pub seeds: Vec<PeerNode>,
    /// The configuration, for [`PeerConfig::client_addrs`]. `None`: the node is alone.
    pub config_file: Option<Arc<ConfigFile>>,
}

impl PeerConfig {
    pub fn from_file(config_file: &ConfigFile) -> Self {
        let cluster = &config_file.cluster;
        Self {
            listen: cluster.addr,
            auto_id: cluster.node_id.is_auto,
            server_addr: cluster.own_addr(),
            zone: cluster.zone.trim().to_lowercase().replace(char::is_control, " "),
            replace_after: cluster.replace_after.map(|time| time.0).filter(|time| !time.is_zero()),
            token: cluster.token.clone(),
            insecure: cluster.insecure,
            init_nodes: cluster.init_nodes.clone(),
            seeds: cluster.seed.clone(),
            config_file: cluster.is_multi_node().then(|| Arc::new(config_file.clone())),
        }
    }

    /// Returns the addresses at which clients reach this node, as `/route` reports them. They are looked up on every
    /// call, because the IP address of the machine may change.
    #[must_use]
    pub fn client_addrs(&self) -> Addresses {
        let Some(config_file) = &self.config_file else { return Addresses::default() };
        let [tcp, ws, wss, tls] = config_file.advertised_addrs(wk_config::machine_ip());
        Addresses { tcp, ws, wss, tls, intranet_tcp: config_file.intranet.tcp_addr.clone() }
    }

    /// Whether the operator wants several nodes. If not, and there are no other members, the port stays closed.
    #[must_use]
    pub fn is_multi_node(&self) -> bool {
        !self.token.is_empty()
    }

    /// All nodes in the configuration except `node`.
    pub fn other_nodes(&self, node: NodeId) -> impl Iterator<Item = &PeerNode> {
        self.seeds.iter().chain(&self.init_nodes).filter(move |entry| !self.is_own_entry(entry, node))
    }

    /// Whether `cluster.initNodes` chooses this node to create the cluster.
    #[must_use]
    pub fn is_founder(&self, node: NodeId) -> bool {
        self.seeds.is_empty() && PeerNode::founder(&self.init_nodes).is_some_and(|entry| self.is_own_entry(entry, node))
    }

    /// Whether an entry of the configuration names this node, whose id is `node`.
    #[must_use]
    pub fn is_own_entry(&self, entry: &PeerNode, node: NodeId) -> bool {
        let id = if self.auto_id { None } else { Some(node.0) };
        entry.is_node(id, self.server_addr.as_ref())
    }
}
