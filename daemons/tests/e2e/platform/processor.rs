//! Runs programs on emulated processors. Needs `qemu-x86_64`, from the Debian package `qemu-user`.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;

use anyhow::Context as _;
use tokio::process::Command;
use wk_testkit::client::{Client, Login};
use wk_testkit::node::{Node, NodeOptions, bin_dir};

/// Plain x86-64-v2, without PCLMULQDQ and AES.
const X86_64_V2: &str = "qemu64,+popcnt,+pni,+sse4.1,+sse4.2,+ssse3";
/// The former default of Proxmox VE.
const KVM64: &str = "kvm64";

/// Fills `dir` with the programs of a node. Its cluster daemon runs on this processor.
fn install_programs(dir: &Path, processor: &str) -> anyhow::Result<()> {
    for program in ["wk-gateway", "wk-api", "wk-worker", "wk-plugin-host"] {
        symlink(bin_dir()?.join(program), dir.join(program))?;
    }
    let cluster = bin_dir()?.join("wk-cluster");
    let script = format!("#!/bin/sh\nulimit -c 0\nexec qemu-x86_64 -cpu {processor} '{}' \"$@\"\n", cluster.display());
    fs::write(dir.join("wk-cluster"), script)?;
    Ok(fs::set_permissions(dir.join("wk-cluster"), Permissions::from_mode(0o755))?)
}

fn spawn_node(programs: &Path) -> anyhow::Result<Node> {
    let env = [("WK_BIN_DIR", programs.to_str().context("a path")?)];
    Node::spawn_in(Node::create_dir()?, None, &NodeOptions::default(), &env)
}

/// Runs a command of the supervisor on this processor. Returns its exit code and its output.
async fn run_supervisor(processor: &str, command: &str, data: &Path) -> anyhow::Result<(Option<i32>, String)> {
    let mut qemu = Command::new("qemu-x86_64");
    qemu.args(["-cpu", processor]).arg(bin_dir()?.join("wksupervisor"));
    qemu.arg(command).arg("--data").arg(data).kill_on_drop(true);
    let output = tokio::time::timeout(wk_testkit::TEST_TIMEOUT, qemu.output()).await?.context("run qemu-x86_64")?;
    Ok((output.status.code(), String::from_utf8([output.stdout, output.stderr].concat())?))
}

#[tokio::test]
async fn cluster_daemon_stores_and_recovers_messages_on_x86_64_v2() -> anyhow::Result<()> {
    let programs = tempfile::tempdir()?;
    install_programs(programs.path(), X86_64_V2)?;
    let node = spawn_node(programs.path())?;
    node.wait_state("ready").await?;
    let mut ann = Client::connect(node.tcp_addr().await?, &Login::new("ann")).await?;
    // RocksDB has other checksum code for long records.
    let seq = ann.send("ben", 1, "long", &[b'x'; 1000]).await?;
    assert!(ann.wait_ack(seq).await?.reason.is_success());
    node.kill_and_wait_ready("cluster@0").await?;
    assert_eq!(node.api().await?.history("ben", "ann", 1).await?.len(), 1);
    Ok(())
}

/// A systemd unit starts the daemon without the check of the supervisor.
#[tokio::test]
async fn cluster_daemon_names_the_features_that_an_older_processor_lacks() -> anyhow::Result<()> {
    let programs = tempfile::tempdir()?;
    install_programs(programs.path(), KVM64)?;
    let mut node = spawn_node(programs.path())?;
    assert!(!node.wait_started().await?);
    let output = node.log_tail();
    assert!(output.contains("the processor lacks SSE4.2"), "{output}");
    assert!(!output.contains("(ILL)"), "{output}");
    Ok(())
}

#[tokio::test]
async fn check_and_start_name_the_features_that_an_older_processor_lacks() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let data = dir.path().join("node");
    for command in ["check", "run"] {
        let (code, output) = run_supervisor(KVM64, command, &data).await?;
        assert_eq!(code, Some(78), "{output}");
        assert!(output.contains("the processor lacks SSSE3, SSE4.1, SSE4.2, POPCNT"), "{output}");
        assert!(!data.exists(), "{command} has created the folder");
    }
    let (_, output) = run_supervisor(X86_64_V2, "check", &data).await?;
    assert!(output.contains("ok       processor"), "{output}");
    Ok(())
}
