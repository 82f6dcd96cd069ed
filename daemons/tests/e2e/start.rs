//! Tests the start of a node: its output, the error message after a failed start, and a start with many slot groups.

use wk_testkit::load::Load;
use wk_testkit::load::plan::LoadPlan;
use wk_testkit::node::{Node, NodeOptions};

#[tokio::test]
async fn invalid_cluster_addr_gives_one_clear_error() -> anyhow::Result<()> {
    let extra_yaml = "cluster:\n  addr: \"invalid-address\"\n  nodeId: 1001".to_owned();
    let mut node = Node::spawn(&NodeOptions { extra_yaml })?;
    let code = node.wait_exit().await?;
    assert!(code.is_some_and(|c| c != 0), "exit {code:?}");
    let log_tail = node.log_tail();
    let matching_lines: Vec<&str> = log_tail.lines().filter(|l| l.contains("cluster.addr")).collect();
    assert_eq!(matching_lines.len(), 1, "one line names the key:\n{log_tail}");
    assert!(matching_lines[0].contains("wukongim.yaml:"), "{matching_lines:?}");
    assert!(!log_tail.contains("invalid-address"), "{log_tail}");
    assert!(matching_lines[0].contains("cluster"), "{matching_lines:?}");
    assert_eq!(node.running_pids()?, Vec::<u32>::new());
    Ok(())
}

#[tokio::test]
async fn start_reports_all_components_health_and_metrics() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions::default()).await?;
    // The supervisor prints in parallel, so the output may come shortly after the node is ready.
    wk_testkit::wait_until("the components in the output", async || {
        let printed = std::fs::read_to_string(node.dir().join("supervisor.out"))?;
        let components = ["cluster", "gateway", "api", "worker.user", "worker.channel", "worker.push"];
        Ok(components.iter().all(|component| printed.contains(component)).then_some(()))
    })
    .await
    .map_err(|e| e.context(node.log_tail()))?;
    let status = node.wkctl_ok(&["status"]).await?;
    assert!(status.contains("ready"), "{status}");
    let json: serde_json::Value = serde_json::from_str(&node.wkctl_ok(&["status", "-o", "json"]).await?)?;
    assert!(json["instances"].as_array().is_some_and(|i| i.len() >= 6), "{json}");
    let (code, _) = node.api().await?.get("/health").await?;
    assert_eq!(code, 200);
    let manager = node.manager_api().await?;
    // The metrics leave out a daemon that answers too slowly.
    wk_testkit::wait_until("the metrics of all daemons", async || {
        let (code, text) = manager.get("/metrics").await?;
        assert_eq!(code, 200);
        Ok(["app_conn_count_total", "wk_cluster_", "wk_worker_"].iter().all(|name| text.contains(name)).then_some(()))
    })
    .await
}

#[tokio::test]
async fn metrics_page_has_the_series_of_the_supervisor() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions::default()).await?;
    node.wkctl_ok(&["signal", "worker.push", "KILL"]).await?;
    let manager = node.manager_api().await?;
    let page = wk_testkit::wait_until("the crash in the metrics", async || {
        let (_, page) = manager.get("/metrics").await?;
        Ok(page.contains("wk_supervisor_instance_restarts{daemon=\"worker.push\",slot=\"0\"} 1\n").then_some(page))
    })
    .await?;
    assert!(page.contains("wk_supervisor_crashes_total{cause=\"signal\"} 1\n"), "{page}");
    let mut families = std::collections::BTreeSet::new();
    for line in page.lines().filter(|line| line.starts_with("# TYPE ")) {
        assert!(families.insert(line), "repeated: {line}");
    }
    Ok(())
}

#[tokio::test]
async fn node_works_with_1024_slot_groups() -> anyhow::Result<()> {
    let extra_yaml = "cluster:\n  nodeId: 1001\n  addr: tcp://127.0.0.1:0\n  slotGroupCount: 1024".to_owned();
    let node = Node::start(&NodeOptions { extra_yaml }).await?;
    let load = Load::on_node(LoadPlan::pairs(4), &node).await?;
    load.wait_more_acks(100).await?;
    let recording = load.finish().await;
    recording.check_history(&node.api().await?).await
}

#[tokio::test]
async fn gateway_logs_each_reactor_and_listener() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions { extra_yaml: "gateway: {subReactors: 2}".into() }).await?;
    let tcp_addr = node.tcp_addr().await?.to_string();
    wk_testkit::wait_until("three reactors and two listeners in the log", async || {
        let log = std::fs::read_to_string(node.dir().join("logs/gateway@0.log"))?;
        let counts = ["reactor started", "listener started"].map(|text| log.matches(text).count());
        Ok((counts == [3, 2] && log.contains(&tcp_addr)).then_some(()))
    })
    .await
}
