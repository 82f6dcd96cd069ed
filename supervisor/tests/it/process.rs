//! Tests of process groups, leftover processes, limits and descriptors.

#![expect(clippy::unwrap_used, reason = "helpers of tests: a failure here is a failure of the test")]

use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use landlock::{ABI, AccessFs, Ruleset, RulesetAttr};
use nix::sys::signal::Signal;
use wk_proto::node::v1::State;

use crate::harness::{NodeBuilder, POLL, TestNode, has_exited};

/// A control group (version 2) for this test, removed on drop. `None` if the machine does not allow it.
struct TestCgroup(PathBuf);

impl TestCgroup {
    fn new() -> Option<Self> {
        let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap();
        let line = mounts.lines().find(|l| l.contains(" - cgroup2 "))?;
        let mount = Path::new(line.split(' ').nth(4)?);
        let dir = mount.join(tempfile::Builder::new().prefix("wkt").tempdir().unwrap().path().file_name()?);
        match std::fs::create_dir(&dir) {
            Ok(()) => Some(Self(dir)),
            Err(err) => {
                wk_testkit::skip(&format!("no control group can be made: {err}"));
                None
            }
        }
    }

    fn node_builder(&self) -> NodeBuilder {
        NodeBuilder::new(&format!("supervisor:\n  cgroup: {}", self.0.display()))
    }
}

impl Drop for TestCgroup {
    fn drop(&mut self) {
        drop(std::fs::write(self.0.join("cgroup.kill"), "1"));
        for entry in std::fs::read_dir(&self.0).into_iter().flatten().flatten().filter(|e| e.path().is_dir()) {
            drop(std::fs::remove_dir(entry.path()));
        }
        drop(std::fs::remove_dir(&self.0));
    }
}

async fn wait_for_grandchild(node: &TestNode) -> u32 {
    node.wait_for_daemon_events("a grandchild", |events| {
        events.iter().find_map(|(_, _, event)| event.strip_prefix("grandchild ")?.parse().ok())
    })
    .await
}

fn read_proc(pid: u32, file: &str) -> String {
    std::fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default()
}

/// Kills a daemon that has started a process in another session. This process must be dead before the next generation
/// starts.
async fn assert_grandchild_is_killed(builder: NodeBuilder) -> TestNode {
    let node = builder.with_fault("worker.push@0", "grandchild-session once").spawn();
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    let grandchild = wait_for_grandchild(&node).await;
    let old = node.instance("worker.push@0").await;
    assert!(!has_exited(grandchild));
    node.signal("worker.push@0", Signal::SIGKILL).await;
    node.wait_for_daemon_events("next generation", |events| {
        events.iter().find(|(instance, generation, _)| instance == "worker.push@0" && generation == "2").cloned()
    })
    .await;
    assert!(has_exited(grandchild), "alive beside the next generation: {}", read_proc(grandchild, "stat"));
    node.wait_for_restart("worker.push@0", old.generation).await;
    node
}

#[tokio::test]
async fn fault_24_grandchildren_do_not_outlive_their_parent() {
    let node = assert_grandchild_is_killed(NodeBuilder::new("")).await;
    assert!(node.status().await.containment.starts_with("process groups"), "the fallback is shown");
}

#[tokio::test]
async fn fault_24_cgroup_is_emptied_before_slot_reuse() {
    let Some(cgroup) = TestCgroup::new() else { return };
    let mut node = assert_grandchild_is_killed(cgroup.node_builder()).await;
    assert!(node.status().await.containment.starts_with("cgroup /"), "{}", node.status().await.containment);
    let status = node.status().await;
    for instance in &status.instances {
        let procs = std::fs::read_to_string(cgroup.0.join(&instance.name).join("cgroup.procs")).unwrap();
        assert_eq!(procs.trim(), instance.pid.to_string(), "{}", instance.name);
    }
    // The next supervisor finds the control groups again.
    node.kill_and_respawn_supervisor().await;
    node.wait_for_status("adopted", |s| s.overall == "ready" && s.instances.iter().all(|i| i.adopted)).await;
    node.signal_supervisor(Signal::SIGTERM);
    assert_eq!(node.wait_for_exit().await.code(), Some(0), "{}", node.output());
    let remaining = std::fs::read_dir(&cgroup.0).unwrap().flatten().filter(|e| e.path().is_dir()).count();
    assert_eq!(remaining, 0, "groups are removed");
}

/// The daemon dies while there is no supervisor, and only its control group shows the process that it left behind.
#[tokio::test]
async fn fault_24_cgroup_is_emptied_by_successor_and_reap() {
    let Some(cgroup) = TestCgroup::new() else { return };
    let mut node = cgroup.node_builder().with_fault("worker.push@0", "grandchild-hidden").spawn();
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    let grandchild = wait_for_grandchild(&node).await;
    let old = node.instance("worker.push@0").await;
    node.kill_supervisor().await;
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(i32::try_from(old.pid).unwrap()), Signal::SIGKILL).unwrap();
    node.wait_for_pid_exit(old.pid).await;
    assert!(!has_exited(grandchild), "it lives on");
    node.spawn_supervisor();
    let restarted = node.wait_for_restart("worker.push@0", old.generation).await;
    assert_eq!((restarted.generation, restarted.restarts), (old.generation + 1, 1), "{}", node.output());
    node.wait_for_pid_exit(grandchild).await;
    node.wait_for_output("ended what was left in the control group of worker.push@0").await;
    let next_grandchild = node.wait_for_daemon_events("the next one", |events| {
        let new_generation_events =
            events.iter().filter(|(_, generation, _)| *generation == restarted.generation.to_string());
        new_generation_events.filter_map(|(_, _, event)| event.strip_prefix("grandchild ")?.parse::<u32>().ok()).next()
    });
    let next_grandchild = next_grandchild.await;
    node.kill_supervisor().await;
    let mut reap = tokio::process::Command::new(env!("CARGO_BIN_EXE_wksupervisor"));
    reap.arg("reap").arg("--config").arg(node.dir().join("wukongim.yaml")).arg("--runtime").arg(node.dir().join("r"));
    let output = reap.env("SERVICE_RESULT", "success").output().await.unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{output:?}");
    assert!(stdout.contains("the control group of worker.push@0"), "{output:?}");
    node.wait_for_pid_exit(next_grandchild).await;
    assert!(node.processes().is_empty(), "{:?}", node.processes());
}

/// Processes that a daemon has started are ended when the node stops.
#[tokio::test]
async fn fault_24_stop_kills_grandchildren() {
    let mut node =
        NodeBuilder::new("").with_fault("api@0", "grandchild-session").with_fault("cluster@0", "grandchild").spawn();
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    node.signal_supervisor(Signal::SIGTERM);
    assert_eq!(node.wait_for_exit().await.code(), Some(0), "{}", node.output());
    assert!(node.processes().is_empty(), "{:?}", node.processes());
}

#[tokio::test]
async fn fault_19_daemonizing_process_is_refused() {
    let node = NodeBuilder::new("").with_fault("plugin-host@0", "daemonise").spawn();
    let host = node.wait_for_instance("plugin-host@0", "failed", |i| i.state() == State::Failed).await;
    assert!(host.why.contains("must run in the foreground"), "{}", host.why);
    node.wait_for_pid_exit(wait_for_grandchild(&node).await).await;
}

/// Orphans become children of the supervisor, which reaps them. Reaping them must not discard the exit status of a
/// daemon.
#[tokio::test]
async fn fault_38_unknown_zombies_are_reaped() {
    let node = NodeBuilder::new("")
        .with_fault("worker.user@0", "orphan exit-on-usr1=42 once")
        .with_fault("api@0", "orphan")
        .spawn();
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    let supervisor = node.status().await.supervisor_pid;
    let orphan_count = |s: &wk_proto::supervisor::v1::Snapshot| {
        let tasks = std::fs::read_dir(format!("/proc/{supervisor}/task")).unwrap().flatten();
        let lists = tasks.map(|t| std::fs::read_to_string(t.path().join("children")).unwrap_or_default());
        let pids: Vec<u32> =
            lists.flat_map(|l| l.split_whitespace().map(|n| n.parse().unwrap()).collect::<Vec<u32>>()).collect();
        pids.into_iter().filter(|pid| s.instances.iter().all(|i| i.pid != *pid)).count()
    };
    POLL.assert("that orphans are reaped", async || orphan_count(&node.status().await) == 0).await;
    let old = node.instance("worker.user@0").await;
    node.signal("worker.user@0", Signal::SIGUSR1).await;
    node.wait_for_restart("worker.user@0", old.generation).await;
    node.wait_for_output("worker.user@0 exit 42;").await;
}

#[tokio::test]
async fn daemons_get_oom_score_limits_and_no_new_privs() {
    let text = "supervisor:\n  daemons:\n    worker:\n      user:\n        filesMax: 300";
    let node = NodeBuilder::new(text).spawn();
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    for (name, score) in [("cluster@0", "0"), ("gateway@0", "200"), ("worker.user@0", "500"), ("plugin-host@0", "900")]
    {
        let pid = node.instance(name).await.pid;
        assert_eq!(read_proc(pid, "oom_score_adj").trim(), score, "{name}");
        assert!(read_proc(pid, "status").contains("NoNewPrivs:\t1"), "{name}");
    }
    let limits = read_proc(node.instance("worker.user@0").await.pid, "limits");
    let files: Vec<&str> =
        limits.lines().find(|l| l.starts_with("Max open files")).unwrap().split_whitespace().collect();
    assert_eq!(files[3..5], ["300", "300"]);
}

/// With few free descriptors, a scale that needs more is refused. Running daemons are still watched and replaced.
#[tokio::test]
async fn fault_29_low_fd_limit_refuses_scale_but_allows_restart() {
    let node = NodeBuilder::new("").spawn_with(|base_command| {
        let mut command = tokio::process::Command::new("sh");
        command.arg("-c").arg("ulimit -n 200; exec \"$@\"").arg("sh").arg(base_command.as_std().get_program());
        command.args(base_command.as_std().get_args());
        command.envs(base_command.as_std().get_envs().filter_map(|(k, v)| Some((k, v?)))).kill_on_drop(true);
        command
    });
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    let output = node.wkctl(&["scale", "worker.channel=60"]).await;
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(75), "{output:?}");
    assert!(text.contains("descriptors"), "{output:?}");
    let old = node.instance("gateway@0").await;
    node.signal("gateway@0", Signal::SIGKILL).await;
    node.wait_for_restart("gateway@0", old.generation).await;
}

/// Paths that a gateway and a cluster daemon try to write: the store, the configuration, and the quarantine for items
/// that crashed a daemon.
const WRITE_TARGETS: [&str; 3] = ["data/cluster/x", "wukongim.yaml", "data/quarantine/x"];

/// Returns which of [`WRITE_TARGETS`] an instance could write.
async fn probe_writes(extra_config: &str) -> impl Fn(&str) -> [Option<bool>; 3] {
    let builder = NodeBuilder::new(extra_config);
    std::fs::create_dir_all(builder.path().join("data/cluster")).unwrap();
    let path = |target: &str| builder.path().join(target).display().to_string();
    let faults: Vec<String> = WRITE_TARGETS.iter().map(|target| format!("writes={}", path(target))).collect();
    let prefixes = WRITE_TARGETS.map(|target| format!("writes {} ", path(target)));
    let node = builder.with_fault("gateway@0", &faults.join(" ")).with_fault("cluster@0", &faults.join(" ")).spawn();
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    let events = node.daemon_events();
    move |instance| {
        let result_for = |prefix: &String| {
            events
                .iter()
                .filter(|(name, _, _)| name == instance)
                .find_map(|(_, _, event)| event.strip_prefix(prefix.as_str()))
        };
        prefixes.each_ref().map(|prefix| result_for(prefix).map(|result| result == "done"))
    }
}

#[tokio::test]
async fn sandbox_restricts_daemon_writes() {
    let rules = Ruleset::default().handle_access(AccessFs::from_write(ABI::V1)).and_then(Ruleset::create).unwrap();
    if Option::<OwnedFd>::from(rules).is_none() {
        return wk_testkit::skip("this kernel has no Landlock");
    }
    let can_write = probe_writes("").await;
    assert_eq!(can_write("gateway@0"), [Some(false), Some(false), Some(true)]);
    assert_eq!(can_write("cluster@0"), [Some(true), Some(false), Some(false)]);
    let can_write = probe_writes("supervisor: {sandbox: false}").await;
    assert_eq!([can_write("gateway@0")[0], can_write("cluster@0")[1]], [Some(true), Some(true)]);
}
