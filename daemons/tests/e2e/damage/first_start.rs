//! A first start that failed or was killed does not block the next one.

use std::fs;

use tokio::process::Command;
use wk_testkit::damage::FileFault;
use wk_testkit::node::bin_dir;

use super::*;

async fn check_works(node: &mut Node) -> anyhow::Result<()> {
    node.respawn()?;
    ensure!(node.wait_started().await?, "{}", node.log_tail());
    let api = node.api().await?;
    api.create_group("g", &["ann"]).await?;
    ensure!(send(&api, "g", 1).await? == 200);
    Ok(())
}

#[tokio::test]
async fn node_starts_after_raft_dir_is_corrected() -> anyhow::Result<()> {
    // Nobody can create the first folder. The second one is fine, but RocksDB cannot create its lock file there.
    let blocked = Node::create_dir()?;
    fs::create_dir(blocked.path().join("LOCK"))?;
    for raft_dir in ["/dev/null/raft", path_str(blocked.path())?] {
        let mut node = Node::spawn(&NodeOptions { extra_yaml: format!("storage: {{raftDir: {raft_dir}}}") })?;
        ensure!(!node.wait_started().await? && node.log_tail().contains(raft_dir), "{}", node.log_tail());
        let config = node.dir().join("wukongim.yaml");
        let check = Command::new(bin_dir()?.join("wksupervisor")).args(["check", "--config"]).arg(&config).output();
        let check = check.await?;
        ensure!(check.status.success() == Path::new(raft_dir).exists(), "{check:?}");
        fs::write(&config, fs::read_to_string(&config)?.replace(raft_dir, path_str(&node.dir().join("log"))?))?;
        check_works(&mut node).await?;
    }
    Ok(())
}

#[tokio::test]
async fn node_starts_after_a_kill_at_any_step_of_the_first_start() -> anyhow::Result<()> {
    for step in ["cluster/lock", "cluster/identity", "cluster/data/LOG", "cluster/data/CURRENT", "raft/CURRENT"] {
        let mut node = Node::spawn(&NodeOptions::default())?;
        let file = node.dir().join("data").join(step);
        let deadline = std::time::Instant::now() + wk_testkit::TEST_TIMEOUT;
        while !file.exists() {
            ensure!(std::time::Instant::now() < deadline, "no {step}: {}", node.log_tail());
            std::thread::yield_now();
        }
        node.signal_all(nix::sys::signal::Signal::SIGKILL)?;
        node.kill_all().await?;
        check_works(&mut node).await.context(step)?;
    }
    Ok(())
}

#[tokio::test]
async fn printed_command_repairs_identity_and_epoch() -> anyhow::Result<()> {
    let mut node = start_filled("").await?;
    for (file, command) in [("cluster/identity", "printf "), ("supervisor/epoch", "date ")] {
        node.stop().await?;
        FileFault::Empty.apply(&node.dir().join("data").join(file))?;
        node.respawn()?;
        ensure!(!node.wait_started().await?);
        let output = fs::read_to_string(node.dir().join("supervisor.out"))?.replace(r"\\n", r"\n");
        let line = output.get(output.rfind(command).context("no remedy")?..).unwrap_or_default();
        let line = line.split_inclusive(file).next().unwrap_or_default();
        ensure!(Command::new("sh").args(["-c", line]).status().await?.success(), "{line}");
        node.restart().await?;
        ensure!(count_unreadable(&node.api().await?).await? == 0);
    }
    Ok(())
}
