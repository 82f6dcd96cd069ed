//! Checks `docs/prometheus` with the metrics of a real node: each alert begins and ends, and each query of the
//! dashboard has a result.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::Context as _;
use serde_json::Value;
use tokio::process::Command;
use wk_testkit::http::Api;
use wk_testkit::node::{Node, NodeOptions};
use wk_testkit::reserved_port::ReservedPort;
use wk_testkit::{skip, wait_until};

const SKIP_REASON: &str = "there is no Prometheus: install the Debian package prometheus";

fn prometheus_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/prometheus")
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
    let dir = tempfile::tempdir()?;
    let port = ReservedPort::new()?;
    let backend = ReservedPort::new()?;
    let node =
        Node::start(&NodeOptions { extra_yaml: format!("webhook:\n  httpAddr: http://{backend}/hook\n") }).await?;
    let manager = node.manager_api().await?;
    let target = manager.base_url().trim_start_matches("http://");
    let config = dir.path().join("prometheus.yml");
    let text = format!(
        "global: {{scrape_interval: 1s, evaluation_interval: 1s}}\nrule_files: [{}]\n\
         scrape_configs:\n  - job_name: wukongim\n    static_configs: [{{targets: [\"{target}\"]}}]\n",
        prometheus_dir().join("wukongim.rules.yml").display()
    );
    std::fs::write(&config, text)?;
    let mut server = Command::new("prometheus");
    server
        .arg(format!("--config.file={}", config.display()))
        .arg(format!("--storage.tsdb.path={}", dir.path().join("data").display()));
    server.arg(format!("--web.listen-address={port}")).stdout(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true);
    let Ok(_server) = server.spawn() else {
        skip(SKIP_REASON);
        return Ok(());
    };
    let prometheus = Api::new(format!("http://{port}"))?;
    // At first Prometheus refuses connections, and then it has no series.
    let get_json = async |path: &str| {
        prometheus.get(path).await.ok().and_then(|(_, text)| serde_json::from_str::<Value>(&text).ok())
    };
    for (title, query) in dashboard_queries()? {
        let path =
            format!("/api/v1/query?query={}", query.bytes().map(|byte| format!("%{byte:02X}")).collect::<String>());
        let has_result =
            async || Ok(get_json(&path).await.filter(|response| response["data"]["result"][0].is_object()));
        wait_until(&format!("{title}: {query}"), has_result).await?;
    }
    let rules = wait_until("rules", async || Ok(get_json("/api/v1/rules").await)).await?.to_string();
    anyhow::ensure!(rules.contains("WuKongIMNodeDown") && !rules.contains("\"health\":\"err\""), "{rules}");
    Ok(())
}
