//! Additional information for `wkctl status` that is not in the snapshot: state of the cluster, its problems,
//! time of the last backup, and conflicts between systemd units.

use std::time::Duration;

use serde_json::{Map, Value, json};
use wk_proto::api::v1::problems_client::ProblemsClient;
use wk_proto::api::v1::{ListProblemsReply, ListProblemsRequest, Problem};
use wk_proto::cluster::v1::admin_client::AdminClient;
use wk_proto::cluster::v1::nodes_client::NodesClient;
use wk_proto::cluster::v1::{NodesReply, NodesRequest, StatusRequest};
use wk_types::Daemon;

use crate::backup::LastBackup;
use crate::discovery::NodeSelector;
use crate::paint::Paint;
use crate::{daemon_client, nodes};

/// Short timeout, so that a busy or missing daemon does not delay the status.
const QUERY_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout for the list of problems, for which the api asks all nodes.
const PROBLEMS_TIMEOUT: Duration = Duration::from_secs(3);

/// Each part is `None` if it is not known.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct StatusExtras {
    pub(crate) backup: Option<LastBackup>,
    pub(crate) cluster: Option<NodesReply>,
    /// The problems that the manager shows, or why they are unknown.
    pub(crate) problems: Option<Result<ListProblemsReply, String>>,
    /// Warning about the units that the next boot starts.
    pub(crate) units_warning: Option<String>,
}

impl StatusExtras {
    /// Asks the daemons. They may not answer, or this user may lack the permission.
    pub(crate) async fn query(node: NodeSelector<'_>) -> Self {
        let (extras, problems) = tokio::join!(Box::pin(Self::query_cluster(node)), Box::pin(query_problems(node)));
        Self { problems: Some(problems), ..extras }
    }

    async fn query_cluster(node: NodeSelector<'_>) -> Self {
        let dialled = tokio::time::timeout(QUERY_TIMEOUT, daemon_client::dial(Daemon::Cluster, node)).await;
        let Ok(Ok(channel)) = dialled else { return Self::default() };
        let mut admin = AdminClient::new(channel.clone());
        let mut nodes = NodesClient::new(channel);
        let (backup, cluster) = tokio::join!(
            tokio::time::timeout(QUERY_TIMEOUT, admin.status(StatusRequest {})),
            tokio::time::timeout(QUERY_TIMEOUT, nodes.list(NodesRequest {}))
        );
        let backup = backup.ok().and_then(Result::ok);
        let cluster = cluster.ok().and_then(Result::ok);
        Self {
            backup: backup.map(|reply| to_last_backup(reply.get_ref())),
            cluster: cluster.map(tonic::Response::into_inner),
            ..Self::default()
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
        if let Some(Ok(reply)) = &self.problems {
            value.insert("problems".into(), reply.problems.iter().map(problem_json).collect());
        }
        if let Some(error) = self.problems_error() {
            value.insert("problems_error".into(), error.into());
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
        let problems = self.listed_problems();
        let error = self.problems_error();
        if let Some(reply) = self.multi_node_cluster() {
            let summary = match problems.is_empty() && error.is_none() && self.units_warning.is_none() {
                true => reply.summary.clone(),
                false => reply.summary.replace(NodesReply::ALL_IS_WELL, NodesReply::STILL_STORING),
            };
            push_line(&summary, reply.write_blocker.is_empty() && reply.may_fail > 0);
            if let Some(remedy) = &reply.remedy {
                push_line(remedy, false);
            }
            if let Some(local) = reply.nodes.iter().find(|node| reply.distributed && node.id == reply.node) {
                push_line(&format!("This node has {} of {} shards.", local.home_shards, reply.shards), true);
            }
            // This node may see a fault that the serving node does not, such as a broken link to a third node.
            let unlisted = reply.problems.iter().filter(|seen| problems.iter().all(|listed| listed.node != seen.node));
            for problem in unlisted {
                push_line(&nodes::format_problem(problem), false);
            }
        }
        for problem in problems {
            push_line(&format_problem(problem), false);
        }
        if let Some(error) = error {
            push_line(&format!("Problems may be missing here: {error}."), false);
        }
        if let Some((text, is_healthy)) = self.backup.map(|last_backup| last_backup.status_line(now_ms)) {
            push_line(&text, is_healthy);
        }
        if let Some(warning) = &self.units_warning {
            push_line(warning, false);
        }
        lines
    }

    fn listed_problems(&self) -> &[Problem] {
        match &self.problems {
            Some(Ok(reply)) => &reply.problems,
            _ => &[],
        }
    }

    /// Why the list of problems is missing or incomplete.
    fn problems_error(&self) -> Option<&str> {
        match self.problems.as_ref()? {
            Ok(reply) => reply.incomplete.then_some("a process did not answer in time"),
            Err(error) => Some(error),
        }
    }

    /// Information about other nodes. `None` for a single node.
    fn multi_node_cluster(&self) -> Option<&NodesReply> {
        self.cluster.as_ref().filter(|reply| !reply.summary.is_empty())
    }
}

fn to_last_backup(reply: &wk_proto::cluster::v1::StatusReply) -> LastBackup {
    LastBackup { created_at_ms: reply.backup_ms, bytes: reply.backup_bytes }
}

fn problem_json(Problem { key, node, critical, title, text }: &Problem) -> Value {
    json!({ "key": key, "node": node, "critical": critical, "title": title, "text": text })
}

/// Asks the api of the serving node, which also shows the manager.
async fn query_problems(node: NodeSelector<'_>) -> Result<ListProblemsReply, String> {
    const NO_ANSWER: &str = "the api of the serving node does not answer";
    let dialled = tokio::time::timeout(QUERY_TIMEOUT, daemon_client::dial(Daemon::Api, node)).await;
    let mut api = ProblemsClient::new(dialled.map_err(|_| NO_ANSWER)?.map_err(|failure| failure.message)?);
    match tokio::time::timeout(PROBLEMS_TIMEOUT, api.list(ListProblemsRequest {})).await {
        Ok(Ok(reply)) => Ok(reply.into_inner()),
        _ => Err(NO_ANSWER.into()),
    }
}

fn format_problem(Problem { critical, title, text, .. }: &Problem) -> String {
    let severity = if *critical { "critical" } else { "warning" };
    let details: String = text.lines().flat_map(|line| ["\n    ", line]).collect();
    format!("{severity}: {title}{details}")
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
    fn all_is_well_only_with_a_complete_and_empty_list() {
        let render = |problems, incomplete| {
            let cluster = Some(NodesReply { summary: "All is well.".into(), ..NodesReply::default() });
            let problems = Some(Ok(ListProblemsReply { problems, incomplete }));
            StatusExtras { cluster, problems, ..StatusExtras::default() }.render(Paint { enabled: false }, 0)
        };
        assert_eq!(render(Vec::new(), false), "\n  All is well.");
        assert!(render(Vec::new(), true).starts_with("\n  Messages are stored.\n  Problems may be missing"));
        let plugin = Problem { title: "Plugin a is failing".into(), text: "no key".into(), ..Problem::default() };
        assert_eq!(render(vec![plugin], false), "\n  Messages are stored.\n  warning: Plugin a is failing\n    no key");
    }

    #[test]
    fn shows_lost_node_and_nothing_for_single_node() {
        let lost = NodeProblem { node: 3, text: "is unreachable".into(), ..NodeProblem::default() };
        let reply =
            NodesReply { summary: "Messages are stored.".into(), problems: vec![lost], ..NodesReply::default() };
        let extras = StatusExtras {
            backup: Some(LastBackup { created_at_ms: 0, bytes: 7 }),
            cluster: Some(reply),
            problems: Some(Err("the api does not answer".into())),
            units_warning: None,
        };
        let text = extras.render(Paint { enabled: false }, 0);
        assert!(text.starts_with("\n  Messages are stored.\n  node 3: is unreachable\n"), "{text}");
        assert!(text.contains("Problems may be missing here: the api does not answer.\n  no backup"), "{text}");
        assert_eq!(extras.to_json()["cluster"]["troubles"][0]["node"], 3);
        let single_node = StatusExtras { cluster: Some(NodesReply::default()), ..StatusExtras::default() };
        assert_eq!(
            (single_node.render(Paint { enabled: false }, 0), single_node.to_json()),
            (String::new(), json!({}))
        );
    }
}
