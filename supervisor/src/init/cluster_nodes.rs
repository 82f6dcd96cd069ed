//! The nodes of `--nodes`. No I/O.

use std::net::{IpAddr, Ipv6Addr};

use wk_config::{HostPort, PeerNode};

use super::InitError;

/// Id of the first node, which is also the default of `cluster.nodeId`.
const FIRST_ID: u16 = 1001;
/// Largest cluster. Source: `docs/operate/cluster.md`.
const NODES_MAX: usize = 16;

/// Two or more different addresses, with ids in the order of the command line.
#[derive(Debug)]
pub(super) struct ClusterNodes(Vec<PeerNode>);

impl ClusterNodes {
    pub(super) fn parse(words: &[String]) -> Result<Self, InitError> {
        let words: Vec<&str> = words.iter().flat_map(|word| word.split_whitespace()).collect();
        if !(2..=NODES_MAX).contains(&words.len()) {
            let text = format!("name 2 to {NODES_MAX} nodes, such as 10.0.0.1,10.0.0.2,10.0.0.3");
            return Err(InitError::Nodes(format!("{text}; a single node needs no --nodes")));
        }
        let mut nodes: Vec<PeerNode> = Vec::new();
        for (id, word) in (FIRST_ID..).zip(words) {
            let Some(addr) = parse_addr(word) else {
                let text = format!("{word:?} is not the address of a machine, such as 10.0.0.1 or im-1:11110");
                return Err(InitError::Nodes(text));
            };
            if nodes.iter().any(|node| node.addr.is_same(&addr.to_string())) {
                return Err(InitError::Nodes(format!("{addr} is named twice")));
            }
            nodes.push(PeerNode { id, addr });
        }
        if let Some(local) = nodes.iter().find(|node| is_loopback(&node.addr))
            && !nodes.iter().all(|node| is_loopback(&node.addr))
        {
            let host = &local.addr.host;
            return Err(InitError::Nodes(format!("other machines cannot reach {host}: use an address of the network")));
        }
        Ok(Self(nodes))
    }

    pub(super) fn all(&self) -> &[PeerNode] {
        &self.0
    }

    /// Whether the addresses show that several nodes are on one machine.
    pub(super) fn share_a_machine(&self) -> bool {
        let count_on = |host: &str| self.0.iter().filter(|node| node.addr.host.eq_ignore_ascii_case(host)).count();
        self.0.iter().any(|node| is_loopback(&node.addr) || count_on(&node.addr.host) > 1)
    }
}

pub(super) fn file_name(node: &PeerNode) -> String {
    format!("wukongim-{}.yaml", node.id)
}

/// `None`: the host is a name.
fn ip_of(addr: &HostPort) -> Option<IpAddr> {
    addr.host.trim_matches(['[', ']']).parse().ok()
}

fn parse_addr(word: &str) -> Option<HostPort> {
    let addr = match word.parse::<Ipv6Addr>() {
        Ok(ip) => HostPort::parse_cluster_addr(&format!("[{ip}]"))?,
        Err(_) => HostPort::parse_cluster_addr(word)?,
    };
    let is_valid = match ip_of(&addr) {
        Some(ip) => !ip.is_unspecified() && ip.is_ipv6() == addr.host.starts_with('['),
        // An invalid port ends up in the host, and an incomplete IP address has no letter.
        None => !addr.host.contains([':', '[', ']']) && addr.host.contains(char::is_alphabetic),
    };
    if is_valid { Some(addr) } else { None }
}

fn is_loopback(addr: &HostPort) -> bool {
    addr.host.eq_ignore_ascii_case("localhost") || ip_of(addr).is_some_and(|ip| ip.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<ClusterNodes, InitError> {
        ClusterNodes::parse(&text.split(',').map(str::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn accepts_names_ports_and_ipv6() {
        let nodes = parse("im-1, 10.0.0.2:7,fd00::3 tcp://[fd00::4]:7,").unwrap();
        let entries: Vec<String> = nodes.all().iter().map(|node| format!("{}@{}", node.id, node.addr)).collect();
        assert_eq!(entries, ["1001@im-1:11110", "1002@10.0.0.2:7", "1003@[fd00::3]:11110", "1004@[fd00::4]:7"]);
        assert!(!nodes.share_a_machine());
        assert!(parse("im:1,IM:2").unwrap().share_a_machine());
    }

    #[test]
    fn refuses_lists_that_cannot_form_a_cluster() {
        for (text, expected) in [
            ("", "name 2 to 16"),
            ("3", "name 2 to 16"),
            (&"a,".repeat(17), "name 2 to 16"),
            ("a,A:11110", "named twice"),
            ("localhost,10.0.0.2", "cannot reach localhost"),
            ("a,1001@b", "not the address"),
            ("a,b:99999", "not the address"),
            ("a,10.0.0", "not the address"),
            ("a,0.0.0.0", "not the address"),
        ] {
            let error = parse(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
