//! Additional information for `wkctl status` that is not in the snapshot: state of the cluster, time of the last
//! backup, and conflicts between systemd units.

use std::path::Path;
use std::time::Duration;

use serde_json::{Map, Value, json};
use wk_config::Env;
use wk_proto::cluster::v1::admin_client::AdminClient;
use wk_proto::cluster::v1::nodes_client::NodesClient;
use wk_proto::cluster::v1::{NodesReply, NodesRequest, StatusRequest};
use wk_types::Daemon;

use crate::backup::LastBackup;
use crate::paint::Paint;
use crate::{daemon_client, nodes};

/// Short timeout, so that a busy or missing daemon does not delay the status.
const QUERY_TIMEOUT: Duration = Duration::from_millis(500);

/// Each part is `None` if it is not known.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct StatusExtras {
    pub(crate) backup: Option<LastBackup>,
    pub(crate) cluster: Option<NodesReply>,
    /// Warning about the units that the next boot starts.
    pub(crate) units_warning: Option<String>,
}

impl StatusExtras {
    /// Asks the cluster daemon. It may not answer, or this user may lack the permission.
    pub(crate) async fn query(runtime_dir: Option<&Path>, node: Option<u16>, env: &Env) -> Self {
        let dialled =
            tokio::time::timeout(QUERY_TIMEOUT, daemon_client::dial(Daemon::Cluster, runtime_dir, node, env)).await;
        let Ok(Ok(channel)) = dialled else { return Self::default() };
        let (mut admin, mut nodes) = (AdminClient::new(channel.clone()), NodesClient::new(channel));
        let (backup, cluster) = tokio::join!(
            tokio::time::timeout(QUERY_TIMEOUT, admin.status(StatusRequest {})),
            tokio::time::timeout(QUERY_TIMEOUT, nodes.list(NodesRequest {}))
        );
        let to_last_backup = |reply: wk_proto::cluster::v1::StatusReply| LastBackup {
            created_at_ms: reply.backup_ms,
            bytes: reply.backup_bytes,
        };
        let (backup, cluster) = (backup.ok().and_then(Result::ok), cluster.ok().and_then(Result::ok));
        Self {
            backup: backup.map(|reply| to_last_backup(reply.into_inner())),
            cluster: cluster.map(tonic::Response::into_inner),
            units_warning: None,
        }
    }

    /// Values for programs.
    pub(crate) fn to_json(&self) -> Value {
        let mut value = Map::new();
        if let Some(last_backup) = self.backup {
            value.insert("backup_ms".into(), last_backup.created_at_ms.into());
            value.insert("backup_bytes".into(), last_backup.bytes.into());
        }
        if let Some(reply) = self.multi_node_cluster() {
            value.insert("cluster".into(), json!(nodes::cluster_health_json(reply)));
        }
        if let Some(warning) = &self.units_warning {
            value.insert("units_warning".into(), warning.as_str().into());
        }
        value.into()
    }

    /// Lines to print below the header of the status.
    pub(crate) fn render(&self, paint: Paint, now_ms: u64) -> String {
        let mut lines = String::new();
        let mut push_line = |text: &str, is_healthy: bool| {
            lines.push_str(&format!("\n  {}", if is_healthy { text.to_owned() } else { paint.warn(text) }))
        };
        if let Some(reply) = self.multi_node_cluster() {
            push_line(&reply.summary, reply.write_blocker.is_empty() && reply.may_fail > 0);
            if let Some(local) = reply.nodes.iter().find(|node| reply.distributed && node.id == reply.node) {
                push_line(&format!("This node has {} of {} shards.", local.home_shards, reply.shards), true);
            }
            reply.problems.iter().for_each(|problem| push_line(&nodes::format_problem(problem), false));
        }
        if let Some((text, is_healthy)) = self.backup.map(|last_backup| last_backup.status_line(now_ms)) {
            push_line(&text, is_healthy);
        }
        self.units_warning.iter().for_each(|warning| push_line(warning, false));
        lines
    }

    /// Information about other nodes. `None` for a single node.
    fn multi_node_cluster(&self) -> Option<&NodesReply> {
        self.cluster.as_ref().filter(|reply| !reply.summary.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use wk_proto::cluster::v1::{NodeProblem, NodeState};

    use super::*;

    #[test]
    fn shows_the_shards_of_this_node() {
        let reply = NodesReply {
            node: 2,
            summary: "All is well.".into(),
            nodes: vec![NodeState { id: 2, home_shards: 5, ..NodeState::default() }],
            shards: 16,
            distributed: true,
            ..NodesReply::default()
        };
        let extras = StatusExtras { cluster: Some(reply), ..StatusExtras::default() };
        assert_eq!(extras.render(Paint { enabled: false }, 0), "\n  All is well.\n  This node has 5 of 16 shards.");
    }

    #[test]
    fn shows_lost_node_and_nothing_for_single_node() {
        let lost = NodeProblem { node: 3, text: "is away".into(), ..NodeProblem::default() };
        let reply =
            NodesReply { summary: "Messages are stored.".into(), problems: vec![lost], ..NodesReply::default() };
        let extras = StatusExtras {
            backup: Some(LastBackup { created_at_ms: 0, bytes: 7 }),
            cluster: Some(reply),
            units_warning: None,
        };
        let text = extras.render(Paint { enabled: false }, 0);
        assert!(text.starts_with("\n  Messages are stored.\n  node 3: is away\n  no backup"), "{text}");
        assert_eq!(extras.to_json()["cluster"]["troubles"][0]["node"], 3);
        let single_node = StatusExtras { cluster: Some(NodesReply::default()), ..StatusExtras::default() };
        assert_eq!(
            (single_node.render(Paint { enabled: false }, 0), single_node.to_json()),
            (String::new(), json!({}))
        );
    }
}
