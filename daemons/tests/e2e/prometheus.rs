//! Checks `docs/prometheus` with the metrics of a real node: each alert begins and ends, and each query of the dashboard has a result.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::Context as _;
use serde_json::Value;
use tokio::process::Command;
use wk_testkit::http::Api;
use wk_testkit::node::{Node, Options};
use wk_testkit::place::Place;
use wk_testkit::{skip, until};

const MISSING: &str = "there is no Prometheus: install the Debian package prometheus";

fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/prometheus")
}

#[tokio::test]
async fn each_alert_begins_and_ends() -> anyhow::Result<()> {
    let Ok(ran) = Command::new("promtool").args(["test", "rules"]).arg(folder().join("wukongim.tests.yml")).output().await else {
        skip(MISSING);
        return Ok(());
    };
    anyhow::ensure!(ran.status.success(), "{}{}", String::from_utf8_lossy(&ran.stdout), String::from_utf8_lossy(&ran.stderr));
    Ok(())
}

/// Returns title and text of each query, for all nodes.
fn queries() -> anyhow::Result<Vec<(String, String)>> {
    let dashboard: Value = serde_json::from_slice(&std::fs::read(folder().join("grafana.json"))?)?;
    let panels = dashboard["panels"].as_array().context("panels")?;
    let of = |panel: &Value| {
        let title = panel["title"].to_string();
        let texts = panel["targets"].as_array().into_iter().flatten().filter_map(|target| target["expr"].as_str());
        texts.map(|text| (title.clone(), text.replace("$__rate_interval", "10s").replace("$node", ".*"))).collect::<Vec<_>>()
    };
    Ok(panels.iter().flat_map(of).collect())
}

#[tokio::test]
async fn each_query_of_the_dashboard_has_an_answer() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let place = Place::new()?;
    let backend = Place::new()?;
    let node = Node::start(&Options { extra: format!("webhook:\n  httpAddr: http://{backend}/hook\n") }).await?;
    let manager = node.manager().await?;
    let target = manager.address().trim_start_matches("http://");
    let config = dir.path().join("prometheus.yml");
    let text = format!(
        "global: {{scrape_interval: 1s, evaluation_interval: 1s}}\nrule_files: [{}]\nscrape_configs:\n  - job_name: wukongim\n    static_configs: \
         [{{targets: [\"{target}\"]}}]\n",
        folder().join("wukongim.rules.yml").display()
    );
    std::fs::write(&config, text)?;
    let mut server = Command::new("prometheus");
    server.arg(format!("--config.file={}", config.display())).arg(format!("--storage.tsdb.path={}", dir.path().join("data").display()));
    server.arg(format!("--web.listen-address={place}")).stdout(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true);
    let Ok(_running) = server.spawn() else {
        skip(MISSING);
        return Ok(());
    };
    let prometheus = Api::new(format!("http://{place}"))?;
    // At first Prometheus refuses connections, and then it has no series.
    let ask = async |path: &str| prometheus.get(path).await.ok().and_then(|(_, text)| serde_json::from_str::<Value>(&text).ok());
    for (title, query) in queries()? {
        let path = format!("/api/v1/query?query={}", query.bytes().map(|byte| format!("%{byte:02X}")).collect::<String>());
        let answered = async || Ok(ask(&path).await.filter(|answer| answer["data"]["result"][0].is_object()));
        until(&format!("{title}: {query}"), answered).await?;
    }
    let rules = until("rules", async || Ok(ask("/api/v1/rules").await)).await?.to_string();
    anyhow::ensure!(rules.contains("WuKongIMNodeDown") && !rules.contains("\"health\":\"err\""), "{rules}");
    Ok(())
}
