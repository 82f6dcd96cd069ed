//! Replaces the program of the gateway while users chat. No user is disconnected, and a bad program does no harm.

use anyhow::{Context as _, ensure};
use wk_testkit::client::{Client, Event, Login};
use wk_testkit::node::{Node, Options};

use crate::talk::{Load, judge};

fn with_reactor(reactor: &str) -> Options {
    Options { extra: format!("mode: test\ngateway:\n  reactor: {reactor}") }
}

#[tokio::test]
async fn nobody_is_disconnected_by_a_roll_a_restart_or_a_reload() -> anyhow::Result<()> {
    for reactor in ["auto", "epoll"] {
        let node = Node::start(&with_reactor(reactor)).await?;
        let before = node.instance("gateway@0").await?;
        let mut quiet = Client::connect(node.tcp().await?, &Login::new("quiet")).await?;
        let mut load = Load::start(&node).await?;
        let run = async {
            load.flow(200).await?;
            for (round, command) in ["roll", "restart", "roll", "restart"].into_iter().enumerate() {
                node.must_wkctl(&[command, "gateway"]).await?;
                load.flow(200).await.with_context(|| format!("after {command} {round}"))?;
            }
            let file = node.dir().join("wukongim.yaml");
            std::fs::write(&file, std::fs::read_to_string(&file)? + "disableJSONRPC: true\n")?;
            node.must_wkctl(&["reload", "--apply"]).await?;
            node.wait_status("up to date", |s| s.instances.iter().all(|i| i.pending_restart.is_empty())).await?;
            load.flow(200).await?;
            judge(&load.finish().await?, true)?;
            let after = node.instance("gateway@0").await?;
            ensure!((after.pid, after.generation) == (before.pid, before.generation), "another process serves");
            let log = std::fs::read_to_string(node.dir().join("logs/gateway@0.log"))?;
            ensure!(log.matches("clients stayed connected").count() == 5, "programs were not exchanged");
            quiet.ping().await?;
            ensure!(quiet.next().await? == Event::Pong, "the idle client got another event before the PONG");
            // A restarted worker learns of all connected clients.
            node.kill_and_wait("worker.push@0").await?;
            let mut friend = Client::connect(node.tcp().await?, &Login::new("friend")).await?;
            friend.send("quiet", 1, "n", b"still there?").await?;
            ensure!(quiet.message().await?.payload == b"still there?");
            // With `--fast` a new process starts. The command first warns that clients will have to connect again.
            let again = "clients will have to connect again";
            let patient = node.must_wkctl(&["restart", "gateway", "--dry-run"]).await?;
            let fast = node.must_wkctl(&["restart", "gateway", "--fast"]).await?;
            ensure!(!patient.contains(again) && fast.starts_with(again), "{patient}\n{fast}");
            ensure!(node.instance("gateway@0").await?.pid != before.pid, "the same process serves");
            quiet.closed().await.map(drop)
        };
        run.await.map_err(|e: anyhow::Error| e.context(node.story()))?;
    }
    Ok(())
}

#[tokio::test]
async fn a_program_that_cannot_go_on_gives_way_to_the_one_before() -> anyhow::Result<()> {
    let fault = tempfile::NamedTempFile::new()?;
    let switch = ("WK_FAULT_REEXEC", fault.path().to_str().context("a path that is text")?);
    let env = [switch, ("WK_SUPERVISOR_DAEMONS_GATEWAY_ORPHANS", "kill")];
    let mut node = Node::start_with_env(&with_reactor("auto"), &env).await?;
    let gateway = node.instance("gateway@0").await?.pid;
    let mut load = Load::start(&node).await?;
    let run = async {
        let back = "the old program keeps running";
        // For the last fault, another thread has to end the new program.
        for (switch, why) in [("trial:error", "was tried"), ("begin:error", back), ("unpack:panic", back), ("go-on:hang", back)] {
            std::fs::write(&fault, switch)?;
            load.flow(100).await?;
            let output = node.wkctl(&["roll", "gateway"]).await?;
            let said = String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
            ensure!(output.status.code() == Some(8) && said.contains(why), "{switch}: {} {said}", output.status);
            let name = std::fs::read_to_string(format!("/proc/{gateway}/comm"))?;
            ensure!(name == "wk-gateway\n", "after {switch} the process is called {name}");
        }
        // A temporary error is retried.
        std::fs::write(&fault, "pack:error")?;
        node.must_wkctl(&["roll", "gateway"]).await?;
        load.flow(100).await?;
        judge(&load.finish().await?, true)?;
        ensure!(node.instance("gateway@0").await?.pid == gateway, "another process serves");
        Ok(())
    };
    run.await.map_err(|e: anyhow::Error| e.context(node.story()))?;
    node.kill_supervisor().await?;
    let ended = async || Ok((!node.leftovers()?.contains(&gateway)).then_some(()));
    wk_testkit::until("the end of a gateway that is not to outlive its supervisor", ended).await
}

/// A program writes its state in its own format and in that of the previous release. A fault switch sets the format of each new program. A difference
/// of one is accepted, a larger one is refused.
#[tokio::test]
async fn programs_of_neighbouring_releases_take_over_from_each_other() -> anyhow::Result<()> {
    let ahead = tempfile::NamedTempFile::new()?;
    let env = [("WK_FAULT_REEXEC", ahead.path().to_str().context("a path that is text")?)];
    let node = Node::start_with_env(&with_reactor("auto"), &env).await?;
    let gateway = node.instance("gateway@0").await?.pid;
    let mut load = Load::start(&node).await?;
    let run = async {
        let done = None;
        let new = Some("too new");
        let old = Some("too old");
        for (formats, refused) in [("1", done), ("3", new), ("2", done), ("0", old), ("1", done), ("2", done), ("1", done), ("0", done)] {
            std::fs::write(&ahead, format!("format:{formats}"))?;
            load.flow(100).await?;
            let output = node.wkctl(&["roll", "gateway"]).await?;
            let said = String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
            let code = if refused.is_some() { 8 } else { 0 };
            ensure!(
                output.status.code() == Some(code) && said.contains(refused.unwrap_or_default()),
                "{formats}: {} {said}",
                output.status
            );
        }
        load.flow(100).await?;
        judge(&load.finish().await?, true)?;
        let log = std::fs::read_to_string(node.dir().join("logs/gateway@0.log"))?;
        ensure!(log.matches("clients stayed connected").count() == 6, "programs were not exchanged");
        ensure!(node.instance("gateway@0").await?.pid == gateway, "another process serves");
        Ok(())
    };
    run.await.map_err(|e: anyhow::Error| e.context(node.story()))
}
