//! A bad release heals itself: the daemons run their previous programs again, service returns without an operator, and
//! no acknowledged message is lost.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use wk_proto::node::v1::State;
use wk_proto::supervisor::v1::{InstanceStatus, Snapshot};
use wk_rpc::table::FEATURE_LEVEL_FILE;
use wk_testkit::client::{Client, Event, Login};
use wk_testkit::load::Load;
use wk_testkit::load::plan::LoadPlan;
use wk_testkit::node::{Node, NodeOptions, OLD_DATA_CONFIG, bin_dir};
use wk_testkit::reserved_port::ReservedPort;
use wk_testkit::shards::wait_spread;
use wk_testkit::wait_until;
use wk_types::features::LEVEL_NEWEST;

use crate::doc_examples::code_block;
use crate::roll_worker::BINARIES;

/// Longest time from the decision to fall back until clients are served again. Unit: ms.
const RECOVERY_MS_MAX: i64 = 15_000;
const DAEMONS: [&str; 7] = ["cluster", "gateway", "api", "worker.user", "worker.channel", "worker.push", "plugin-host"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Exits,
    Hangs,
    /// Each process crashes after this number of seconds.
    CrashesAfter(u32),
    /// The program that exits is installed without a roll, and then the daemon is killed.
    ExitsAfterKill,
}

/// Folder with the programs of a node.
struct Installation(tempfile::TempDir);

impl Installation {
    fn new() -> anyhow::Result<Self> {
        let dir = tempfile::tempdir()?;
        for name in BINARIES {
            symlink(bin_dir()?.join(name), dir.path().join(name))?;
        }
        Ok(Self(dir))
    }

    fn env(&self) -> anyhow::Result<[(&str, &str); 1]> {
        Ok([("WK_BIN_DIR", self.0.path().to_str().context("a path")?)])
    }

    /// Installs a program that passes all trials. As a daemon it runs `commands`, and then the real program.
    fn install(&self, daemon: &str, commands: &str) -> anyhow::Result<()> {
        let real = bin_dir()?.join(binary_name(daemon));
        let trials = "*--version*|*--check-config*|*--features*|*--takes-over*";
        let script =
            format!("#!/bin/sh\ncase \"$*\" in {trials}) ;; *) {commands};; esac\nexec '{}' \"$@\"\n", real.display());
        // Another process writes the file, because a child of this one could inherit it and make it "busy".
        let mut write = Command::new("sh");
        write.args(["-c", "printf %s \"$0\" >new && chmod +x new", &script]).current_dir(&self.0);
        ensure!(write.status()?.success());
        self.rename_new(daemon)
    }

    fn install_original(&self, daemon: &str) -> anyhow::Result<()> {
        symlink(bin_dir()?.join(binary_name(daemon)), self.0.path().join("new"))?;
        self.rename_new(daemon)
    }

    fn rename_new(&self, daemon: &str) -> anyhow::Result<()> {
        Ok(std::fs::rename(self.0.path().join("new"), self.0.path().join(binary_name(daemon)))?)
    }
}

fn binary_name(daemon: &str) -> String {
    format!("wk-{}", daemon.split_once('.').map_or(daemon, |(kind, _)| kind))
}

/// Clients that reconnect, and repeat what got no response. They do not repeat a refused message, because it would be
/// stored after later ones.
fn load_plan() -> LoadPlan {
    LoadPlan { allows_reconnect: true, send_interval: Duration::from_millis(50), ..LoadPlan::pairs(4) }
}

/// Runs `wkctl`. Returns its exit code and all of its output.
async fn run(node: &Node, args: &[&str]) -> anyhow::Result<(Option<i32>, String)> {
    let output = node.wkctl(args).await?;
    Ok((output.status.code(), String::from_utf8([output.stdout, output.stderr].concat())?))
}

async fn wait_fallback(node: &Node, name: &str) -> anyhow::Result<InstanceStatus> {
    let is_back = |i: &InstanceStatus| i.name == name && i.state() == State::Ready && !i.fallback.is_empty();
    let is_healed = |s: &Snapshot| s.overall == "ready" && s.instances.iter().any(is_back);
    node.wait_status(&format!("ready with the previous program of {name}"), is_healed).await?;
    node.instance(name).await
}

/// Time of the last event that reports a fallback. Unit: ms since 1970.
async fn last_fallback_ms(node: &Node, daemon: &str) -> anyhow::Result<i64> {
    let text = node.wkctl_ok(&["events", daemon, "-o", "json"]).await?;
    let events: Vec<Value> = text.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
    let event = events.iter().rfind(|event| event["kind"] == "fallback").context(text)?;
    event["wall_ms"].as_i64().context("wall_ms")
}

/// Checks the whole path of a message: HTTP, storage, login and delivery.
async fn check_delivery(node: &Node) -> anyhow::Result<()> {
    let mut client = Client::connect(node.tcp_addr().await?, &Login::new("newcomer")).await?;
    let message = json!({"from_uid": "backend", "channel_id": "newcomer", "channel_type": 1, "payload": "aGk="});
    node.api().await?.post_ok("/message/send", &message).await?;
    ensure!(client.next_message().await?.payload == b"hi");
    Ok(())
}

/// Gives a daemon a bad program, and checks that service returns.
#[expect(clippy::print_stdout, reason = "`--nocapture` shows the times")]
async fn break_daemon(node: &Node, bin: &Installation, load: &Load, daemon: &str, fault: Fault) -> anyhow::Result<()> {
    let name = format!("{daemon}@0");
    let generation = node.instance(&name).await?.generation;
    let commands = match fault {
        Fault::Exits | Fault::ExitsAfterKill => "echo this release is broken; exit 70".to_owned(),
        Fault::Hangs => "trap '' TERM; ulimit -c 0; exec sleep 600".to_owned(),
        Fault::CrashesAfter(seconds) => format!("ulimit -c 0; (sleep {seconds}; kill -ABRT $$) & true"),
    };
    bin.install(daemon, &commands)?;
    let crashes = matches!(fault, Fault::CrashesAfter(_));
    if fault == Fault::ExitsAfterKill {
        node.signal(&name, Signal::SIGKILL).await?;
    } else {
        let min_ready = if crashes { "1ms" } else { "2s" };
        let (code, text) = run(node, &["roll", daemon, "--min-ready", min_ready]).await?;
        // On a busy machine, the crash can come before the program is ready.
        ensure!(code == Some(8) || (crashes && code == Some(0)), "{code:?}: {text}");
        ensure!(fault != Fault::Exits || text.contains("| this release is broken"), "{text}");
    }
    if crashes {
        // Three crashes can take longer than one wait.
        let has_crashed =
            |i: &InstanceStatus| i.name == name && (i.generation > generation + 1 || !i.fallback.is_empty());
        node.wait_status("past the first crash", |s| s.instances.iter().any(has_crashed)).await?;
    }
    let instance = wait_fallback(node, &name).await?;
    load.wait_acks_everywhere().await?;
    check_delivery(node).await?;
    let recovery_ms = wk_os::clock::unix_ms() - last_fallback_ms(node, daemon).await?;
    println!("{daemon} {fault:?}: served again {recovery_ms} ms after the decision; {}", instance.why);
    ensure!(recovery_ms < RECOVERY_MS_MAX, "{recovery_ms} ms");
    ensure!(instance.fallback == env!("CARGO_PKG_VERSION"), "{instance:?}");
    let process_name = std::fs::read_to_string(format!("/proc/{}/comm", instance.pid))?;
    ensure!(process_name.trim() == binary_name(daemon), "the process is called {process_name}");
    Ok(())
}

/// Installs the original program again, which ends the fallback.
async fn repair_daemon(node: &Node, bin: &Installation, daemon: &str) -> anyhow::Result<()> {
    bin.install_original(daemon)?;
    node.wkctl_ok(&["roll", daemon, "--min-ready", "1ms"]).await?;
    ensure!(node.instance(&format!("{daemon}@0")).await?.fallback.is_empty());
    Ok(())
}

/// Breaks and repairs one daemon after another.
async fn run_cases(node: &Node, bin: &Installation, load: &Load, cases: &[(&str, Fault)]) -> anyhow::Result<()> {
    let file = node.dir().join("wukongim.yaml");
    let config = std::fs::read_to_string(&file)?;
    std::fs::write(&file, config.replace("supervisor:\n", "supervisor:\n  startTimeout: 5s\n"))?;
    node.wkctl_ok(&["reload"]).await?;
    for &(daemon, fault) in cases {
        let outcome = break_daemon(node, bin, load, daemon, fault).await;
        outcome.with_context(|| format!("{daemon} {fault:?}\n{}", node.log_tail()))?;
        repair_daemon(node, bin, daemon).await?;
    }
    Ok(())
}

/// Runs the cases on a new node, after these commands of `wkctl`.
async fn run_on_one_node(commands: &[&str], cases: &[(&str, Fault)]) -> anyhow::Result<()> {
    let bin = Installation::new()?;
    let node = Node::start_with_env(&NodeOptions::default(), &bin.env()?).await?;
    for command in commands {
        node.wkctl_ok(&[command]).await?;
        node.wait_state("ready").await?;
    }
    let load = Load::on_node(load_plan(), &node).await?;
    run_cases(&node, &bin, &load, cases).await?;
    load.finish().await.check_history(&node.api().await?).await
}

#[tokio::test]
async fn service_returns_after_each_kind_of_bad_program_after_a_reexec() -> anyhow::Result<()> {
    let cases = [
        ("gateway", Fault::Exits),
        ("cluster", Fault::Hangs),
        ("worker.user", Fault::CrashesAfter(2)),
        ("worker.channel", Fault::ExitsAfterKill),
    ];
    run_on_one_node(&["reexec"], &cases).await
}

#[tokio::test]
async fn service_returns_after_every_bad_program_of_every_daemon() -> anyhow::Result<()> {
    let faults = [Fault::Exits, Fault::Hangs, Fault::CrashesAfter(2), Fault::ExitsAfterKill];
    let cases: Vec<_> = DAEMONS.into_iter().flat_map(|daemon| faults.map(|fault| (daemon, fault))).collect();
    run_on_one_node(&[], &cases).await
}

#[tokio::test]
async fn service_returns_after_crashes_that_are_20_seconds_apart() -> anyhow::Result<()> {
    run_on_one_node(&[], &[("worker.channel", Fault::CrashesAfter(20))]).await
}

#[tokio::test]
async fn failed_roll_after_reexec_returns_all_daemons_and_keeps_clients() -> anyhow::Result<()> {
    let bin = Installation::new()?;
    let node = Node::start_with_env(&NodeOptions::default(), &bin.env()?).await?;
    let load = Load::on_node(LoadPlan { allows_reconnect: false, ..load_plan() }, &node).await?;
    let mut idle_client = Client::connect(node.tcp_addr().await?, &Login::new("quiet")).await?;
    for daemon in ["cluster", "gateway", "api"] {
        bin.install(daemon, "export NEW_RELEASE=1")?;
    }
    bin.install("worker", "exit 70")?;
    node.wkctl_ok(&["reexec"]).await?;
    node.wait_state("ready").await?;
    let (code, text) = run(&node, &["roll", "--min-ready", "10ms"]).await?;
    ensure!(code == Some(8), "{text}");
    let readme = code_block("README.md", "console", "wkctl roll")?;
    for part in
        readme.lines().skip_while(|line| !line.starts_with("$ wkctl roll")).skip(1).flat_map(|line| line.split('…'))
    {
        ensure!(text.contains(part.trim()), "the README shows `{part}`:\n{text}");
    }
    ensure!(text.matches("clients stayed connected").count() == 2, "{text}");
    for name in ["cluster@0", "api@0"] {
        let variables = std::fs::read(format!("/proc/{}/environ", node.instance(name).await?.pid))?;
        ensure!(!String::from_utf8_lossy(&variables).contains("NEW_RELEASE"), "{name} runs the new program");
    }
    idle_client.ping().await?;
    ensure!(idle_client.next_event().await? == Event::Pong);

    let version = env!("CARGO_PKG_VERSION");
    let reason = format!("runs its previous program ({version}), because the installed one failed a roll: exit 70");
    for command in ["status", "why", "events"] {
        let text = node.wkctl_ok(&[command, "worker.user"]).await?;
        ensure!(text.contains(&reason), "{command}: {text}");
    }
    let status: Value = serde_json::from_str(&node.wkctl_ok(&["status", "gateway", "-o", "json"]).await?)?;
    ensure!(status["instances"][0]["fallback"] == version, "{status}");
    let (_, metrics) = node.manager_api().await?.get("/metrics").await?;
    let series = metrics.lines().filter(|line| line.starts_with("wk_supervisor_instance_fallback{"));
    ensure!(series.filter(|line| line.ends_with(" 1")).count() == 4, "{metrics}");
    load.wait_acks_everywhere().await?;
    load.finish().await.check_history(&node.api().await?).await
}

/// Options of a node that fits the data of [`start_at_level_9`].
fn cluster_options(id: u16, port: &ReservedPort, extra_yaml: &str) -> NodeOptions {
    let raft = "raft: {heartbeat: 500ms, electionMin: 2s, electionMax: 5s}";
    let cluster = format!("cluster:\n  nodeId: {id}\n  slotGroupCount: 2\n  addr: tcp://{port}\n{extra_yaml}");
    NodeOptions { extra_yaml: format!("{OLD_DATA_CONFIG}mode: test\n{raft}\n{cluster}") }
}

async fn start_at_level_9(options: &NodeOptions, env: &[(&str, &str)]) -> anyhow::Result<Node> {
    let data = Path::new(env!("CARGO_MANIFEST_DIR")).join("../cluster/testdata/folder/v2-features-9");
    Node::start_with_data(&data, options, env).await
}

fn feature_level(node: &Node) -> anyhow::Result<u32> {
    Ok(std::fs::read_to_string(node.runtime_dir().join(wk_rpc::table::FEATURE_LEVEL_FILE))?.trim().parse()?)
}

#[tokio::test]
async fn feature_level_waits_for_a_fallback_and_then_ends_the_way_back() -> anyhow::Result<()> {
    let bin = Installation::new()?;
    let port = ReservedPort::new()?;
    let node = start_at_level_9(&cluster_options(1001, &port, ""), &bin.env()?).await?;
    bin.install("api", "exit 70")?;
    ensure!(run(&node, &["roll", "api"]).await?.0 == Some(8));
    bin.install("cluster", "export WK_FAULT_RAISE_AFTER_MS=500")?;
    node.wkctl_ok(&["roll", "cluster", "--min-ready", "1500ms"]).await?;
    let (code, text) = run(&node, &["nodes", "upgrade"]).await?;
    ensure!(code != Some(0), "{text}");
    ensure!(text.contains("node 1001 has fallen back to the previous program of api"), "{text}");
    ensure!(feature_level(&node)? == 9);

    repair_daemon(&node, &bin, "api").await?;
    wait_until("the automatic raise", async || Ok((feature_level(&node)? > 9).then_some(()))).await?;
    // The first cluster program would be the good one for a minute, but it has never run at this level.
    for _ in 0..3 {
        let generation = node.instance("cluster@0").await?.generation;
        node.signal("cluster@0", Signal::SIGALRM).await?;
        let is_next = |i: &InstanceStatus| i.name == "cluster@0" && i.generation > generation;
        node.wait_status("back", |s| s.overall == "ready" && s.instances.iter().any(is_next)).await?;
    }
    ensure!(node.instance("cluster@0").await?.fallback.is_empty());
    ensure!(node.log_tail().contains("the feature level was raised"), "{}", node.log_tail());
    Ok(())
}

#[tokio::test]
async fn one_of_three_nodes_heals_itself_and_holds_back_the_feature_level() -> anyhow::Result<()> {
    let bin = Installation::new()?;
    let ports = [ReservedPort::new()?, ReservedPort::new()?, ReservedPort::new()?];
    let token = "  token: sixteen letters.\n";
    let join = format!("{token}  seed: 1001@{}\n", ports[0]);
    let first = start_at_level_9(&cluster_options(1001, &ports[0], token), &[]).await?;
    let second = Node::start_with_env(&cluster_options(1002, &ports[1], &join), &bin.env()?).await?;
    let _third = Node::start(&cluster_options(1003, &ports[2], &join)).await?;
    wait_spread(&first, &[1001, 1002, 1003], 2).await?;
    let load = Load::on_node(load_plan(), &second).await?;
    break_daemon(&second, &bin, &load, "cluster", Fault::Exits).await.with_context(|| second.log_tail())?;
    let (code, text) = run(&first, &["nodes", "upgrade"]).await?;
    ensure!(code != Some(0), "{text}");
    ensure!(text.contains("node 1002 has fallen back to the previous program of cluster"), "{text}");
    let nodes = run(&first, &["nodes"]).await?.1;
    ensure!(nodes.contains("cluster runs its previous program"), "{nodes}");
    repair_daemon(&second, &bin, "cluster").await?;
    let upgrade = async || Ok((run(&first, &["nodes", "upgrade"]).await?.0 == Some(0)).then_some(()));
    wait_until("the raise", upgrade).await?;
    // A follower applies the raise later. A raise during a roll would rule out the fallback.
    let level_file = second.runtime_dir().join(FEATURE_LEVEL_FILE);
    let is_raised =
        async || Ok((std::fs::read_to_string(&level_file)?.trim().parse() == Ok(LEVEL_NEWEST)).then_some(()));
    wait_until("the raise on node 1002", is_raised).await?;
    let cases = [("worker.push", Fault::Hangs), ("worker.user", Fault::CrashesAfter(2))];
    run_cases(&second, &bin, &load, &cases).await?;
    load.finish().await.check_history(&first.api().await?).await
}
