//! Tests of `wkctl start` where no supervisor runs.

#![expect(clippy::unwrap_used, reason = "helpers of tests: a failure here is a failure of the test")]

use std::fs;
use std::path::PathBuf;
use std::time::Instant;

use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, getsid};
use serde_json::Value;
use tokio::process::Command;

use crate::harness::{FAULTS_DIR, NodeBuilder, WAIT_TIMEOUT, find_processes, has_exited, kill_processes, remove_dir};

const START: &str = "start --config wukongim.yaml";
const RECORD: &str = ".local/state/wukongim/last-start.json";

/// Home folder of a user, with the files of a node.
pub(crate) struct Home(NodeBuilder);

impl Home {
    pub(crate) fn new() -> Self {
        Self(NodeBuilder::new(""))
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    pub(crate) fn wkctl(&self, args: &str) -> Command {
        let mut command = self.command(env!("CARGO_BIN_EXE_wkctl"), args);
        command.arg("--runtime").arg(self.path("r"));
        command
    }

    pub(crate) fn command(&self, program: &str, args: &str) -> Command {
        let mut command = Command::new(program);
        command.args(args.split(' ')).current_dir(self.0.path()).kill_on_drop(true);
        command.env_clear().env("HOME", self.0.path());
        command.env("WK_BIN_DIR", self.path("bin")).env("WK_FAULTS", self.path(FAULTS_DIR));
        command
    }

    pub(crate) async fn run(&self, args: &str, code: i32) -> String {
        expect_code(&mut self.wkctl(args), code).await
    }

    async fn supervisor_pid(&self) -> Pid {
        let lock = tokio::fs::read_to_string(self.path("r/1001/lock")).await.unwrap();
        Pid::from_raw(lock.trim().trim_start_matches("pid ").parse().unwrap())
    }

    async fn wait_for_status(&self, text: &str) {
        let started_at = Instant::now();
        while !String::from_utf8_lossy(&self.wkctl("status").output().await.unwrap().stdout).contains(text) {
            assert!(started_at.elapsed() < WAIT_TIMEOUT, "the status does not say {text}");
        }
    }
}

impl Drop for Home {
    fn drop(&mut self) {
        kill_processes(self.0.path());
    }
}

/// Returns standard output, followed by standard error.
pub(crate) async fn expect_code(command: &mut Command, code: i32) -> String {
    let output = tokio::time::timeout(WAIT_TIMEOUT, command.output()).await.unwrap().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert_eq!(output.status.code(), Some(code), "{command:?}\n{text}");
    text
}

#[tokio::test]
async fn shows_the_order_and_returns_when_the_node_is_ready() {
    let home = Home::new();
    home.run(&format!("{START} --dry-run"), 0).await;
    home.run("status", 69).await;
    let text = home.run(START, 0).await;
    let order = ["cluster", "gateway", "api", "worker.user", "plugin-host"];
    assert!(order.map(|name| text.find(&format!("{name}@0 ready after")).unwrap()).is_sorted(), "{text}");
    assert_eq!(text.matches("total ready").count(), 1, "{text}");
    assert!(text.contains("sign in to the manager"), "{text}");
    home.run("status", 0).await;
    let pid = home.supervisor_pid().await;
    assert_eq!(getsid(Some(pid)), Ok(pid), "closing the terminal must not end it");
}

#[tokio::test]
async fn without_options_repeats_the_last_start() {
    let home = Home::new();
    expect_code(home.wkctl(&format!("{START} --data other")).env("WK_WORKERS_PUSH", "2"), 0).await;
    home.run("stop --supervisor", 0).await;
    let text = expect_code(home.wkctl("start").current_dir("/"), 0).await;
    assert!(text.contains(&format!("· data {}\n", home.path("other").display())), "{text}");
    assert!(text.contains("worker.push@1 ready"), "{text}");
    assert!(!text.contains("differs"), "{text}");
}

#[tokio::test]
async fn without_options_refuses_other_variables() {
    let home = Home::new();
    expect_code(home.wkctl(START).env("WK_MANAGERTOKEN", "first token"), 0).await;
    home.run("stop --supervisor", 0).await;
    assert!(home.run("start", 78).await.contains("WK_MANAGERTOKEN is no longer set"));
    let text = expect_code(home.wkctl("start").env("WK_MANAGERTOKEN", "second token"), 78).await;
    assert!(text.contains("WK_MANAGERTOKEN has another value"), "{text}");
    expect_code(home.wkctl("start").env("WK_MANAGERTOKEN", "first token"), 0).await;
}

#[tokio::test]
async fn without_options_refuses_missing_data_and_damaged_record() {
    let home = Home::new();
    home.run(START, 0).await;
    home.run("stop --supervisor", 0).await;
    assert!(home.run("start --node 7", 64).await.contains("--node differs"));
    fs::remove_dir_all(home.path("data")).unwrap();
    assert!(home.run("start", 78).await.contains("is missing or empty"));
    fs::write(home.path(RECORD), "{").unwrap();
    assert!(home.run("start", 69).await.contains(RECORD));
    home.run(START, 0).await;
}

#[tokio::test]
async fn other_options_are_refused_while_a_supervisor_runs_and_named_afterwards() {
    let home = Home::new();
    let other = format!("{START} --data other");
    home.run(START, 0).await;
    home.run("stop", 0).await;
    assert!(home.run(&other, 75).await.contains("with other settings"));
    home.run(START, 0).await;
    home.run("status", 0).await;
    home.run("stop --supervisor", 0).await;
    assert!(home.run(&other, 0).await.contains("differs from the last one: the data folder is"));
}

#[tokio::test]
async fn json_has_the_events_of_the_start() {
    let home = Home::new();
    let output = home.wkctl(&format!("{START} -o json")).output().await.unwrap();
    let stdout = String::from_utf8(output.stdout).unwrap();
    let events: Vec<Value> = stdout.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(events.last().unwrap()["end"]["code"], 0, "{stdout}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("sign in to the manager"));
}

#[tokio::test]
async fn failed_start_shows_its_cause_and_leaves_no_process() {
    let home = Home(NodeBuilder::new("").with_fault("api@0", "log=no_luck exit=78"));
    assert!(home.run("start --config missing.yaml", 78).await.contains("missing.yaml"));
    home.run("start --config /dev/stdin", 64).await;
    assert!(home.run(START, 6).await.contains("no luck"));
    assert_eq!(find_processes(home.0.path()).unwrap(), [].into());
    let why = home.run("why", 0).await;
    assert!(why.contains("the last start has failed"), "{why}");
    assert!(why.contains("no luck"), "{why}");
    assert!(home.run("logs api", 0).await.contains("no luck"));
    assert!(home.run("events api", 0).await.contains("exit 78"));
    home.run("logs apy", 4).await;
    home.run("status", 69).await;
    home.run("stop", 69).await;
}

#[tokio::test]
async fn failed_start_is_not_repeated() {
    let home = Home::new();
    home.run(START, 0).await;
    home.run("stop --supervisor", 0).await;
    fs::write(home.path(FAULTS_DIR).join("api@0"), "exit=78").unwrap();
    home.run(&format!("{START} --data trial"), 6).await;
    fs::write(home.path(FAULTS_DIR).join("api@0"), "").unwrap();
    let text = home.run("start", 0).await;
    assert!(text.contains(&format!("· data {}\n", home.path("data").display())), "{text}");
    assert!(!text.contains("trial"), "{text}");
}

#[tokio::test]
async fn start_that_waits_for_other_nodes_is_recorded() {
    let home = Home(NodeBuilder::new("").with_fault("cluster@0", "waits=other_nodes"));
    let mut start = home.wkctl(&format!("{START} --timeout 10ms"));
    start.env("WK_CLUSTER_TOKEN", "5f0e9d1c77a24b385f0e9d1c").env("WK_CLUSTER_ADDR", "tcp://127.0.0.1:0");
    expect_code(&mut start, 9).await;
    // The status may have the reason from the daemon before the supervisor has it.
    let started_at = Instant::now();
    while !home.path(RECORD).exists() {
        assert!(started_at.elapsed() < WAIT_TIMEOUT, "the start is not recorded");
        home.wait_for_status("other nodes").await;
    }
}

#[tokio::test]
async fn start_of_a_single_node_that_waits_is_not_recorded() {
    let home = Home(NodeBuilder::new("").with_fault("cluster@0", "waits=the_disk"));
    home.run(&format!("{START} --timeout 10ms"), 9).await;
    home.wait_for_status("the disk").await;
    let started_at = Instant::now();
    // With a name, the status has only what the supervisor knows.
    while !home.run("status cluster", 1).await.contains("the disk") {
        assert!(started_at.elapsed() < WAIT_TIMEOUT, "the status does not name the disk");
    }
    assert!(!home.path(RECORD).exists());
}

#[tokio::test]
async fn check_and_logs_use_the_last_start_of_a_stopped_node() {
    let home = Home::new();
    expect_code(home.wkctl(START).env("WK_CONNIDLETIME", "90s"), 0).await;
    home.run("stop", 0).await;
    assert!(home.run("why", 0).await.contains("none of its 7 processes runs"));
    home.run("stop --supervisor", 0).await;
    // As after a reboot.
    fs::remove_dir_all(home.path("r")).unwrap();
    assert!(home.run("why", 0).await.contains("the node was stopped"));
    assert!(home.run("check", 0).await.contains("connIdleTime is below"));
    fs::write(home.path("wukongim.yaml"), "mode: [").unwrap();
    home.run("check", 78).await;
}

#[tokio::test]
async fn start_continues_after_the_timeout() {
    let home = Home(NodeBuilder::new("").with_fault("api@0", "waits=a_test"));
    home.run(&format!("{START} --timeout 10ms"), 9).await;
    fs::write(home.path(FAULTS_DIR).join("api@0"), "").unwrap();
    home.wait_for_status("7/7 ready").await;
}

#[tokio::test]
async fn stop_during_the_start_is_no_success() {
    let home = Home(NodeBuilder::new("").with_fault("api@0", "never-ready"));
    tokio::join!(home.run(START, 7), async {
        home.wait_for_status("2/7 ready").await;
        home.run("stop", 0).await;
    });
    home.run("stop --supervisor", 0).await;
    tokio::join!(home.run(START, 7), async {
        home.wait_for_status("2/7 ready").await;
        kill(home.supervisor_pid().await, Signal::SIGTERM).unwrap();
    });
}

#[tokio::test]
async fn adopts_the_daemons_of_a_killed_supervisor_and_starts_the_rest() {
    let home = Home::new();
    home.run(START, 0).await;
    home.run("stop plugin-host", 0).await;
    let pid = home.supervisor_pid().await;
    kill(pid, Signal::SIGKILL).unwrap();
    home.run("status", 69).await;
    // The lock is released when its last thread has ended.
    fs::File::open(home.path("r/1001/lock")).unwrap().lock().unwrap();
    assert!(home.run("start", 0).await.contains("adopted 6 processes"));
    assert!(has_exited(pid.as_raw().unsigned_abs()));
    assert!(home.run("status", 0).await.contains("7/7 ready"));
}

#[tokio::test]
async fn supervisor_whose_runtime_folder_was_removed_is_not_taken_for_dead() {
    let home = Home::new();
    home.run(START, 0).await;
    let pid = home.supervisor_pid().await;
    remove_dir(&home.path("r"));
    let text = home.run("stop --supervisor --now", 0).await;
    assert!(!text.contains("had no supervisor"), "{text}");
    assert!(has_exited(pid.as_raw().unsigned_abs()));
}

#[tokio::test]
async fn hung_supervisor_is_named_by_commands_for_daemons() {
    let home = Home::new();
    home.run(START, 0).await;
    kill(home.supervisor_pid().await, Signal::SIGSTOP).unwrap();
    for text in <[String; 2]>::from(tokio::join!(home.run("nodes", 69), home.run("check", 69))) {
        assert!(text.contains("kill -CONT"), "{text}");
    }
}
