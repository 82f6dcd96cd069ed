//! Tests `compose.cluster.yaml` without Docker: starts its services as containers with their settings, then kills the node that serves.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use serde::Deserialize;
use serde_json::Value;

use super::network::Bridge;
use super::{Image, Node, Setup, send, stored};
use crate::workspace::root;

const FILE: &str = "compose.cluster.yaml";
/// Longest time until another node serves, on a busy machine with the development profile.
const SERVED_WITHIN: Duration = Duration::from_secs(30);
/// Pause between two checks.
const LOOK: Duration = Duration::from_millis(100);

/// Parts of the file that this test uses.
#[derive(Debug, Deserialize)]
struct Compose {
    services: BTreeMap<String, Service>,
    volumes: BTreeMap<String, Option<()>>,
}

#[derive(Debug, Deserialize)]
struct Service {
    image: String,
    /// Set if Docker builds the image for this service.
    build: Option<Value>,
    ports: Vec<String>,
    environment: BTreeMap<String, String>,
    volumes: Vec<String>,
}

/// Replaces `${NAME:-text}` by the text, as if the variable was not set.
fn substituted(text: &str) -> String {
    let mut parts = text.split("${");
    let mut whole = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (variable, rest) = part.split_once('}').unwrap_or((part, ""));
        whole.push_str(variable.split_once(":-").map_or("", |(_, default)| default));
        whole.push_str(rest);
    }
    whole
}

/// Reads the compose file. Fails if two services publish the same port, or build the same image. Compose builds images in parallel, so two
/// builds with the same name can conflict.
fn read() -> anyhow::Result<Compose> {
    let compose: Compose = serde_saphyr::from_str(&fs::read_to_string(root().join(FILE))?).with_context(|| format!("read {FILE}"))?;
    let services = || compose.services.values();
    let ports: Vec<&str> = services().flat_map(|one| &one.ports).filter_map(|port| Some(port.rsplit_once(':')?.0)).collect();
    let built: Vec<&str> = services().filter(|one| one.build.is_some()).map(|one| one.image.as_str()).collect();
    for (what, names) in [("publishes a port", ports), ("builds an image", built)] {
        ensure!(names.iter().collect::<BTreeSet<_>>().len() == names.len(), "{FILE} {what} twice: {names:?}");
    }
    Ok(compose)
}

/// Starts the services, kills the node that serves, and finds its messages on another node.
pub(super) fn survives(image: &Image, work: &Path) -> anyhow::Result<()> {
    let compose = read()?;
    let bridge = Bridge::new()?;
    let numbers = || (1..).zip(&compose.services);
    let others: String = numbers().map(|(number, (name, _))| format!("{}\t{name}\n", bridge.address(number))).collect();
    let mut nodes = Vec::new();
    for (number, (name, service)) in numbers() {
        let volume = service.volumes.iter().filter_map(|volume| volume.split_once(':')).find(|(_, place)| *place == "/root/wukongim");
        ensure!(volume.is_some_and(|(volume, _)| compose.volumes.contains_key(volume)), "{name} has no volume of its own");
        let env = service.environment.iter().map(|(name, value)| format!("{name}={}", substituted(value))).collect();
        let among = Some((bridge.clone(), number));
        // With Docker, each container has its own root file system. Here they share one.
        let setup = Setup { volume: work.join(name), env, read_only: true, among, others: others.clone(), ..Setup::default() };
        nodes.push(Node::spawn(image, &setup).with_context(|| format!("start {name}"))?);
    }
    nodes.iter_mut().try_for_each(Node::healthy)?;
    let first = serving(&nodes)?;
    let message = send(&nodes[first])?;
    // Wait for complete copies, because until then the message is on one disk only.
    nodes[first].until("three whole copies", |node| {
        let said = node.exec(&["wkctl", "nodes"])?.stdout;
        Ok(String::from_utf8_lossy(&said).matches("whole").count() == 3)
    })?;
    nodes[first].end("KILL")?;
    drop(nodes.remove(first));
    let next = serving(&nodes)?;
    let stored = stored(&nodes[next])?;
    ensure!(stored == [message], "stored are {stored:?}, acknowledged was {message}");
    Ok(())
}

/// Waits until a node serves, and returns its index. This asks `wkctl`, because every node answers HTTP requests.
fn serving(nodes: &[Node]) -> anyhow::Result<usize> {
    let began = Instant::now();
    loop {
        if let Some(found) = nodes.iter().position(serves) {
            return Ok(found);
        }
        let logs = || nodes.iter().map(Node::log).collect::<Vec<_>>().join("\n");
        ensure!(began.elapsed() < SERVED_WITHIN, "no node serves\n{}", logs());
        std::thread::park_timeout(LOOK);
    }
}

/// Whether a node reports that it serves.
fn serves(node: &Node) -> bool {
    let said = node.exec(&["wkctl", "nodes", "-o", "json"]).map(|output| output.stdout).unwrap_or_default();
    let all: Value = serde_json::from_slice(&said).unwrap_or_default();
    let mut nodes = all.get("nodes").and_then(Value::as_array).into_iter().flatten();
    nodes.any(|one| one.get("id") == all.get("node") && one.get("serves") == Some(&Value::Bool(true)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_service_has_an_image_that_is_built_once() {
        let compose = read().unwrap();
        let built: BTreeSet<&str> = compose.services.values().filter(|one| one.build.is_some()).map(|one| one.image.as_str()).collect();
        assert!(compose.services.values().all(|one| built.contains(one.image.as_str())));
    }

    #[test]
    fn variables_have_defaults() {
        assert_eq!(substituted("ws://${WK_EXTERNAL_IP:-127.0.0.1}:5200"), "ws://127.0.0.1:5200");
        assert_eq!(substituted("1001@node1"), "1001@node1");
    }
}
