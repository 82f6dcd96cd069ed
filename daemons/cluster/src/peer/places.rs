//! Addresses of other nodes. Pure functions.
//!
//! The list of members has the address that a node had when it joined. The node may have moved since, so all known addresses are tried. A wrong
//! address does no harm, because the node that answers must send its id and prove that it knows the token.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use wk_types::NodeId;

use super::hello::HelloError;
use super::links::Settings;
use crate::limits::MEMBERS_IN_CLUSTER;

/// Number of reported addresses that are kept for each node. This is more than all other nodes can report at one time, so a current address is never
/// dropped.
const HEARD_MAX: usize = 2 * MEMBERS_IN_CLUSTER;

/// Learnt addresses of other nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Places {
    /// Address at which each node last answered.
    reached: BTreeMap<NodeId, String>,
    /// Addresses that nodes report for themselves and for each other, newest first.
    heard: BTreeMap<NodeId, Vec<String>>,
}

impl Places {
    /// Reads the file of an earlier process. Invalid lines are ignored.
    pub(super) fn read(text: &str) -> Self {
        let line = |line: &str| line.split_once(' ').and_then(|(node, address)| Some((NodeId(node.parse().ok()?), address.to_owned())));
        Self { reached: text.lines().filter_map(line).collect(), heard: BTreeMap::new() }
    }

    /// Content of the file for the next process, which needs it to find nodes that have changed their addresses.
    pub(super) fn text(&self) -> String {
        self.reached.iter().map(|(node, address)| format!("{node} {address}\n")).collect()
    }

    /// Records that a node has answered at an address. Returns whether this differs from the last such address.
    pub(super) fn reach(&mut self, node: NodeId, address: &str) -> bool {
        self.reached.insert(node, address.to_owned()).is_none_or(|before| before != address)
    }

    /// Records an address that was reported for a node. Returns whether it is new.
    pub(super) fn hear(&mut self, node: NodeId, address: String) -> bool {
        let heard = self.heard.entry(node).or_default();
        let news = !address.is_empty() && !heard.contains(&address);
        if news {
            heard.insert(0, address);
            heard.truncate(HEARD_MAX);
        }
        news
    }

    /// Removes a node that has left.
    pub(super) fn forget(&mut self, node: NodeId) {
        self.reached.remove(&node);
        self.heard.remove(&node);
    }

    /// Address at which a node last answered.
    pub(super) fn reached(&self, node: NodeId) -> Option<&str> {
        self.reached.get(&node).map(String::as_str)
    }

    /// All addresses of a node: first the one that last answered, then the `known` ones, then the reported ones.
    pub(super) fn all(&self, node: NodeId, known: impl IntoIterator<Item = String>) -> Vec<String> {
        let heard = self.heard.get(&node).into_iter().flatten().cloned();
        let mut all: Vec<String> = Vec::new();
        for address in self.reached.get(&node).cloned().into_iter().chain(known).chain(heard) {
            if !all.contains(&address) {
                all.push(address);
            }
        }
        all
    }
}

/// Address of this node for the others. It is taken from the configuration, or else from the local end of a connection to one of them.
pub(super) fn own_address(settings: &Settings, listens: SocketAddr, way: IpAddr) -> String {
    let listed = settings.list.iter().find(|listed| listed.id == settings.node.0).map(|listed| &listed.addr);
    match settings.server_addr.as_ref().or(listed) {
        Some(address) => address.to_string(),
        None if !listens.ip().is_unspecified() => listens.to_string(),
        None => SocketAddr::new(way.to_canonical(), listens.port()).to_string(),
    }
}

/// Combines the IP address from which a node connects with the port that it reports. This finds a node in a container, which does not know its outer
/// address, if the container publishes the same port. It also helps when the configuration of the node has an old address.
pub(super) fn seen_address(from: IpAddr, says: &str) -> Option<String> {
    let port = says.rsplit_once(':')?.1.parse().ok()?;
    Some(SocketAddr::new(from.to_canonical(), port).to_string())
}

/// Explains why a node does not answer at any of its addresses. `listed`: the address that is shown before this text.
pub(super) fn why(listed: &str, mut failed: Vec<(String, HelloError)>) -> String {
    failed.sort_by_key(|(address, _)| address != listed);
    let mut failed = failed.into_iter();
    let first = failed.next().map(|(_, err)| err.to_string()).unwrap_or_default();
    failed.fold(first, |text, (address, err)| format!("{text}; at {address}: {err}"))
}

/// Explains why a member does not answer. If another node answers at its address, the text says how to remove the member.
pub(super) fn why_away(node: NodeId, listed: &str, failed: Vec<(String, HelloError)>) -> String {
    let replaced = failed.iter().any(|(_, err)| matches!(err, HelloError::Another { .. }));
    let cure = if replaced { format!(". If node {node} is lost for good: `wkctl nodes remove {node}`") } else { String::new() };
    why(listed, failed) + &cure
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use wk_config::{HostPort, PeerNode, Secret};

    use super::*;

    const NODE: NodeId = NodeId(2);

    #[test]
    fn all_that_is_known_of_a_node_is_tried_and_the_last_success_first() {
        let mut places = Places::default();
        let known = || ["joined:1".to_owned(), "settings:1".to_owned()];
        assert_eq!(places.all(NODE, known()), known());
        assert!(places.hear(NODE, "moved:1".into()) && !places.hear(NODE, "moved:1".into()) && !places.hear(NODE, String::new()));
        assert_eq!(places.all(NODE, known()), ["joined:1", "settings:1", "moved:1"]);
        assert!(places.reach(NODE, "moved:1") && !places.reach(NODE, "moved:1"));
        assert_eq!(places.all(NODE, known()), ["moved:1", "joined:1", "settings:1"]);

        let again = Places::read(&format!("{}nonsense\n7\n", places.text()));
        assert_eq!((again.reached(NODE), again.all(NODE, known())), (Some("moved:1"), places.all(NODE, known())));
        for number in 0..100 {
            places.hear(NODE, format!("another:{number}"));
        }
        assert_eq!(places.all(NODE, []).len(), HEARD_MAX + 1);
        places.forget(NODE);
        assert_eq!(places, Places::default());
    }

    #[test]
    fn a_node_is_where_its_operator_says_else_where_it_comes_from() {
        let of = |host: &str| HostPort { host: host.into(), port: 4 };
        let (all, way) = ("0.0.0.0:11110".parse().unwrap(), "10.0.0.2".parse().unwrap());
        let mut settings = Settings {
            node: NODE,
            listen: all,
            token: Secret::default(),
            insecure: false,
            lease: Duration::ZERO,
            list: Vec::new(),
            seeds: Vec::new(),
            server_addr: None,
            places: None,
        };
        assert_eq!(own_address(&settings, all, way), "10.0.0.2:11110");
        assert_eq!(own_address(&settings, "127.0.0.1:7".parse().unwrap(), way), "127.0.0.1:7");
        settings.list = vec![PeerNode { id: 1, addr: of("one") }, PeerNode { id: 2, addr: of("two") }];
        assert_eq!(own_address(&settings, all, way), "two:4");
        settings.server_addr = Some(of("here"));
        assert_eq!(own_address(&settings, all, way), "here:4");

        assert_eq!(seen_address("::ffff:10.0.0.9".parse().unwrap(), "two:4").as_deref(), Some("10.0.0.9:4"));
        assert_eq!(seen_address("fe80::1".parse().unwrap(), "[::1]:4").as_deref(), Some("[fe80::1]:4"));
        assert_eq!(seen_address(way, ""), None, "an earlier release");
    }

    #[test]
    fn the_address_that_people_see_comes_first_and_a_lost_node_has_its_cure() {
        let silent = || HelloError::Refused("no answer".into());
        let failed = vec![("moved:1".to_owned(), silent()), ("joined:1".to_owned(), HelloError::Another { answers: 4, meant: NODE })];
        assert_eq!(
            why_away(NODE, "joined:1", failed),
            "node 4 answers there, not 2; at moved:1: no answer. If node 2 is lost for good: `wkctl nodes remove 2`"
        );
        assert_eq!(why_away(NODE, "joined:1", vec![("joined:1".to_owned(), silent())]), "no answer");
    }
}
