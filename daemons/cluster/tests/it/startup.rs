//! Tests starts of the real binary, and the errors with which it refuses to start.

use std::fs;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Instant;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::admin_client::AdminClient;

use crate::client::{Client, TestMessage, append_request};

/// A running `wk-cluster`. Killed when dropped.
pub(crate) struct Daemon {
    child: Child,
    pub(crate) socket: PathBuf,
    runtime_dir: tempfile::TempDir,
}

impl Daemon {
    /// Starts the binary on the data in `dir` with `extra_config` lines of configuration, and returns when it takes
    /// requests.
    pub(crate) fn start(dir: &Path, extra_config: &str) -> Self {
        let mut this = Self::spawn(dir, extra_config);
        let deadline = Instant::now() + crate::client::TIMEOUT;
        // Connect to check, because the socket file exists a moment before the daemon listens.
        while UnixStream::connect(&this.socket).is_err() && this.child.try_wait().expect("our child").is_none() {
            assert!(Instant::now() < deadline, "nothing listens at the socket");
            std::thread::yield_now();
        }
        this
    }

    /// Starts it without waiting.
    pub(crate) fn spawn(dir: &Path, extra_config: &str) -> Self {
        let runtime_dir = tempfile::Builder::new().prefix("wkc").tempdir_in("/tmp").expect("a runtime folder");
        let file = runtime_dir.path().join("wukongim.yaml");
        let root = dir.display();
        fs::write(&file, format!("rootDir: \"{root}\"\nstorage:\n  diskReserve: 1MB\n{extra_config}"))
            .expect("a config file");
        // Log to a file, because nobody would read a pipe while the daemon runs.
        let log = fs::File::create(runtime_dir.path().join("log")).expect("a log file");
        let child = Command::new(env!("CARGO_BIN_EXE_wk-cluster"))
            .args(["--config".as_ref(), file.as_os_str(), "--runtime".as_ref(), runtime_dir.path().as_os_str()])
            .stderr(log)
            .stdin(Stdio::null())
            .spawn()
            .expect("the binary starts");
        let socket = runtime_dir.path().join("s/cluster@0.0.sock");
        Self { child, socket, runtime_dir }
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Fails with the log of the daemon if it has exited.
    pub(crate) fn assert_running(&mut self) {
        let log = || fs::read_to_string(self.runtime_dir.path().join("log")).expect("text");
        assert_eq!(self.child.try_wait().expect("our child"), None, "{}", log());
    }

    /// SIGKILL.
    pub(crate) fn kill(mut self) {
        self.child.kill().expect("our child");
        self.child.wait().expect("our child");
    }

    /// Sends SIGTERM, and returns the exit code. The log of the daemon is printed to the test's output.
    #[expect(clippy::print_stderr, reason = "shown with a failed test only")]
    pub(crate) async fn stop(self) -> i32 {
        kill(Pid::from_raw(i32::try_from(self.child.id()).expect("a pid")), Signal::SIGTERM).expect("our child");
        // Wait on another thread, because clients on this runtime must keep running to close their connections.
        let (code, stderr) = tokio::task::spawn_blocking(|| self.wait_for_exit()).await.expect("no panic");
        eprintln!("{stderr}");
        code
    }

    /// Waits until the daemon exits by itself. Returns its exit code and standard error.
    pub(crate) fn wait_for_exit(mut self) -> (i32, String) {
        let code = self.child.wait().expect("our child").code().expect("an exit code");
        (code, fs::read_to_string(self.runtime_dir.path().join("log")).expect("text"))
    }

    fn rss_kib(&self) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid())).expect("our child");
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).expect("a number");
        line.split_whitespace().next().and_then(|n| n.parse().ok()).expect("a number")
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        let _killed = self.child.kill();
        let _reaped = self.child.wait();
    }
}

#[test]
fn invalid_address_is_reported_with_exit_code_78() {
    let dir = tempfile::tempdir().unwrap();
    let (code, stderr) = Daemon::start(dir.path(), "cluster:\n  addr: \"invalid-address\"\n").wait_for_exit();
    assert_eq!(code, 78, "{stderr}");
    assert!(stderr.contains("cluster.addr"), "{stderr}");
    assert!(stderr.contains("wukongim.yaml:5"), "{stderr}");
    assert!(!stderr.contains("invalid-address"), "{stderr}");
}

#[tokio::test]
async fn refuses_locked_data_and_changed_identity() {
    let dir = tempfile::tempdir().unwrap();
    let first = Daemon::start(dir.path(), "");
    let client = Client::connect(&first.socket).await;
    let (code, stderr) = Daemon::start(dir.path(), "").wait_for_exit();
    assert_eq!(code, 75, "{stderr}");
    assert!(stderr.contains(&first.pid().to_string()), "{stderr}");
    drop(client);
    assert_eq!(first.stop().await, 0);
    let (code, stderr) = Daemon::start(dir.path(), "cluster:\n  slotGroupCount: 17\n").wait_for_exit();
    assert_eq!(code, 78, "{stderr}");
    assert!(stderr.contains("cluster.slotGroupCount is 17"), "{stderr}");
    assert!(stderr.contains("made with 16"), "{stderr}");
    let (code, stderr) = Daemon::start(dir.path(), "cluster:\n  nodeId: 7\n").wait_for_exit();
    assert_eq!(code, 78, "{stderr}");
    assert!(stderr.contains("cluster.nodeId"), "{stderr}");
}

#[tokio::test]
async fn starts_and_serves_with_1024_slot_groups() {
    let dir = tempfile::tempdir().unwrap();
    let extra_config = "cluster:\n  slotGroupCount: 1024\n";
    for phase in ["first start", "restart"] {
        let started = Instant::now();
        let daemon = Daemon::start(dir.path(), extra_config);
        let mut client = Client::connect(&daemon.socket).await;
        let startup_time = started.elapsed();
        for n in 0..64 {
            let channel = format!("channel{n}");
            let stored = client
                .append(append_request(&[(&channel, vec![TestMessage::new(n + 1, "u", "no", b"x")])]))
                .await
                .unwrap();
            assert_eq!(stored[0].message_seqs, [1]);
        }
        let mut admin = AdminClient::new(wk_rpc::dial(&daemon.socket).await.unwrap());
        let status = admin.status(pb::StatusRequest {}).await.unwrap().into_inner();
        assert_eq!((status.slot_groups, status.groups.len()), (1024, 2049));
        assert!(status.groups.iter().filter(|group| group.kind == "slot").all(|group| group.leader == 1001));
        eprintln!("{phase}: ready after {startup_time:?}, {} MiB resident", daemon.rss_kib() / 1024);
        drop((client, admin));
        assert_eq!(daemon.stop().await, 0);
    }
}
