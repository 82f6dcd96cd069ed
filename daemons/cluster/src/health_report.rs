//! Reports the state of the cluster in metrics and events, and the state of this node to `wkctl status` and `/readyz`.
//! Problems of other nodes do not change the state of this one.

use std::sync::Arc;

use tokio::sync::watch;
use tokio::time::sleep;
use wk_cluster_state::error::RequestRefusal;
use wk_lifecycle::Context;
use wk_os::clock::until_next_tick;
use wk_proto::cluster::v1::{Code, NodesReply};
use wk_proto::{Reason, reasons};
use wk_telemetry::IntGaugeVec;

use crate::components::{DISK_SPACE_COMPONENT, INTEGRITY_COMPONENT, MAJORITY_COMPONENT};
use crate::integrity::DamageRecord;
use crate::limits::{DAMAGED_FILE_SERIES_MAX, STATS_INTERVAL};
use crate::metrics::Metrics;
use crate::rpc::nodes::NodesService;

/// Reported state of a component of this daemon.
#[derive(Debug, Default, PartialEq)]
struct ComponentHealth {
    /// Whether the component works. `text` may be set even if it does.
    is_healthy: bool,
    text: Option<Reason>,
}

/// Updates the reports until the process ends. A reported problem does not make the daemon unready, because its other
/// functions still work.
pub(crate) async fn report_loop(
    context: Context,
    nodes: NodesService,
    mut refusal_rx: watch::Receiver<Option<RequestRefusal>>,
    damage: Arc<DamageRecord>,
    metrics: Metrics,
) {
    let shutdown = context.shutdown_token();
    let mut damaged_names = vec![String::new()];
    loop {
        let disk_full = refusal_rx.borrow_and_update().clone().filter(|refusal| refusal.code == Code::DiskFull);
        let disk_full = disk_full.map(|refusal| Reason::or_text(nodes.storage_outage().as_ref(), &refusal.detail));
        let reply = nodes.cluster_status();
        metrics.cluster.update(&reply);
        nodes.record_events(&reply);
        context.set_problem(INTEGRITY_COMPONENT, damage.describe_all());
        update_damaged_files(&metrics.damaged_files, &damage, &mut damaged_names);
        for (component, ComponentHealth { is_healthy, text }) in [
            (DISK_SPACE_COMPONENT, disk_space_health(&reply, disk_full)),
            (MAJORITY_COMPONENT, majority_health(&reply)),
        ] {
            context.set_component_status(component, is_healthy, text);
        }
        // Cancel-safe: all branches only wait.
        tokio::select! {
            changed = refusal_rx.changed() => if changed.is_err() { return },
            () = sleep(until_next_tick(STATS_INTERVAL)) => {}
            () = shutdown.cancelled() => return,
        }
    }
}

/// Sets one series for each damaged file, or one without a name if there is none. `shown`: the current names.
fn update_damaged_files(gauges: &IntGaugeVec, damage: &DamageRecord, shown: &mut Vec<String>) {
    let files = damage.report().0.into_iter().take(DAMAGED_FILE_SERIES_MAX);
    let mut names: Vec<String> = files.map(|(path, _)| path.display().to_string()).collect();
    if names.is_empty() {
        names.push(String::new());
    }
    names.iter().for_each(|name| gauges.with_label_values(&[name]).set((!name.is_empty()).into()));
    for name in shown.iter().filter(|name| !names.contains(name)) {
        // The error is ignored: the series does not exist.
        drop(gauges.remove_label_values(&[name]));
    }
    *shown = names;
}

/// Whether messages can be stored. `disk_full`: reason why this node has no space. A full local disk is not a failure
/// while other nodes do the work.
fn disk_space_health(reply: &NodesReply, disk_full: Option<Reason>) -> ComponentHealth {
    let has_work = match reply.distributed {
        true => reply.nodes.iter().any(|node| node.id == reply.node && node.home_shards > 0),
        false => reply.serving_node == reply.node,
    };
    let is_local_problem = has_work && (disk_full.is_some() || !reply.distributed);
    match reply.is_read_only() && !is_local_problem {
        true => ComponentHealth { is_healthy: false, text: Some(nothing_stored(reply)) },
        false => ComponentHealth { is_healthy: disk_full.is_none() || !has_work, text: disk_full },
    }
}

/// Whether clients of this node can send and receive messages. While only some shards are stopped they can, and no
/// other node could do more for them.
fn majority_health(reply: &NodesReply) -> ComponentHealth {
    let text = if reply.is_stopped() {
        Some(nothing_stored(reply))
    } else if reply.nodes.iter().any(|node| node.id == reply.node && node.no_clients) {
        Some(reasons::this_node(reasons::no_clients(reply.serving_node)))
    } else {
        None
    };
    ComponentHealth { is_healthy: text.is_none(), text }
}

fn nothing_stored(reply: &NodesReply) -> Reason {
    reasons::nothing_stored(Reason::or_text(reply.write_blocker_reason.as_ref(), &reply.write_blocker))
}

#[cfg(test)]
mod tests {
    use wk_proto::cluster::v1::{NodeState, OutageCause, ShardOutage};

    use super::*;

    #[test]
    fn full_disk_is_unhealthy_only_on_serving_node() {
        let disk_full = || Some(Reason::from("the disk is full"));
        let reply = |node, reason: &str| NodesReply {
            node,
            serving_node: 1,
            write_blocker: reason.into(),
            ..NodesReply::default()
        };
        assert_eq!(
            disk_space_health(&reply(1, "node 1 says: full"), disk_full()),
            ComponentHealth { is_healthy: false, text: disk_full() }
        );
        assert_eq!(
            disk_space_health(&reply(2, ""), disk_full()),
            ComponentHealth { is_healthy: true, text: disk_full() },
            "others store them"
        );
        assert_eq!(
            disk_space_health(&reply(2, "node 1 says: full"), None).text.unwrap(),
            "nothing is stored: node 1 says: full"
        );
        assert_eq!(disk_space_health(&reply(1, ""), None), ComponentHealth { is_healthy: true, text: None });
    }

    #[test]
    fn unhealthy_when_all_shards_are_stopped_but_not_when_some_are() {
        let outages = vec![ShardOutage { cause: OutageCause::SlowNetwork.into(), ..ShardOutage::default() }];
        let some_stopped = NodesReply { outages, ..NodesReply::default() };
        assert!(majority_health(&some_stopped).is_healthy);
        let all_stopped = NodesReply { write_blocker: "the network is slow".into(), ..some_stopped };
        assert_eq!(majority_health(&all_stopped).text.unwrap(), "nothing is stored: the network is slow");
    }

    #[test]
    fn unhealthy_without_majority_or_deliveries() {
        let reply = |no_majority, node_without_clients| {
            let nodes = vec![NodeState { id: node_without_clients, no_clients: true, ..NodeState::default() }];
            NodesReply {
                node: 2,
                serving_node: 1,
                no_majority,
                write_blocker: "node 1 is unreachable".into(),
                nodes,
                ..NodesReply::default()
            }
        };
        assert_eq!(majority_health(&reply(true, 0)).text.unwrap(), "nothing is stored: node 1 is unreachable");
        assert!(majority_health(&reply(false, 2)).text.unwrap().contains("node 1 does not deliver"));
        assert_eq!(majority_health(&reply(false, 3)), ComponentHealth { is_healthy: true, text: None });
    }
}
