//! Runs a storm test on one node: starts the node and the load. After the faults, waits for the last messages and checks the records.

use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use wk_testkit::node::{Node, Options};
use wk_testkit::sink::Sink;

use crate::check::{Findings, Violation};
use crate::door::{Door, Doors};
use crate::field::Field;
use crate::load::{Load, listen, told};
use crate::plan::Plan;

/// Time without a new record after which missing messages count as lost. It is longer than one webhook retry (10 s without an answer).
pub(crate) const SILENCE: Duration = Duration::from_secs(15);
/// Like [`SILENCE`], for storms that are expected to lose messages.
const SILENCE_WHEN_BROKEN: Duration = Duration::from_secs(4);

/// A running storm.
pub(crate) struct Storm {
    pub node: Node,
    pub sink: Arc<Sink>,
    pub field: Arc<Field>,
    load: Load,
}

impl Storm {
    /// Starts a node with additional configuration, creates the groups, logs in all users and waits until all of them send.
    pub(crate) async fn start(plan: Plan, seed: u64, extra: &str) -> anyhow::Result<Self> {
        Self::start_with_env(plan, seed, extra, &[]).await
    }

    /// Like [`Storm::start`], with additional environment variables for the node.
    pub(crate) async fn start_with_env(plan: Plan, seed: u64, extra: &str, env: &[(&str, &str)]) -> anyhow::Result<Self> {
        let field = Field::new(plan);
        let sink = listen(&field, Ipv4Addr::LOCALHOST).await?;
        let node = Node::start_with_env(&Options { extra: format!("{}\n{extra}", told(&sink)) }, env).await?;
        let door = Door { node: 0, tcp: node.tcp().await?, ws: node.ws().await? };
        let load = Load::begin(&field, node.api().await?, &Doors::One(door), seed).await.map_err(|e| e.context(node.story()))?;
        Ok(Self { node, sink, field, load })
    }

    /// Stops the sending, waits until all messages have arrived (or there is no more progress), and checks the records.
    pub(crate) async fn finish(self) -> anyhow::Result<Outcome> {
        self.finish_within(SILENCE, true).await
    }

    /// Like [`Storm::finish`], for a storm that is expected to break guarantees. It waits less for missing messages, and does not check the circles.
    pub(crate) async fn finish_broken(self) -> anyhow::Result<Outcome> {
        self.finish_within(SILENCE_WHEN_BROKEN, false).await
    }

    async fn finish_within(mut self, silence: Duration, with_circles: bool) -> anyhow::Result<Outcome> {
        let mut findings = self.load.end(silence).await.map_err(|e| e.context(self.node.story()))?;
        if with_circles {
            let rebuilt = async { self.node.must_wkctl(&["conversations", "rebuild"]).await.map(drop) };
            if let Err(err) = self.load.end_circles(rebuilt).await {
                findings.violations.push(Violation::Conversations { why: format!("{err:#}") });
            }
        }
        let (sources, _) = self.field.records();
        Ok(Outcome { findings, sources, node: self.node })
    }

    /// Returns the resident memory of each process of the node. Unit: KiB.
    pub(crate) async fn memory(&self) -> anyhow::Result<HashMap<String, u64>> {
        let status = self.node.status().await?;
        let resident = |pid: u32| {
            let text = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
            let line = text.lines().find_map(|l| l.strip_prefix("VmRSS:"))?;
            line.trim().trim_end_matches("kB").trim().parse().ok()
        };
        Ok(status.instances.iter().filter_map(|i| Some((i.name.clone(), resident(i.pid)?))).collect())
    }
}

/// Result of a storm.
pub(crate) struct Outcome {
    pub findings: Findings,
    pub sources: Vec<crate::record::Source>,
    pub node: Node,
}
