//! Runs a node through the entrypoint of the container, without a container: its standard output, and a configuration
//! that is mounted like a ConfigMap of Kubernetes.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Stdio;

use anyhow::{Context, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use tokio::process::{Child, Command};
use wk_testkit::node::{Node, NodeOptions, bin_dir};
use wk_testkit::{TEST_TIMEOUT, wait_until};

/// Shell functions replace the programs of the image. Without `setpriv`, the entrypoint does not change the user.
const SCRIPT: &str = r#"busybox() { "$@"; }; setpriv() { false; }; . "$0""#;
const ENTRYPOINT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../scripts/entrypoint");
/// File in the node's folder that gets standard output and standard error, which a container runtime also merges.
const OUTPUT_FILE: &str = "container.out";

/// A node that has run once, so that it has old logs.
async fn stopped_node() -> anyhow::Result<Node> {
    let mut node = Node::start(&NodeOptions::default()).await?;
    ensure!(node.stop().await? == Some(0), "{}", node.log_tail());
    Ok(node)
}

fn entrypoint(node: &Node, log_format: &str, config: &str) -> anyhow::Result<Command> {
    let env = wk_config::Env::from_process();
    let path = format!("{}:{}", bin_dir()?.display(), env.get("PATH").context("PATH")?);
    let output = File::create(node.dir().join(OUTPUT_FILE))?;
    let mut command = Command::new("sh");
    command.args(["-c", SCRIPT, ENTRYPOINT, "--config", config]).current_dir(node.dir());
    command.env("PATH", path).env("HOME", node.dir()).env("WK_LOG_FORMAT", log_format);
    command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output).kill_on_drop(true);
    Ok(command)
}

async fn wait_exit(mut supervisor: Child) -> anyhow::Result<Option<i32>> {
    Ok(tokio::time::timeout(TEST_TIMEOUT * 3, supervisor.wait()).await.context("the supervisor hangs")??.code())
}

async fn stop(supervisor: Child) -> anyhow::Result<()> {
    kill(Pid::from_raw(i32::try_from(supervisor.id().context("the supervisor runs")?)?), Signal::SIGTERM)?;
    let code = wait_exit(supervisor).await?;
    ensure!(code == Some(0), "exit {code:?}");
    Ok(())
}

fn append_log(node: &Node, instance: &str, text: &str) -> anyhow::Result<()> {
    let mut log = File::options().append(true).open(node.dir().join(format!("logs/{instance}.log")))?;
    Ok(log.write_all(text.as_bytes())?)
}

fn output(node: &Node) -> anyhow::Result<String> {
    Ok(fs::read_to_string(node.dir().join(OUTPUT_FILE))?)
}

/// Parses the output. Each line must be an object with the common fields.
fn json_output(node: &Node) -> anyhow::Result<Vec<Value>> {
    let parse = |line: &str| {
        let object: Value = serde_json::from_str(line).with_context(|| format!("not JSON: {line}"))?;
        ensure!(["timestamp", "level", "message", "logger"].iter().all(|key| object[key].is_string()), "{line}");
        Ok(object)
    };
    output(node)?.lines().map(parse).collect()
}

fn message(line: &Value) -> &str {
    line["message"].as_str().unwrap_or_default()
}

#[tokio::test]
async fn json_output_has_all_new_logs_and_ends_with_the_reason() -> anyhow::Result<()> {
    let node = stopped_node().await?;
    append_log(&node, "api@0", "line of an earlier run\n")?;
    let supervisor = entrypoint(&node, "json", "wukongim.yaml")?.spawn()?;
    node.wait_state("ready").await?;
    let panic_text = "thread 'main' panicked at src/main.rs:1:1:\nsaid \"no\"";
    append_log(&node, "api@0", &format!("{panic_text}\n"))?;
    wait_until("the panic in the output", async || Ok(output(&node)?.contains("panicked").then_some(()))).await?;
    stop(supervisor).await?;

    let lines = json_output(&node)?;
    let text = output(&node)?;
    let count = |process: &str, part: &str| {
        lines.iter().filter(|line| line["logger"] == process && message(line).contains(part)).count()
    };
    assert!(count("entrypoint", "") > 0, "{text}");
    assert!(!text.contains("earlier run"), "{text}");
    assert_eq!([count("api@0", panic_text), count("supervisor", "process containment")], [1, 1], "{text}");
    assert_eq!(count("supervisor", "ready after"), count("supervisor", "@0 ready after"), "printed twice: {text}");
    assert!(!lines.iter().any(|line| line["logger"] == "supervisor" && message(line).contains('\n')), "{text}");
    for process in ["cluster@0", "gateway@0"] {
        let log = fs::read_to_string(node.dir().join(format!("logs/{process}.log")))?;
        assert_eq!(count(process, ""), log.lines().filter(|line| line.starts_with('{')).count(), "{process}: {text}");
    }
    assert_eq!(lines.last().context("a line")?["exit_code"], 0, "{text}");
    Ok(())
}

#[tokio::test]
async fn json_output_ends_with_the_reason_of_a_failure() -> anyhow::Result<()> {
    let node = stopped_node().await?;
    fs::write(node.dir().join("bad.yaml"), "cluster:\n  addr: \"invalid-address\"\n")?;
    let mut no_daemons = entrypoint(&node, "JSON", "wukongim.yaml")?;
    no_daemons.env("WK_BIN_DIR", node.dir());
    let assert_fails = async |command: &mut Command, code: i32, reason: &str| {
        let exit_code = wait_exit(command.spawn()?).await?;
        let last = json_output(&node)?.pop().context("a line")?;
        ensure!(exit_code == Some(code) && last["level"] == "ERROR" && message(&last).contains(reason), "{last}");
        Ok(())
    };
    assert_fails(&mut no_daemons, 100, "wk-cluster").await?;
    assert_fails(&mut entrypoint(&node, "json", "bad.yaml")?, 78, "cluster.addr").await?;
    assert_fails(entrypoint(&node, "json", "bad.yaml")?.arg("--a\"b\\c\nd"), 64, "--a\"b\\c d").await
}

#[tokio::test]
async fn container_without_token_or_address_is_refused() -> anyhow::Result<()> {
    let node = stopped_node().await?;
    // Docker creates a folder if the file to mount is missing.
    fs::create_dir_all(node.dir().join("wukongim/wk.yaml"))?;
    let mut command = entrypoint(&node, "text", "wukongim/wk.yaml")?;
    command.arg("--ignoreMissingConfig").env("WK_CONTAINER", "1");
    command.env("WK_SUPERVISOR_RUNTIMEDIR", node.dir().join("run"));
    let code = wait_exit(command.spawn()?).await?;
    let text = output(&node)?;
    assert_eq!(code, Some(78), "{text}");
    for variable in ["WK_MANAGERTOKEN", "WK_HTTPADDR"] {
        assert!(text.contains(variable), "{text}");
    }
    Ok(())
}

#[tokio::test]
async fn stalled_or_closed_output_does_not_block_the_node() -> anyhow::Result<()> {
    let node = stopped_node().await?;
    for is_closed in [false, true] {
        let (reader, writer) = std::io::pipe()?;
        let supervisor = entrypoint(&node, "json", "wukongim.yaml")?.stdout(writer).spawn()?;
        node.wait_state("ready").await?;
        let _stalled_reader = (!is_closed).then_some(reader);
        // This is much more than a pipe holds.
        append_log(&node, "api@0", &"2026-01-01T00:00:00Z  INFO wk: filler\n".repeat(20_000))?;
        node.kill_and_wait_ready("api@0").await?;
        stop(supervisor).await?;
    }
    Ok(())
}

/// Replaces the file in a folder as Kubernetes does it for a ConfigMap.
fn switch_config_map(dir: &Path, version: &str, text: &str) -> anyhow::Result<()> {
    fs::create_dir_all(dir.join(version))?;
    fs::write(dir.join(version).join("wk.yaml"), text)?;
    let old_version = fs::read_link(dir.join("..data"));
    symlink(version, dir.join("..data_tmp"))?;
    fs::rename(dir.join("..data_tmp"), dir.join("..data"))?;
    match old_version {
        Ok(old_version) => Ok(fs::remove_dir_all(dir.join(old_version))?),
        Err(_) => Ok(symlink("..data/wk.yaml", dir.join("wk.yaml"))?),
    }
}

#[tokio::test]
async fn changed_config_map_is_reloaded_and_backed_up() -> anyhow::Result<()> {
    let node = stopped_node().await?;
    let dir = node.dir().join("config");
    let text = fs::read_to_string(node.dir().join("wukongim.yaml"))?;
    switch_config_map(&dir, "..1", &text)?;
    let supervisor = entrypoint(&node, "text", "config/wk.yaml")?.spawn()?;
    node.wait_state("ready").await?;
    let changed_text = format!("{text}external:\n  ip: 203.0.113.7\n");
    switch_config_map(&dir, "..2", &changed_text)?;
    let reloaded = node.wkctl_ok(&["reload"]).await?;
    assert!(reloaded.contains("external.ip"), "{reloaded}");

    // Returns whether the backup has the changed file, and whether the command warned.
    let back_up = async || {
        let backup = node.wkctl(&["backup", "-"]).await?;
        let stderr = String::from_utf8_lossy(&backup.stderr);
        ensure!(backup.status.success(), "{stderr}");
        let has_file = backup.stdout.windows(changed_text.len()).any(|bytes| bytes == changed_text.as_bytes());
        Ok((has_file, stderr.contains("config/wk.yaml is missing")))
    };
    assert_eq!(back_up().await?, (true, false));
    fs::remove_dir_all(dir.join("..2"))?;
    assert_eq!(back_up().await?, (false, true));
    stop(supervisor).await?;
    let text = output(&node)?;
    assert!(text.lines().any(|line| line.starts_with("cluster@0 ") && line.contains("configuration file")), "{text}");
    Ok(())
}
