//! The list of problems that the overview and `wkctl status` show. It has the issues that cause alerts, and also the
//! warnings of the other nodes' supervisors. Does no I/O.

use wk_proto::cluster::v1::NodesReply;
use wk_proto::supervisor::v1::Snapshot;

use super::issues::{Issue, collect_issues, config_issues, node_issue_href, process_issue};
use super::state_cache::{HealthSample, NodeHealth};
use crate::lang::Lang;
use crate::names::path;
use crate::problems::key::ProblemKey;
use crate::problems::node_problems::host_of;
use crate::problems::root_cause;
use crate::problems::root_cause::ProcessProblem;

/// Returns all problems, the urgent ones first. A problem of one node has the id of this node. In a cluster, its title
/// names the node too. `status`: that of the node `local`.
pub(crate) fn list_all(
    t: Lang,
    local: u32,
    status: Option<&Snapshot>,
    sample: &HealthSample,
    nodes: Option<&NodesReply>,
) -> Vec<Issue> {
    let is_cluster = nodes.is_some_and(|reply| reply.nodes.len() > 1);
    let assign = |issue: &mut Issue, node| {
        issue.node = node;
        if is_cluster {
            issue.title = t.node_problem(node, &issue.title);
        }
    };
    let mut issues = collect_issues(t, status, sample, nodes);
    for issue in local_failures(t, status, nodes) {
        push_new(&mut issues, issue);
    }
    // The disk issue without a node is the forecast for the fullest disk.
    for issue in &mut issues {
        if issue.node == 0 && !issue.key.is_cluster_wide() && issue.key != ProblemKey::Disk {
            assign(issue, local);
        }
    }
    for report in &sample.reports {
        if report.node != local {
            for mut issue in remote_issues(t, report, sample.now_ms) {
                assign(&mut issue, report.node);
                push_new(&mut issues, issue);
            }
        }
    }
    issues.sort_by_key(|issue| !issue.is_urgent);
    issues
}

/// Says what to do if the supervisor of this node does not answer.
pub(crate) fn supervisor_advice(t: Lang, nodes: Option<&NodesReply>) -> String {
    match nodes.filter(|reply| reply.nodes.len() > 1) {
        Some(reply) => t.run_wkctl_status(host_of(t, reply, reply.node)),
        None => t.status_unknown_text().into(),
    }
}

fn push_new(issues: &mut Vec<Issue>, issue: Issue) {
    if !issues.iter().any(|other| other.node == issue.node && other.key == issue.key) {
        issues.push(issue);
    }
}

/// Returns the failures that can become the heading of the overview, such as a stopped process.
fn local_failures(t: Lang, status: Option<&Snapshot>, nodes: Option<&NodesReply>) -> Vec<Issue> {
    let issue =
        |key, title, text, href| Issue { key, node: 0, is_urgent: true, title, text, href, link_text: t.see_why() };
    let Some(status) = status else {
        return vec![issue(ProblemKey::Supervisor, t.status_unknown().into(), supervisor_advice(t, nodes), path(&[]))];
    };
    if status.overall == "stopping" {
        return Vec::new();
    }
    let failures = root_cause::all_failing(status).into_iter().map(|instance| {
        let ProcessProblem { title, text, href } = root_cause::describe(t, instance);
        issue(ProblemKey::Process(instance.name.clone()), title, text, href)
    });
    failures.collect()
}

fn remote_issues(t: Lang, report: &NodeHealth, now_ms: i64) -> Vec<Issue> {
    let Some(status) = &report.status else { return Vec::new() };
    let processes = status.instances.iter().filter_map(|instance| process_issue(t, instance, None, now_ms));
    let issues = processes.chain(config_issues(t, status));
    issues
        .map(|issue| Issue { href: node_issue_href(&issue.key, report.node), link_text: t.see_why(), ..issue })
        .collect()
}

#[cfg(test)]
mod tests {
    use wk_proto::Reason;
    use wk_proto::cluster::v1::NodeState;
    use wk_proto::node::v1::State;
    use wk_proto::reasons;
    use wk_proto::supervisor::v1::InstanceStatus;

    use super::*;

    fn gateway(state: State, reason: Reason) -> Snapshot {
        let instance = InstanceStatus {
            name: "gateway@0".into(),
            state: state.into(),
            reason: reason.to_field(),
            why: reason.text,
            ..InstanceStatus::default()
        };
        Snapshot { admitted: true, instances: vec![instance], ..Snapshot::default() }
    }

    fn two_nodes() -> NodesReply {
        let nodes = [1, 2].map(|id| NodeState { id, address: format!("10.0.0.{id}:11110"), ..NodeState::default() });
        NodesReply { node: 1, nodes: nodes.into(), ..NodesReply::default() }
    }

    #[test]
    fn each_problem_names_its_node() {
        let status = Some(gateway(State::Ready, reasons::certificate_expiring("renew it", "a.pem", "2027-01-02")));
        let reports = vec![NodeHealth { node: 2, status, free_bytes: Some(3 << 30), ..NodeHealth::default() }];
        let sample = HealthSample { reports, ..HealthSample::default() };
        let list = |t, status| list_all(t, 1, status, &sample, Some(&two_nodes()));
        let stopped = gateway(State::Down, reasons::stopped());
        let titles: Vec<_> = list(Lang::English, Some(&stopped)).into_iter().map(|issue| issue.title).collect();
        assert_eq!(
            titles,
            [
                "Node 1: Clients are not connected: gateway@0 was stopped",
                "Node 2: The disk is almost full",
                "Node 2: gateway@0"
            ]
        );
        assert_eq!(list(Lang::Chinese, Some(&stopped))[2].text, "证书 a.pem 将于 2027-01-02 到期：请续期");
        assert!(list(Lang::English, None)[0].text.ends_with("run wkctl status on 10.0.0.1."));
    }
}
