//! Replaces the program of the gateway while users chat. No user is disconnected, and a bad program does no harm.

use anyhow::{Context as _, ensure};
use wk_testkit::client::{Client, Event, Login};
use wk_testkit::load::plan::LoadPlan;
use wk_testkit::load::{Duplicates, Load};
use wk_testkit::node::{Node, NodeOptions};

fn reactor_options(reactor: &str) -> NodeOptions {
    NodeOptions { extra_yaml: format!("mode: test\ngateway:\n  reactor: {reactor}") }
}

#[tokio::test]
async fn roll_restart_and_reload_keep_clients_connected() -> anyhow::Result<()> {
    for reactor in ["auto", "epoll"] {
        let node = Node::start(&reactor_options(reactor)).await?;
        let before = node.instance("gateway@0").await?;
        let mut idle_client = Client::connect(node.tcp_addr().await?, &Login::new("quiet")).await?;
        let load = Load::on_node(LoadPlan::chat(), &node).await?;
        let run = async {
            load.wait_more_acks(200).await?;
            for (round, command) in ["roll", "restart", "roll", "restart"].into_iter().enumerate() {
                node.wkctl_ok(&[command, "gateway"]).await?;
                load.wait_more_acks(200).await.with_context(|| format!("after {command} {round}"))?;
            }
            let file = node.dir().join("wukongim.yaml");
            std::fs::write(&file, std::fs::read_to_string(&file)? + "disableJSONRPC: true\n")?;
            node.wkctl_ok(&["reload", "--apply"]).await?;
            node.wait_status("up to date", |s| s.instances.iter().all(|i| i.pending_restart.is_empty())).await?;
            load.wait_more_acks(200).await?;
            load.check_undisturbed(Duplicates::Forbidden).await?;
            let after = node.instance("gateway@0").await?;
            ensure!((after.pid, after.generation) == (before.pid, before.generation), "another process serves");
            let log = std::fs::read_to_string(node.dir().join("logs/gateway@0.log"))?;
            ensure!(log.matches("clients stayed connected").count() == 5, "programs were not exchanged");
            idle_client.ping().await?;
            ensure!(
                idle_client.next_event().await? == Event::Pong,
                "the idle client got another event before the PONG"
            );
            // A restarted worker learns of all connected clients.
            node.kill_and_wait_ready("worker.push@0").await?;
            let mut sender = Client::connect(node.tcp_addr().await?, &Login::new("friend")).await?;
            sender.send("quiet", 1, "n", b"still there?").await?;
            ensure!(idle_client.next_message().await?.payload == b"still there?");
            // With `--fast` a new process starts. The command first warns that clients will have to connect again.
            let reconnect_warning = "clients will have to connect again";
            let dry_run_output = node.wkctl_ok(&["restart", "gateway", "--dry-run"]).await?;
            let fast_output = node.wkctl_ok(&["restart", "gateway", "--fast"]).await?;
            ensure!(
                !dry_run_output.contains(reconnect_warning) && fast_output.starts_with(reconnect_warning),
                "{dry_run_output}\n{fast_output}"
            );
            ensure!(node.instance("gateway@0").await?.pid != before.pid, "the same process serves");
            idle_client.wait_closed().await.map(drop)
        };
        run.await.map_err(|e: anyhow::Error| e.context(node.log_tail()))?;
    }
    Ok(())
}

#[tokio::test]
async fn failed_reexec_falls_back_to_old_program() -> anyhow::Result<()> {
    let fault_file = tempfile::NamedTempFile::new()?;
    let fault_env = ("WK_FAULT_REEXEC", fault_file.path().to_str().context("a path that is text")?);
    let env = [fault_env, ("WK_SUPERVISOR_DAEMONS_GATEWAY_ORPHANS", "kill")];
    let mut node = Node::start_with_env(&reactor_options("auto"), &env).await?;
    let gateway_pid = node.instance("gateway@0").await?.pid;
    let load = Load::on_node(LoadPlan::chat(), &node).await?;
    let run = async {
        let rollback_text = "the old program keeps running";
        // For the last fault, another thread has to end the new program.
        for (fault_spec, expected_text) in [
            ("trial:error", "was tried"),
            ("begin:error", rollback_text),
            ("unpack:panic", rollback_text),
            ("go-on:hang", rollback_text),
        ] {
            std::fs::write(&fault_file, fault_spec)?;
            load.wait_more_acks(100).await?;
            let output = node.wkctl(&["roll", "gateway"]).await?;
            let printed =
                String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
            ensure!(
                output.status.code() == Some(8) && printed.contains(expected_text),
                "{fault_spec}: {} {printed}",
                output.status
            );
            let name = std::fs::read_to_string(format!("/proc/{gateway_pid}/comm"))?;
            ensure!(name == "wk-gateway\n", "after {fault_spec} the process is called {name}");
        }
        // A temporary error is retried.
        std::fs::write(&fault_file, "pack:error")?;
        node.wkctl_ok(&["roll", "gateway"]).await?;
        load.wait_more_acks(100).await?;
        load.check_undisturbed(Duplicates::Forbidden).await?;
        ensure!(node.instance("gateway@0").await?.pid == gateway_pid, "another process serves");
        Ok(())
    };
    run.await.map_err(|e: anyhow::Error| e.context(node.log_tail()))?;
    node.kill_supervisor().await?;
    let has_exited = async || Ok((!node.running_pids()?.contains(&gateway_pid)).then_some(()));
    wk_testkit::wait_until("the end of a gateway that is not to outlive its supervisor", has_exited).await
}

/// A program writes its state in its own format and in that of the previous release. A fault switch sets the format of
/// each new program. A difference of one is accepted, a larger one is refused.
#[tokio::test]
async fn reexec_accepts_only_adjacent_handover_formats() -> anyhow::Result<()> {
    let fault_file = tempfile::NamedTempFile::new()?;
    let env = [("WK_FAULT_REEXEC", fault_file.path().to_str().context("a path that is text")?)];
    let node = Node::start_with_env(&reactor_options("auto"), &env).await?;
    let gateway_pid = node.instance("gateway@0").await?.pid;
    let load = Load::on_node(LoadPlan::chat(), &node).await?;
    let run = async {
        let accepted = None;
        let too_new = Some("too new");
        let too_old = Some("too old");
        for (format_offset, refusal) in [
            ("1", accepted),
            ("3", too_new),
            ("2", accepted),
            ("0", too_old),
            ("1", accepted),
            ("2", accepted),
            ("1", accepted),
            ("0", accepted),
        ] {
            std::fs::write(&fault_file, format!("format:{format_offset}"))?;
            load.wait_more_acks(100).await?;
            let output = node.wkctl(&["roll", "gateway"]).await?;
            let printed =
                String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
            let code = if refusal.is_some() { 8 } else { 0 };
            ensure!(
                output.status.code() == Some(code) && printed.contains(refusal.unwrap_or_default()),
                "{format_offset}: {} {printed}",
                output.status
            );
        }
        load.wait_more_acks(100).await?;
        load.check_undisturbed(Duplicates::Forbidden).await?;
        let log = std::fs::read_to_string(node.dir().join("logs/gateway@0.log"))?;
        ensure!(log.matches("clients stayed connected").count() == 6, "programs were not exchanged");
        ensure!(node.instance("gateway@0").await?.pid == gateway_pid, "another process serves");
        Ok(())
    };
    run.await.map_err(|e: anyhow::Error| e.context(node.log_tail()))
}
