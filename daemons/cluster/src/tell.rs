//! Reports the state of the cluster in metrics, and the state of this node to `wkctl status` and `/readyz`. Problems of other nodes do not change the
//! state of this one.

use tokio::sync::watch;
use tokio::time::sleep;
use wk_lifecycle::Context;
use wk_proto::cluster::v1::{Code, NodesReply};

use crate::error::Refusal;
use crate::limits::STATS_EVERY;
use crate::metrics::ClusterMetrics;
use crate::rpc::nodes::NodesService;
use crate::service::{MAJORITY, ROOM};

/// Reported state of a component of this daemon.
#[derive(Debug, Default, PartialEq)]
struct Said {
    /// Whether the component works. `text` may be set even if it does.
    serves: bool,
    text: Option<String>,
}

/// Updates the reports until the process ends. A reported problem does not make the daemon unready, because its other functions still work.
pub(crate) async fn tell(context: Context, nodes: NodesService, mut refusal: watch::Receiver<Option<Refusal>>, metrics: ClusterMetrics) {
    let shutdown = context.shutdown_token();
    loop {
        let full = refusal.borrow_and_update().clone().filter(|refusal| refusal.code == Code::DiskFull);
        let reply = nodes.all();
        metrics.show(&reply);
        for (part, Said { serves, text }) in [(ROOM, room(&reply, full.map(|full| full.detail.into_owned()))), (MAJORITY, majority(&reply))]
        {
            context.set_notice(part, serves, text);
        }
        // Cancel-safe: all branches only wait.
        tokio::select! {
            changed = refusal.changed() => if changed.is_err() { return },
            () = sleep(STATS_EVERY) => {}
            () = shutdown.cancelled() => return,
        }
    }
}

/// Whether messages can be stored. `full`: reason why this node has no space. A full local disk is not a failure while another node serves.
fn room(reply: &NodesReply, full: Option<String>) -> Said {
    let elsewhere = Some(&reply.nothing_stored).filter(|why| !why.is_empty() && !reply.no_majority && reply.home != reply.node);
    match elsewhere {
        Some(why) => Said { serves: false, text: Some(format!("nothing is stored: {why}")) },
        None => Said { serves: full.is_none() || reply.home != reply.node, text: full },
    }
}

/// Whether clients of this node can send and receive messages.
fn majority(reply: &NodesReply) -> Said {
    let lost = reply.no_majority.then(|| format!("nothing is stored: {}", reply.nothing_stored));
    let us = reply.nodes.iter().find(|node| node.id == reply.node && node.no_clients);
    let text = lost.or_else(|| us.map(|_| format!("this node takes no clients, because node {} does not deliver to them", reply.home)));
    Said { serves: text.is_none(), text }
}

#[cfg(test)]
mod tests {
    use wk_proto::cluster::v1::NodeState;

    use super::*;

    #[test]
    fn a_full_disk_is_trouble_where_messages_are_stored_first() {
        let full = || Some("the disk is full".to_owned());
        let reply = |node, why: &str| NodesReply { node, home: 1, nothing_stored: why.into(), ..NodesReply::default() };
        assert_eq!(room(&reply(1, "node 1 says: full"), full()), Said { serves: false, text: full() });
        assert_eq!(room(&reply(2, ""), full()), Said { serves: true, text: full() }, "others store them");
        assert_eq!(room(&reply(2, "node 1 says: full"), None).text.unwrap(), "nothing is stored: node 1 says: full");
        assert_eq!(room(&reply(1, ""), None), Said { serves: true, text: None });
    }

    #[test]
    fn a_node_without_a_majority_or_deliveries_is_ill_and_no_other() {
        let reply = |no_majority, deaf| {
            let nodes = vec![NodeState { id: deaf, no_clients: true, ..NodeState::default() }];
            NodesReply { node: 2, home: 1, no_majority, nothing_stored: "node 1 is away".into(), nodes, ..NodesReply::default() }
        };
        assert_eq!(majority(&reply(true, 0)).text.unwrap(), "nothing is stored: node 1 is away");
        assert!(majority(&reply(false, 2)).text.unwrap().contains("node 1 does not deliver"));
        assert_eq!(majority(&reply(false, 3)), Said { serves: true, text: None });
    }
}
