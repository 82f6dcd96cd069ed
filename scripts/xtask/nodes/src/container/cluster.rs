//! Tests `compose.cluster.yaml` without Docker: starts its services as containers with their settings, then kills the
//! node that serves.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::Value;
use wk_testkit::network::Network;
use wk_testkit::poll::{Attempt, Poller};

use super::compose::Compose;
use super::{ContainerNode, Image, RunOptions, send_message, stored_message_ids};

const COMPOSE_FILE: &str = "compose.cluster.yaml";
/// Longest time until another node serves, on a busy machine with the development profile.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Reads the compose file. Fails if two services publish the same port, or build the same image. Compose builds images
/// in parallel, so two builds with the same name can conflict.
fn read_compose() -> anyhow::Result<Compose> {
    let compose = Compose::read(COMPOSE_FILE)?;
    let ports: Vec<&str> = compose
        .services
        .values()
        .flat_map(|service| &service.ports)
        .filter_map(|port| Some(port.rsplit_once(':')?.0))
        .collect();
    let built: Vec<&str> = compose
        .services
        .values()
        .filter(|service| service.build.is_some())
        .map(|service| service.image.as_str())
        .collect();
    for (what, names) in [("publishes a port", ports), ("builds an image", built)] {
        ensure!(names.iter().collect::<BTreeSet<_>>().len() == names.len(), "{COMPOSE_FILE} {what} twice: {names:?}");
    }
    Ok(compose)
}

/// Starts the services, kills the node that serves, and finds its messages on another node.
pub(super) fn test_failover(image: &Image, work_dir: &Path) -> anyhow::Result<()> {
    let compose = read_compose()?;
    let network = Arc::new(Network::new(u8::try_from(compose.services.len())?)?);
    let hosts: String = (1..)
        .zip(&compose.services)
        .map(|(number, (name, _))| format!("{}\t{name}\n", network.machine(number).ip))
        .collect();
    let mut nodes = Vec::new();
    for (number, (name, service)) in (1..).zip(&compose.services) {
        let volume = service
            .volumes
            .iter()
            .filter_map(|volume| volume.split_once(':'))
            .find(|(_, mount_point)| *mount_point == "/root/wukongim");
        ensure!(
            volume.is_some_and(|(volume, _)| compose.volumes.contains_key(volume)),
            "{name} has no volume of its own"
        );
        let mut env = service.env();
        env.push("WK_CLUSTER_TOKEN=kR7vQ2mXp9LtW4zB".into());
        // With Docker, each container has its own root file system. Here they share one.
        let run_options = RunOptions {
            volume: work_dir.join(name),
            env,
            read_only: true,
            network: Some((Arc::clone(&network), number)),
            extra_hosts: hosts.clone(),
            ..RunOptions::default()
        };
        nodes.push(ContainerNode::spawn(image, &run_options).with_context(|| format!("start {name}"))?);
    }
    nodes.iter_mut().try_for_each(ContainerNode::wait_healthy)?;
    let first = wait_serving_node(&nodes)?;
    let message = send_message(&nodes[first])?;
    // Wait for complete replicas, because until then the message is on one disk only.
    nodes[first].wait_until("three nodes in sync", |node| {
        let stdout = node.exec(&["wkctl", "nodes"])?.stdout;
        Ok(String::from_utf8_lossy(&stdout).matches(" in sync  ").count() == 3)
    })?;
    nodes[first].kill_and_wait("KILL")?;
    drop(nodes.remove(first));
    let next = wait_serving_node(&nodes)?;
    let stored = stored_message_ids(&nodes[next])?;
    ensure!(stored == [message], "stored are {stored:?}, acknowledged was {message}");
    Ok(())
}

/// Waits until a node serves, and returns its index. This asks `wkctl`, because every node answers HTTP requests.
fn wait_serving_node(nodes: &[ContainerNode]) -> anyhow::Result<usize> {
    let find = || Ok(Attempt::from_option(nodes.iter().position(is_serving), || "a node that serves".into()));
    let result = Poller::new(FAILOVER_TIMEOUT).every(POLL_INTERVAL).poll_blocking(find);
    result.with_context(|| nodes.iter().map(ContainerNode::log).collect::<Vec<_>>().join("\n"))
}

/// Whether a node reports that it serves.
fn is_serving(node: &ContainerNode) -> bool {
    let stdout = node.exec(&["wkctl", "nodes", "-o", "json"]).map(|output| output.stdout).unwrap_or_default();
    let status: Value = serde_json::from_slice(&stdout).unwrap_or_default();
    let mut nodes = status.get("nodes").and_then(Value::as_array).into_iter().flatten();
    nodes.any(|entry| entry.get("id") == status.get("node") && entry.get("serves") == Some(&Value::Bool(true)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_service_image_is_built_once() {
        let compose = read_compose().unwrap();
        let built: BTreeSet<&str> = compose
            .services
            .values()
            .filter(|service| service.build.is_some())
            .map(|service| service.image.as_str())
            .collect();
        assert!(compose.services.values().all(|service| built.contains(service.image.as_str())));
    }
}
