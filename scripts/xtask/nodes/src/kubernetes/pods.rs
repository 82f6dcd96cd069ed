//! Observes the pods of the release, and the cluster that they form.

use std::collections::BTreeSet;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use serde::Deserialize;
use serde_json::Value;
use wk_testkit::poll::{Attempt, Poller};
use xtask::steps::stdout_of;

use super::pod_logs;

/// Name of the release, and of its namespace.
pub(super) const NAME: &str = "wukongim";
pub(super) const NODE_SELECTOR: &str = "--selector=app.kubernetes.io/component=node";
/// Deadline for every condition and every call of kubectl. A rolling update is the longest wait.
const WAIT_TIMEOUT: Duration = Duration::from_secs(240);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// State of a pod.
#[derive(Debug)]
pub(super) struct Pod {
    pub(super) name: String,
    pub(super) uid: String,
    pub(super) address: String,
    /// False for a pod that is being deleted.
    is_ready: bool,
    revision: String,
}

/// Output of `wkctl nodes`.
#[derive(Debug, Deserialize)]
struct Membership {
    node: u32,
    votes: BTreeSet<u32>,
    nodes: Vec<Member>,
}

#[derive(Debug, Deserialize)]
struct Member {
    id: u32,
    state: String,
    homes: u32,
}

/// Runs kubectl in the namespace of the release.
pub(super) fn kubectl(args: &[&str]) -> anyhow::Result<String> {
    stdout_of(&mut kubectl_command(args))
}

pub(super) fn kubectl_command(args: &[&str]) -> Command {
    let mut command = Command::new("timeout");
    command.args(["--foreground", "--verbose", &WAIT_TIMEOUT.as_secs().to_string()]);
    command.args(["kubectl", "--namespace", NAME]).args(args);
    command
}

/// Deletes pods and claims, and waits until none is terminating.
///
/// The wait of kubectl 1.34 is not used. It can mistake the replacement of a pod for the deleted one, because both have
/// the same name, and then it never ends.
pub(super) fn delete(targets: &[&str]) -> anyhow::Result<()> {
    kubectl(&[&["delete", "--wait=false"], targets].concat())?;
    wait_for(|| {
        let output = "--output=jsonpath={.items[?(@.metadata.deletionTimestamp)].metadata.name}";
        let names = kubectl(&["get", "pods,persistentvolumeclaims", output])?;
        Ok(if names.is_empty() { None } else { Some(format!("still terminating: {names}")) })
    })
}

pub(super) fn pod_name(ordinal: usize) -> String {
    format!("{NAME}-{ordinal}")
}

/// Lists the pods of the nodes. Fails if a container has restarted, which no step may cause.
pub(super) fn list() -> anyhow::Result<Vec<Pod>> {
    pod_logs::keep()?;
    let list: Value = serde_json::from_str(&kubectl(&["get", "pods", NODE_SELECTOR, "--output=json"])?)?;
    list["items"].as_array().into_iter().flatten().map(parse_pod).collect()
}

fn parse_pod(pod: &Value) -> anyhow::Result<Pod> {
    let metadata = &pod["metadata"];
    let container = &pod["status"]["containerStatuses"][0];
    let name = text(&metadata["name"]);
    let restarts = container["restartCount"].as_u64().unwrap_or(0);
    ensure!(restarts == 0, "{name} has restarted: {}", container["lastState"]);
    Ok(Pod {
        name,
        uid: text(&metadata["uid"]),
        address: text(&pod["status"]["podIP"]),
        is_ready: container["ready"] == true && metadata["deletionTimestamp"].is_null(),
        revision: text(&metadata["labels"]["controller-revision-hash"]),
    })
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

/// Polls until `obstacle` returns none. An error ends the wait at once.
pub(super) fn wait_for(mut obstacle: impl FnMut() -> anyhow::Result<Option<String>>) -> anyhow::Result<()> {
    Poller::new(WAIT_TIMEOUT)
        .every(POLL_INTERVAL)
        .poll_blocking(|| Ok(obstacle()?.map_or(Attempt::Ready(()), Attempt::Pending)))
}

/// Waits until exactly `count` pods exist, and all are ready.
pub(super) fn wait_ready(count: usize) -> anyhow::Result<()> {
    wait_for(|| {
        let pods = list()?;
        let is_done = pods.len() == count && pods.iter().all(|pod| pod.is_ready);
        Ok(if is_done { None } else { Some(format!("not exactly {count} pods are ready")) })
    })
}

/// Waits until `count` pods are updated and ready. Fails if fewer than `ready_min` are ready meanwhile.
pub(super) fn wait_updated(count: usize, ready_min: usize) -> anyhow::Result<()> {
    wait_for(|| {
        let revision = wanted_revision()?;
        let pods = list()?;
        let ready: Vec<&Pod> = pods.iter().filter(|pod| pod.is_ready).collect();
        ensure!(ready.len() >= ready_min, "too many pods are unready at once: {pods:?}");
        let updated = ready.iter().filter(|pod| Some(&pod.revision) == revision.as_ref()).count();
        Ok(if updated >= count { None } else { Some(format!("only {updated} pods are updated and ready")) })
    })
}

/// Revision that all pods should have. `None`: the controller has not seen the latest change yet.
fn wanted_revision() -> anyhow::Result<Option<String>> {
    let set: Value = serde_json::from_str(&kubectl(&["get", "statefulset", NAME, "--output=json"])?)?;
    if set["status"]["observedGeneration"] != set["metadata"]["generation"] {
        return Ok(None);
    }
    Ok(set["status"]["updateRevision"].as_str().map(str::to_owned))
}

/// Waits until the pods are ready and form one cluster that has no other member, and in which each node has shards.
pub(super) fn wait_one_cluster(count: usize) -> anyhow::Result<()> {
    wait_ready(count)?;
    wait_for(|| {
        list()?;
        Ok(check_membership(count).err().map(|err| format!("{err:#}")))
    })
}

fn check_membership(count: usize) -> anyhow::Result<()> {
    let mut views = Vec::new();
    for pod in (0..count).map(pod_name) {
        let output = kubectl(&["exec", &pod, "--", "wkctl", "nodes", "--output=json"])?;
        let view: Membership = serde_json::from_str(&output).with_context(|| format!("{pod} reports {output}"))?;
        let works = |member: &Member| member.state == "up" && member.homes > 0;
        ensure!(view.nodes.iter().all(works), "{pod} has a member that does not work: {view:?}");
        views.push(view);
    }
    let ids: BTreeSet<u32> = views.iter().map(|view| view.node).collect();
    ensure!(ids.len() == count, "two pods have the same node id: {views:?}");
    for view in &views {
        let members: BTreeSet<u32> = view.nodes.iter().map(|member| member.id).collect();
        ensure!(members == ids && view.votes.is_subset(&ids), "the pods are the nodes {ids:?}, but one has {view:?}");
    }
    Ok(())
}

/// Describes the pods and the cluster, for the message of a failed step.
pub(super) fn describe() -> String {
    let commands: [&[&str]; 3] = [
        &["get", "pods", "--output=wide"],
        &["logs", "--selector=app.kubernetes.io/component=scale-down"],
        &["exec", &pod_name(0), "--", "wkctl", "nodes"],
    ];
    commands.map(|args| kubectl(args).unwrap_or_else(|err| format!("{err:#}\n"))).concat()
}
