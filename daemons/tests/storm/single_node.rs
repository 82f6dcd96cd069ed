//! Runs a storm test on one node: starts the node and the load. After the faults, waits for the last messages and
//! checks the records.

use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use wk_testkit::load::Load;
use wk_testkit::load::check::{CheckFindings, Violation};
use wk_testkit::load::endpoint::{Endpoint, EndpointResolver};
use wk_testkit::load::plan::LoadPlan;
use wk_testkit::load::recorder::Recorder;
use wk_testkit::load::records::SourceRecord;
use wk_testkit::node::{Node, NodeOptions};
use wk_testkit::webhook_sink::WebhookSink;

use crate::model_workload::ModelWorkloads;
use crate::sink::{start_sink, webhook_config};

/// Time without a new record after which missing messages count as lost. It is longer than one webhook retry (10 s
/// without an answer).
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// Like [`IDLE_TIMEOUT`], for storms that are expected to lose messages.
const SHORT_IDLE_TIMEOUT: Duration = Duration::from_secs(4);

/// A running storm.
pub(crate) struct Storm {
    pub node: Node,
    pub sink: Arc<WebhookSink>,
    pub recorder: Arc<Recorder>,
    load: Load,
    workloads: ModelWorkloads,
}

impl Storm {
    /// Starts a node with additional configuration, creates the groups, logs in all users and waits until all of them
    /// send.
    pub(crate) async fn start(plan: LoadPlan, seed: u64, extra_yaml: &str) -> anyhow::Result<Self> {
        Self::start_with_env(plan, seed, extra_yaml, &[]).await
    }

    /// Like [`Storm::start`], with additional environment variables for the node.
    pub(crate) async fn start_with_env(
        plan: LoadPlan,
        seed: u64,
        extra_yaml: &str,
        env: &[(&str, &str)],
    ) -> anyhow::Result<Self> {
        let recorder = Recorder::new(plan);
        let sink = start_sink(&recorder, Ipv4Addr::LOCALHOST).await?;
        let node =
            Node::start_with_env(&NodeOptions { extra_yaml: format!("{}\n{extra_yaml}", webhook_config(&sink)) }, env)
                .await?;
        let endpoint = Endpoint { node: 0, tcp: node.tcp_addr().await?, ws: node.ws_url().await?, ca_pem: None };
        let load = Load::spawn(&recorder, node.api().await?, &EndpointResolver::Fixed(vec![endpoint]), seed)
            .await
            .map_err(|e| e.context(node.log_tail()))?;
        let workloads = ModelWorkloads::spawn(&recorder, &node.api().await?, seed);
        Ok(Self { node, sink, recorder, load, workloads })
    }

    /// Stops the sending, waits until all messages have arrived (or there is no more progress), and checks the records.
    pub(crate) async fn finish(self) -> anyhow::Result<StormOutcome> {
        self.finish_with(IDLE_TIMEOUT, true).await
    }

    /// Like [`Storm::finish`], for a storm that is expected to break guarantees. It waits less for missing messages,
    /// and does not check the model workloads.
    pub(crate) async fn finish_expecting_loss(self) -> anyhow::Result<StormOutcome> {
        self.finish_with(SHORT_IDLE_TIMEOUT, false).await
    }

    async fn finish_with(mut self, idle_timeout: Duration, check_workloads: bool) -> anyhow::Result<StormOutcome> {
        let mut findings =
            self.load.drain_and_check(idle_timeout).await.map_err(|e| e.context(self.node.log_tail()))?;
        if check_workloads {
            let rebuild = async { self.node.wkctl_ok(&["conversations", "rebuild"]).await.map(drop) };
            if let Err(err) = self.workloads.finish(rebuild).await {
                findings.violations.push(Violation::ConversationMismatch { reason: format!("{err:#}") });
            }
        }
        let (sources, _) = self.recorder.records();
        Ok(StormOutcome { findings, sources, node: self.node })
    }

    /// Returns the resident memory of each process of the node. Unit: KiB.
    pub(crate) async fn memory_kib(&self) -> anyhow::Result<HashMap<String, u64>> {
        let status = self.node.status().await?;
        let rss_kib = |pid: u32| {
            let text = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
            let line = text.lines().find_map(|l| l.strip_prefix("VmRSS:"))?;
            line.trim().trim_end_matches("kB").trim().parse().ok()
        };
        Ok(status.instances.iter().filter_map(|i| Some((i.name.clone(), rss_kib(i.pid)?))).collect())
    }
}

/// Result of a storm.
pub(crate) struct StormOutcome {
    pub findings: CheckFindings,
    pub sources: Vec<SourceRecord>,
    pub node: Node,
}
