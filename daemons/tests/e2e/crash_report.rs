//! A real panic, as an operator sees it afterwards.

use anyhow::{Context as _, ensure};
use serde_json::Value;
use wk_testkit::node::{Node, NodeOptions};

const PANIC_TEXT: &str = "fault switch: pack has a bug";
/// Frame of a backtrace. The target of a log line has no colon before it.
const GATEWAY_FRAME: &str = ": wk_gateway::";

#[tokio::test]
async fn why_shows_panic_and_backtrace_in_both_log_formats() -> anyhow::Result<()> {
    tokio::try_join!(check_report("text"), check_report("json")).map(drop)
}

async fn check_report(format: &str) -> anyhow::Result<()> {
    let env = [("WK_FAULT_REEXEC", "pack:panic"), ("WK_LOG_FORMAT", format), ("RUST_BACKTRACE", "0")];
    let node = Node::start_with_env(&NodeOptions { extra_yaml: "mode: test\n".into() }, &env).await?;
    let pid = node.instance("gateway@0").await?.pid;
    // The gateway panics when it saves its state. The roll ends after that.
    node.wkctl(&["roll", "gateway"]).await?;
    let text = node.wkctl_ok(&["why", "gateway"]).await?;
    for part in ["last crash    signal 6 (ABRT)", "\ncore dump     ", PANIC_TEXT, GATEWAY_FRAME] {
        ensure!(text.contains(part), "{part} is missing in\n{text}");
    }
    let reply: Value = serde_json::from_str(&node.wkctl_ok(&["why", "gateway", "-o", "json"]).await?)?;
    ensure!(reply["last_crash"]["pid"] == pid, "{reply}");
    let lines = reply["last_crash"]["log_tail"].as_array().context("no lines")?;
    let line = lines.iter().filter_map(Value::as_str).find(|line| line.contains(GATEWAY_FRAME)).context("no frame")?;
    ensure!(serde_json::from_str::<Value>(line).is_ok() == (format == "json"), "{line}");
    Ok(())
}
