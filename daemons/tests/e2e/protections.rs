//! No slip in the configuration opens a node: `check`, a start, a reload and a reexec refuse the same mistakes.

use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};

use anyhow::ensure;
use serde_json::json;
use tokio::process::Command;
use wk_testkit::cert_authority::CertAuthority;
use wk_testkit::node::{Node, NodeOptions, bin_dir};

const BAD_CONFIG: Option<i32> = Some(78);
const TOKEN_LINE: &str = "managerToken: 9c1f0a7be2d3\n";

fn options(extra_yaml: &str) -> NodeOptions {
    NodeOptions { extra_yaml: extra_yaml.to_owned() }
}

fn config_path(node: &Node) -> PathBuf {
    node.dir().join("wukongim.yaml")
}

fn edit(node: &Node, old: &str, new: &str) -> anyhow::Result<()> {
    let text = fs::read_to_string(config_path(node))?;
    ensure!(text.contains(old), "{old} is not in {text}");
    Ok(fs::write(config_path(node), text.replacen(old, new, 1))?)
}

async fn history_status(node: &Node) -> anyhow::Result<u16> {
    let request = json!({"login_uid": "ann", "channel_id": "bob", "channel_type": 1});
    Ok(node.api().await?.post("/channel/messagesync", &request).await?.0)
}

/// Each command that would apply the file of a running node must refuse it, and name `cause`.
async fn expect_refused_while_running(node: &Node, cause: &str) -> anyhow::Result<()> {
    for args in [&["check"][..], &["reload", "--apply", "--dry-run"], &["reload", "--apply"]] {
        let output = node.wkctl(args).await?;
        let text = String::from_utf8([output.stdout, output.stderr].concat())?;
        ensure!(output.status.code() == BAD_CONFIG, "{args:?}: {}: {text}", output.status);
        ensure!(text.contains(cause), "{args:?}: {text}");
    }
    Ok(())
}

/// `check` and a start must refuse the file of a stopped node. Returns the output of the start.
async fn expect_start_refused(node: &mut Node, cause: &str) -> anyhow::Result<String> {
    let mut check = Command::new(bin_dir()?.join("wksupervisor"));
    let report = check.arg("check").arg("--config").arg(config_path(node)).output().await?;
    let text = String::from_utf8(report.stdout)?;
    ensure!(report.status.code() == BAD_CONFIG, "{text}");
    ensure!(text.contains(cause), "{text}");
    fs::remove_file(node.dir().join("supervisor.out"))?;
    node.respawn()?;
    ensure!(node.wait_exit().await? == BAD_CONFIG, "{}", node.log_tail());
    let output = fs::read_to_string(node.dir().join("supervisor.out"))?;
    ensure!(output.contains(cause), "{output}");
    Ok(output)
}

#[tokio::test]
async fn protection_is_dropped_only_on_purpose() -> anyhow::Result<()> {
    let mut node = Node::start(&options("mode: test\n")).await?;
    edit(&node, "mode:", &format!("{TOKEN_LINE}mode:"))?;
    node.wkctl_ok(&["reload", "--apply"]).await?;
    edit(&node, TOKEN_LINE, "")?;
    expect_refused_while_running(&node, "managerToken: \"\"").await?;
    let reexec = node.wkctl(&["reexec"]).await?;
    ensure!(!reexec.status.success());
    ensure!(String::from_utf8(reexec.stderr)?.contains("lacks: managerToken"));

    // The next supervisor keeps the settings of the running daemons.
    node.kill_supervisor().await?;
    node.restart().await?;
    node.kill_and_wait_ready("api@0").await?;
    ensure!(history_status(&node).await? == 401);

    node.stop().await?;
    node.set_env("WK_MANAGERTOKEN", "");
    expect_start_refused(&mut node, "lacks: managerToken").await?;
    let mut api = Command::new(bin_dir()?.join("wk-api"));
    let alone = api.arg("--config").arg(config_path(&node)).kill_on_drop(true).output().await?;
    ensure!(alone.status.code() == BAD_CONFIG, "without a supervisor: {alone:?}");

    edit(&node, "mode:", "managerToken: \"\"\nmode:")?;
    node.restart().await?;
    ensure!(history_status(&node).await? == 200);
    edit(&node, "managerToken: \"\"\n", "")?;
    node.wkctl_ok(&["reload"]).await.map(drop)
}

#[tokio::test]
async fn old_data_start_with_the_lines_of_the_gate() -> anyhow::Result<()> {
    let data = Path::new(env!("CARGO_MANIFEST_DIR")).join("../cluster/testdata/folder/v2-features-9");
    let cluster = "cluster: {nodeId: 1001, addr: 'tcp://127.0.0.1:0', slotGroupCount: 2}";
    let mut node = Node::spawn_in(Node::create_dir_with_data(&data)?, None, &options(cluster), &[])?;
    ensure!(node.wait_exit().await? == BAD_CONFIG);
    let output = expect_start_refused(&mut node, "0.7 or older").await?;
    let lines = "tokenAuthOn: false\ncustomerService.visitorsOn: true\n";
    ensure!(output.contains(&format!("\n{lines}")), "{output}");

    edit(&node, "cluster:", &format!("{lines}cluster:"))?;
    node.restart().await?;
    node.stop().await?;
    // The gate is passed once.
    edit(&node, lines, "")?;
    node.restart().await
}

#[tokio::test]
async fn wrong_paths_and_addresses_are_refused_but_an_expired_certificate_starts() -> anyhow::Result<()> {
    let dir = Node::create_dir()?;
    let authority = CertAuthority::new("root")?;
    let (_, key) = authority.issue()?;
    fs::write(dir.path().join("chain.pem"), authority.sign(&key, 1_000_000_000, 1_100_000_000)?)?;
    fs::write(dir.path().join("key.pem"), key)?;
    let root = dir.path().display();
    let tls = format!("wssAddr: 127.0.0.1:0\ntls: {{certFile: {root}/chain.pem, keyFile: {root}/key.pem}}\n");
    let mut node = Node::spawn_in(dir, None, &options(&tls), &[])?;
    ensure!(node.wait_started().await?, "{}", node.log_tail());

    let busy = TcpListener::bind("127.0.0.1:0")?;
    let busy_line = format!("wssAddr: {}", busy.local_addr()?);
    let mistakes = [
        ("chain.pem", "chian.pem", "chian.pem"),
        ("wssAddr:", "plugin.sandboxDir: /dev/null/a\nwssAddr:", "plugin.sandboxDir"),
        ("wssAddr: 127.0.0.1:0", &busy_line, "wssAddr"),
    ];
    for (right, wrong, cause) in mistakes {
        edit(&node, right, wrong)?;
        expect_refused_while_running(&node, cause).await?;
        edit(&node, wrong, right)?;
    }
    node.wkctl_ok(&["reload"]).await?;

    node.stop().await?;
    for (right, wrong, cause) in mistakes.into_iter().take(2) {
        edit(&node, right, wrong)?;
        expect_start_refused(&mut node, cause).await?;
        edit(&node, wrong, right)?;
    }
    Ok(())
}
