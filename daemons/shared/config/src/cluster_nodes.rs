//! The nodes in `cluster.initNodes` and `cluster.seed`: which entry is this node, and which node creates the cluster.

use std::net::{SocketAddr, ToSocketAddrs as _};

use crate::machine::local_ip_for;
use crate::schema::Cluster;
use crate::value::{HostPort, PeerNode};

impl PeerNode {
    /// Whether this entry is the node with this configured id and this address. The ids decide if both have one.
    pub fn is_node(&self, id: Option<u16>, addr: Option<&HostPort>) -> bool {
        match id {
            Some(id) if self.id != 0 => self.id == id,
            _ => addr.is_some_and(|addr| addr.is_same(&self.addr.to_string())),
        }
    }

    /// The entry of the node that creates the cluster: the lowest id, then the first address in alphabetical order. So
    /// the order of the list does not matter.
    pub fn founder(init_nodes: &[Self]) -> Option<&Self> {
        init_nodes.iter().min_by_key(|node| (node.id, node.addr.host.to_ascii_lowercase(), node.addr.port))
    }
}

impl HostPort {
    /// Whether `address` is this address. Letter case is ignored, and names are not resolved.
    pub fn is_same(&self, address: &str) -> bool {
        self.to_string().eq_ignore_ascii_case(address)
    }
}

impl Cluster {
    /// True when the configuration names other nodes, or allows them to join. Otherwise the node is alone.
    pub fn is_multi_node(&self) -> bool {
        !self.token.is_empty() || self.listed_nodes().any(|peer| peer.id != self.node_id.id)
    }

    /// True when another node creates the cluster. May block, see [`Cluster::own_addr`].
    pub fn joins_existing(&self) -> bool {
        let own_addr = self.own_addr();
        let is_other = |peer: &PeerNode| !peer.is_node(self.node_id.configured(), own_addr.as_ref());
        self.seed.iter().chain(PeerNode::founder(&self.init_nodes)).any(is_other)
    }

    /// `serverAddr`, or else the entry of `initNodes` that leads to this node, if no id identifies it. Blocks while
    /// the names of such entries are resolved.
    pub fn own_addr(&self) -> Option<HostPort> {
        let mut addrs = self.init_nodes.iter().filter(|peer| self.lacks_id(peer)).map(|peer| &peer.addr);
        self.server_addr.as_ref().or_else(|| addrs.find(|addr| self.is_local(addr))).cloned()
    }

    /// Whether an address leads to this node. Blocks while its name is resolved.
    fn is_local(&self, addr: &HostPort) -> bool {
        addr.port == self.addr.port()
            && addr.to_string().to_socket_addrs().is_ok_and(|mut found| found.any(|found| self.listens_on(found)))
    }

    /// Entries of `seed` and `initNodes`.
    pub(crate) fn listed_nodes(&self) -> impl Iterator<Item = &PeerNode> {
        self.seed.iter().chain(&self.init_nodes)
    }

    /// Whether an entry cannot be compared with this node by its id.
    pub(crate) fn lacks_id(&self, peer: &PeerNode) -> bool {
        peer.id == 0 || self.node_id.is_auto
    }

    fn listens_on(&self, address: SocketAddr) -> bool {
        let ip = address.ip();
        let listen_ip = self.addr.0.ip();
        match listen_ip.is_unspecified() {
            true => ip.is_loopback() || local_ip_for(address).is_ok_and(|local_ip| local_ip == ip),
            false => ip == listen_ip,
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::{Inputs, load};

    fn joins_existing(keys: &str) -> bool {
        let text = format!("cluster: {{token: 0123456789abcdef, {keys}}}");
        load(&Inputs { file: Some(("w.yaml", &text)), ..Inputs::default() }).unwrap().config.cluster.joins_existing()
    }

    #[test]
    fn lowest_node_id_creates_the_cluster() {
        let joins = |id: u16| joins_existing(&format!("nodeId: {id}, initNodes: [3@a, 2@b]"));
        assert_eq!([1, 2, 3].map(joins), [true, false, true], "a node that is not listed uses the list as seeds");
        assert!(joins_existing("nodeId: 2, initNodes: [3@a, 2@b], seed: 3@a"));
        assert!(!joins_existing("nodeId: auto"));
    }

    #[test]
    fn first_address_creates_the_cluster_if_entries_have_no_ids() {
        for id in ["auto", "7"] {
            let joins = |name| joins_existing(&format!("nodeId: {id}, serverAddr: '{name}:11110', initNodes: [b, a]"));
            assert_eq!(["A", "b", "c"].map(joins), [false, true, true]);
        }
    }

    #[test]
    fn node_finds_its_entry_without_server_addr() {
        let joins = |listen: &str| {
            joins_existing(&format!("nodeId: AUTO, addr: '{listen}', initNodes: ['127.0.0.2:7', '127.0.0.3:7']"))
        };
        assert_eq!(["127.0.0.2:7", "127.0.0.3:7", "127.0.0.2:8"].map(joins), [false, true, true]);
    }

    #[test]
    fn nodes_without_ids_need_a_token() {
        for keys in ["nodeId: auto, initNodes: [1@a, 2@b]", "initNodes: [a, b]", "seed: a"] {
            let text = format!("cluster: {{{keys}}}");
            let error = load(&Inputs { file: Some(("w.yaml", &text)), ..Inputs::default() }).unwrap_err();
            assert_eq!(error.problems.iter().map(|problem| &*problem.key).collect::<Vec<_>>(), ["cluster.token"]);
        }
    }
}
