//! Daemons that are down for a while. The supervisor restarts a killed daemon at once, so they are frozen first.

use anyhow::{Context as _, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use wk_proto::node::v1::State;
use wk_proto::supervisor::v1::InstanceStatus;
use wk_testkit::node::Node;

pub(crate) struct Outage<'a> {
    nodes: Vec<&'a Node>,
    /// The frozen processes.
    instances: Vec<(&'a Node, InstanceStatus)>,
}

impl<'a> Outage<'a> {
    /// Freezes the instances with these names on each node.
    pub(crate) async fn begin(nodes: Vec<&'a Node>, names: &[&str]) -> anyhow::Result<Self> {
        let mut instances = Vec::new();
        for node in &nodes {
            for name in names {
                let instance = node.instance(name).await?;
                // A signal to process 0 would reach the test itself.
                ensure!(instance.pid != 0, "{name} does not run");
                instances.push((*node, instance));
            }
        }
        let outage = Self { nodes, instances };
        outage.signal(Signal::SIGSTOP)?;
        Ok(outage)
    }

    pub(crate) fn kill(&self) -> anyhow::Result<()> {
        self.signal(Signal::SIGKILL)
    }

    /// Waits until new processes have replaced the killed ones, and all nodes are ready.
    pub(crate) async fn wait_for_end(self) -> anyhow::Result<()> {
        for (node, old) in &self.instances {
            let is_successor = |new: &InstanceStatus| {
                new.name == old.name && new.generation > old.generation && new.state() == State::Ready
            };
            node.wait_status("back", |status| status.instances.iter().any(is_successor)).await?;
        }
        for node in self.nodes {
            node.wait_state("ready").await?;
            // Resets the count of crashes, so that the next one restarts without backoff.
            node.wkctl_ok(&["start"]).await?;
        }
        Ok(())
    }

    fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        for (_, InstanceStatus { name, pid, .. }) in &self.instances {
            kill(Pid::from_raw(i32::try_from(*pid)?), signal).with_context(|| format!("{signal} to {name}"))?;
        }
        Ok(())
    }
}
