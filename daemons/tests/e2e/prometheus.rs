//! Checks `docs/prometheus` with the metrics of a real node: each alert begins and ends, and each query of the
//! dashboard has a result. Operators keep their copies of the rules, so those of each release are checked too.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::Context as _;
use serde_json::{Value, json};
use tokio::process::{Child, Command};
use wk_testkit::http::Api;
use wk_testkit::node::{Node, NodeOptions};
use wk_testkit::reserved_port::ReservedPort;
use wk_testkit::{skip, wait_until};

use crate::cluster::start_three_nodes;

const SKIP_REASON: &str = "there is no Prometheus: install the Debian package prometheus";

fn prometheus_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/prometheus")
}

/// The present rules, and those of all releases.
fn rule_files() -> anyhow::Result<Vec<PathBuf>> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("e2e/prometheus");
    let latest = dir.join(concat!(env!("CARGO_PKG_VERSION"), ".rules.yml"));
    anyhow::ensure!(latest.exists(), "copy docs/prometheus/wukongim.rules.yml to {}", latest.display());
    let released = std::fs::read_dir(dir)?.map(|entry| Ok(entry?.path()));
    released.chain([Ok(prometheus_dir().join("wukongim.rules.yml"))]).collect()
}

/// A server that scrapes nodes and evaluates [`rule_files`] every second.
struct Prometheus {
    api: Api,
    _process: Child,
    _port: ReservedPort,
    _dir: tempfile::TempDir,
}

impl Prometheus {
    /// `None`: it is not installed, and the test is skipped.
    async fn start(nodes: &[Node]) -> anyhow::Result<Option<Self>> {
        let dir = tempfile::tempdir()?;
        let port = ReservedPort::new()?;
        let mut targets = Vec::new();
        for node in nodes {
            targets.push(node.manager_api().await?.base_url().trim_start_matches("http://").to_owned());
        }
        let config = json!({
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": rule_files()?,
            "scrape_configs": [{"job_name": "wukongim", "static_configs": [{"targets": targets}]}],
        });
        std::fs::write(dir.path().join("prometheus.yml"), config.to_string())?;
        let mut command = Command::new("prometheus");
        command.args(["--config.file=prometheus.yml", "--storage.tsdb.path=data"]).current_dir(&dir);
        command.arg(format!("--web.listen-address={port}")).stdout(Stdio::null()).stderr(Stdio::null());
        let Ok(process) = command.kill_on_drop(true).spawn() else {
            skip(SKIP_REASON);
            return Ok(None);
        };
        Ok(Some(Self { api: Api::new(format!("http://{port}"))?, _process: process, _port: port, _dir: dir }))
    }

    /// Returns null while the server starts.
    async fn get(&self, path: &str) -> Value {
        self.api.get(path).await.ok().and_then(|(_, text)| serde_json::from_str(&text).ok()).unwrap_or_default()
    }

    async fn wait_result(&self, query: &str) -> anyhow::Result<()> {
        let encoded: String = query.bytes().map(|byte| format!("%{byte:02X}")).collect();
        let path = format!("/api/v1/query?query={encoded}");
        wait_until(query, async || Ok(self.get(&path).await["data"]["result"][0].is_object().then_some(()))).await
    }

    /// Waits until exactly these rules of each file are pending or firing, and none fails.
    async fn wait_alerts(&self, expected: &[&str]) -> anyhow::Result<()> {
        let matches = |group: &Value| {
            let rules = || group["rules"].as_array().into_iter().flatten();
            let active = rules().filter(|rule| rule["state"] != "inactive").filter_map(|rule| rule["name"].as_str());
            // The free space depends on the machine.
            let active = active.filter(|name| !name.starts_with("WuKongIMDisk"));
            rules().all(|rule| rule["health"] == "ok") && active.eq(expected.iter().copied())
        };
        let file_count = rule_files()?.len();
        let outcome = wait_until(&format!("the alerts {expected:?}"), async || {
            let response = self.get("/api/v1/rules").await;
            let groups = response["data"]["groups"].as_array();
            Ok(groups.filter(|groups| groups.len() == file_count && groups.iter().all(matches)).map(drop))
        })
        .await;
        outcome.context(self.get("/api/v1/alerts").await)
    }
}

#[tokio::test]
async fn alert_rules_pass_promtool_tests() -> anyhow::Result<()> {
    let Ok(output) = Command::new("promtool")
        .args(["test", "rules"])
        .arg(prometheus_dir().join("wukongim.tests.yml"))
        .output()
        .await
    else {
        skip(SKIP_REASON);
        return Ok(());
    };
    anyhow::ensure!(
        output.status.success(),
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}

/// Returns title and text of each query, for all nodes.
fn dashboard_queries() -> anyhow::Result<Vec<(String, String)>> {
    let dashboard: Value = serde_json::from_slice(&std::fs::read(prometheus_dir().join("grafana.json"))?)?;
    let panels = dashboard["panels"].as_array().context("panels")?;
    let panel_queries = |panel: &Value| {
        let title = panel["title"].to_string();
        let expressions =
            panel["targets"].as_array().into_iter().flatten().filter_map(|target| target["expr"].as_str());
        expressions
            .map(|text| (title.clone(), text.replace("$__rate_interval", "10s").replace("$node", ".*")))
            .collect::<Vec<_>>()
    };
    Ok(panels.iter().flat_map(panel_queries).collect())
}

#[tokio::test]
async fn every_dashboard_query_returns_data() -> anyhow::Result<()> {
    let backend = ReservedPort::new()?;
    let node =
        Node::start(&NodeOptions { extra_yaml: format!("webhook:\n  httpAddr: http://{backend}/hook\n") }).await?;
    let Some(prometheus) = Prometheus::start(std::slice::from_ref(&node)).await? else { return Ok(()) };
    for (title, query) in dashboard_queries()? {
        prometheus.wait_result(&query).await.context(title)?;
    }
    prometheus.wait_alerts(&["WuKongIMBackupOld"]).await
}

#[tokio::test]
async fn rules_of_all_releases_are_silent_on_a_healthy_cluster() -> anyhow::Result<()> {
    let nodes = start_three_nodes().await?;
    let Some(prometheus) = Prometheus::start(&nodes).await? else { return Ok(()) };
    prometheus.wait_result("sum(up) == 3").await?;
    prometheus.wait_result(r#"sum(wk_supervisor_instance_ready{daemon="api",slot="0"}) == 3"#).await?;
    prometheus.wait_result(r#"count(wk_supervisor_crash_loops_total{daemon="api",exported_instance=""}) == 3"#).await?;
    prometheus.wait_result("sum(wk_supervisor_up) == 3").await?;
    prometheus.wait_alerts(&["WuKongIMBackupOld"]).await?;
    // The serving node is the last.
    for node in nodes.iter().rev() {
        node.wkctl_ok(&["backup", &node.dir().join("backup.tar").to_string_lossy()]).await?;
        prometheus.wait_alerts(&[]).await?;
    }
    nodes[0].wkctl_ok(&["stop", "plugin-host"]).await?;
    prometheus.wait_alerts(&["WuKongIMProcessAway"]).await
}
