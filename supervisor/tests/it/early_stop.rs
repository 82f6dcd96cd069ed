//! Tests of a stop signal that reaches process 1 of a container before the node has started.

#![expect(clippy::unwrap_used, reason = "helpers of tests: a failure here is a failure of the test")]

use std::ffi::OsStr;
use std::fs;
use std::path::Path;

use nix::sys::signal::{Signal, kill};
use nix::sys::stat::Mode;
use nix::unistd::{Pid, mkfifo};
use tokio::net::unix::pipe;
use tokio::process::Command;

use crate::harness::{NodeBuilder, POLL};

/// Runs a command as process 1, and signals it while it or its child waits for data from `fifo`. It must end with
/// code 0.
async fn assert_stops_while_reading(builder: NodeBuilder, fifo: &Path, signal: Signal, argv: &[&OsStr]) {
    let unshare_args = ["--pid", "--fork", "--mount-proc", "--kill-child"];
    if !Command::new("unshare").args(unshare_args).arg("true").status().await.is_ok_and(|status| status.success()) {
        return wk_testkit::skip("no process namespace can be made");
    }
    mkfifo(fifo, Mode::S_IRWXU).unwrap();
    let mut node = builder.spawn_with(|_| {
        let mut command = Command::new("unshare");
        command.args(unshare_args).args(argv).kill_on_drop(true);
        command
    });
    // Opening fails until the FIFO has a reader.
    let _sender = POLL.retry(async || Ok(pipe::OpenOptions::new().open_sender(fifo)?)).await.unwrap();
    kill(Pid::from_raw(node.wrapped_supervisor_pid().await.try_into().unwrap()), signal).unwrap();
    assert_eq!(node.wait_for_exit().await.code(), Some(0), "{}", node.output());
}

#[tokio::test]
async fn supervisor_stops_while_reading_config() {
    for signal in [Signal::SIGTERM, Signal::SIGINT] {
        let builder = NodeBuilder::new("");
        let fifo = builder.path().join("slow.yaml");
        let argv = [env!("CARGO_BIN_EXE_wksupervisor").as_ref(), "run".as_ref(), "--config".as_ref(), fifo.as_os_str()];
        assert_stops_while_reading(builder, &fifo, signal, &argv).await;
    }
}

#[tokio::test]
async fn entrypoint_stops_while_preparing_folders() {
    let builder = NodeBuilder::new("");
    let bin = builder.path().join("bin");
    let fifo = builder.path().join("slow");
    // Shell functions replace the programs of the image. `wksupervisor folders` never ends.
    let script = format!(
        "HOME={0}; busybox() {{ :; }}; setpriv() {{ :; }}; wksupervisor() {{ cat {1}; }}; . {2}/../scripts/entrypoint",
        bin.display(),
        fifo.display(),
        env!("CARGO_MANIFEST_DIR")
    );
    fs::create_dir(bin.join("wukongim")).unwrap();
    assert_stops_while_reading(builder, &fifo, Signal::SIGTERM, &["sh", "-c", &script].map(OsStr::new)).await;
}
