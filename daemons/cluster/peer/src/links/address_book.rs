//! Addresses of other nodes. Pure functions.
//!
//! The list of members has the address that a node had when it joined. The node may have moved since, so all known
//! addresses are tried. A wrong address does no harm, because the node that answers must send its id and prove that it
//! knows the token.
//!
//! The candidates are the address that the node reports, the one from which it connects, the one with which it joined,
//! those in the settings, and those at which other nodes reach it. The last one that worked is kept for the next start,
//! because several nodes may move one after the other.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use wk_proto::Reason;
use wk_telemetry::{Damaged, OkOrReport as _};
use wk_types::NodeId;

use super::LinkSettings;
use crate::handshake::HandshakeError;
use crate::limits::CLUSTER_NODES_MAX;

/// Number of reported addresses that are kept for each node. This is more than all other nodes can report at one time,
/// so a current address is never dropped.
const REPORTED_ADDRESSES_MAX: usize = 2 * CLUSTER_NODES_MAX;

/// Learnt addresses of other nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct AddressBook {
    /// Address at which each node last answered.
    last_good: BTreeMap<NodeId, String>,
    /// Addresses that nodes report for themselves and for each other, newest first.
    reported: BTreeMap<NodeId, Vec<String>>,
}

impl AddressBook {
    /// Reads the file of an earlier process. Invalid lines are ignored.
    pub(super) fn parse(text: &str) -> Self {
        Self { last_good: text.lines().filter_map(Self::parse_line).collect(), reported: BTreeMap::new() }
    }

    fn parse_line(line: &str) -> Option<(NodeId, String)> {
        let (node, address) = line.split_once(' ').unwrap_or_default();
        let node = node.parse::<u16>().ok_or_report(Damaged::File, "saved addresses of other nodes")?;
        Some((NodeId(node), address.to_owned()))
    }

    /// Content of the file for the next process, which needs it to find nodes that have changed their addresses.
    pub(super) fn to_text(&self) -> String {
        self.last_good.iter().map(|(node, address)| format!("{node} {address}\n")).collect()
    }

    /// Records that a node has answered at an address. Returns whether this differs from the last such address.
    pub(super) fn record_success(&mut self, node: NodeId, address: &str) -> bool {
        self.last_good.insert(node, address.to_owned()).is_none_or(|previous| previous != address)
    }

    /// Records an address that was reported for a node. Returns whether it is new.
    pub(super) fn record_reported(&mut self, node: NodeId, address: String) -> bool {
        let reported = self.reported.entry(node).or_default();
        let is_new = !address.is_empty() && !reported.contains(&address);
        if is_new {
            reported.insert(0, address);
            reported.truncate(REPORTED_ADDRESSES_MAX);
        }
        is_new
    }

    /// Removes a node that has left.
    pub(super) fn remove(&mut self, node: NodeId) {
        self.last_good.remove(&node);
        self.reported.remove(&node);
    }

    /// Addresses at which the nodes last answered.
    pub(super) fn all_last_good(&self) -> Vec<String> {
        self.last_good.values().cloned().collect()
    }

    /// Address at which a node last answered.
    pub(super) fn last_good(&self, node: NodeId) -> Option<&str> {
        self.last_good.get(&node).map(String::as_str)
    }

    /// All addresses of a node: first the one that last answered, then the `known` ones, then the reported ones.
    pub(super) fn candidates(&self, node: NodeId, known: impl IntoIterator<Item = String>) -> Vec<String> {
        let reported = self.reported.get(&node).into_iter().flatten().cloned();
        let mut addresses: Vec<String> = Vec::new();
        for address in self.last_good.get(&node).cloned().into_iter().chain(known).chain(reported) {
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        addresses
    }
}

/// Address of this node for the others. It is taken from the configuration, or else from the local end of a connection
/// to one of them.
pub(super) fn advertised_address(settings: &LinkSettings, listen_addr: SocketAddr, local_ip: IpAddr) -> String {
    let configured = settings
        .init_nodes
        .iter()
        .find(|configured| configured.id == settings.node.0)
        .map(|configured| &configured.addr);
    match settings.server_addr.as_ref().or(configured) {
        Some(address) => address.to_string(),
        None if !listen_addr.ip().is_unspecified() => listen_addr.to_string(),
        None => SocketAddr::new(local_ip.to_canonical(), listen_addr.port()).to_string(),
    }
}

/// Combines the IP address from which a node connects with the port that it reports. This finds a node in a container,
/// which does not know its outer address, if the container publishes the same port. It also helps when the
/// configuration of the node has an old address.
pub(super) fn observed_address(remote_ip: IpAddr, advertised: &str) -> Option<String> {
    let port = advertised.rsplit_once(':')?.1.parse().ok()?;
    Some(SocketAddr::new(remote_ip.to_canonical(), port).to_string())
}

/// Explains why a node does not answer at any of its addresses. `member_address`: the address that is shown before this
/// text.
pub(super) fn describe_failures(member_address: &str, mut failures: Vec<(String, HandshakeError)>) -> String {
    failures.sort_by_key(|(address, _)| address != member_address);
    let mut failures = failures.into_iter();
    let first = failures.next().map(|(_, err)| err.to_string()).unwrap_or_default();
    failures.fold(first, |text, (address, err)| format!("{text}; at {address}: {err}"))
}

/// Explains why a member does not answer. If another node answers at its address, the text says how to remove the
/// member.
pub(super) fn explain_unreachable(
    node: NodeId,
    member_address: &str,
    failures: Vec<(String, HandshakeError)>,
) -> Reason {
    let coded = match failures.as_slice() {
        [(_, err)] => err.reason().cloned(),
        _ => None,
    };
    let is_replaced = failures.iter().any(|(_, err)| matches!(err, HandshakeError::WrongNode { .. }));
    let advice = if is_replaced {
        format!(". If node {node} is lost for good: `wkctl nodes remove {node}`")
    } else {
        String::new()
    };
    Reason::or_text(coded.as_ref(), &(describe_failures(member_address, failures) + &advice))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use wk_config::{ClusterTokens, HostPort, PeerNode};

    use super::*;

    const NODE: NodeId = NodeId(2);

    #[test]
    fn candidates_list_last_good_address_first() {
        let mut book = AddressBook::default();
        let known = || ["joined:1".to_owned(), "settings:1".to_owned()];
        assert_eq!(book.candidates(NODE, known()), known());
        assert!(book.record_reported(NODE, "moved:1".into()));
        assert!(!book.record_reported(NODE, "moved:1".into()));
        assert!(!book.record_reported(NODE, String::new()));
        assert_eq!(book.candidates(NODE, known()), ["joined:1", "settings:1", "moved:1"]);
        assert!(book.record_success(NODE, "moved:1"));
        assert!(!book.record_success(NODE, "moved:1"));
        assert_eq!(book.candidates(NODE, known()), ["moved:1", "joined:1", "settings:1"]);

        let reloaded = AddressBook::parse(&format!("{}nonsense\n7\n", book.to_text()));
        assert_eq!(
            (reloaded.last_good(NODE), reloaded.candidates(NODE, known())),
            (Some("moved:1"), book.candidates(NODE, known()))
        );
        for number in 0..100 {
            book.record_reported(NODE, format!("another:{number}"));
        }
        assert_eq!(book.candidates(NODE, []).len(), REPORTED_ADDRESSES_MAX + 1);
        book.remove(NODE);
        assert_eq!(book, AddressBook::default());
    }

    #[test]
    fn advertised_address_prefers_config_over_socket() {
        let host_port = |host: &str| HostPort { host: host.into(), port: 4 };
        let wildcard = "0.0.0.0:11110".parse().unwrap();
        let local_ip = "10.0.0.2".parse().unwrap();
        let mut settings = LinkSettings {
            node: NODE,
            listen: wildcard,
            token: ClusterTokens::default(),
            insecure: false,
            raft_lease: Duration::ZERO,
            init_nodes: Vec::new(),
            seeds: Vec::new(),
            server_addr: None,
            address_file: None,
        };
        assert_eq!(advertised_address(&settings, wildcard, local_ip), "10.0.0.2:11110");
        assert_eq!(advertised_address(&settings, "127.0.0.1:7".parse().unwrap(), local_ip), "127.0.0.1:7");
        settings.init_nodes =
            vec![PeerNode { id: 1, addr: host_port("one") }, PeerNode { id: 2, addr: host_port("two") }];
        assert_eq!(advertised_address(&settings, wildcard, local_ip), "two:4");
        settings.server_addr = Some(host_port("here"));
        assert_eq!(advertised_address(&settings, wildcard, local_ip), "here:4");

        assert_eq!(observed_address("::ffff:10.0.0.9".parse().unwrap(), "two:4").as_deref(), Some("10.0.0.9:4"));
        assert_eq!(observed_address("fe80::1".parse().unwrap(), "[::1]:4").as_deref(), Some("[fe80::1]:4"));
        assert_eq!(observed_address(local_ip, ""), None, "an earlier release");
    }

    #[test]
    fn failure_text_starts_with_member_address_and_advises_removal() {
        let no_response = || HandshakeError::Refused("no answer".into());
        let failures = vec![
            ("moved:1".to_owned(), no_response()),
            ("joined:1".to_owned(), HandshakeError::WrongNode { actual: 4, expected: NODE }),
        ];
        assert_eq!(
            explain_unreachable(NODE, "joined:1", failures),
            "node 4 answers there, not 2; at moved:1: no answer. If node 2 is lost for good: `wkctl nodes remove 2`"
        );
        assert_eq!(explain_unreachable(NODE, "joined:1", vec![("joined:1".to_owned(), no_response())]), "no answer");
    }
}
