//! Tests of a stop signal that reaches process 1 of a container before the node has started.

#![expect(clippy::unwrap_used, reason = "helpers of tests: a failure here is a failure of the test")]

use std::ffi::OsStr;
use std::fs;
use std::path::Path;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::sys::stat::Mode;
use nix::unistd::{Pid, mkfifo};
use tokio::net::unix::pipe;
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use crate::node::{PATIENCE, Plan};

/// Runs a command as process 1, and signals it while it or its child waits for data from `fifo`. It must end with code 0.
async fn stops_while_reading(plan: Plan, fifo: &Path, signal: Signal, words: &[&OsStr]) {
    let namespace = ["--pid", "--fork", "--mount-proc", "--kill-child"];
    if !Command::new("unshare").args(namespace).arg("true").status().await.is_ok_and(|status| status.success()) {
        return wk_testkit::skip("no process namespace can be made");
    }
    mkfifo(fifo, Mode::S_IRWXU).unwrap();
    let mut node = plan.spawn_as(|_| {
        let mut command = Command::new("unshare");
        command.args(namespace).args(words).kill_on_drop(true);
        command
    });
    let open = async {
        loop {
            // Opening fails until the FIFO has a reader.
            match pipe::OpenOptions::new().open_sender(fifo) {
                Ok(sender) => return sender,
                Err(_) => sleep(Duration::from_millis(5)).await,
            }
        }
    };
    let _sender = timeout(PATIENCE, open).await.unwrap();
    kill(Pid::from_raw(node.supervisor_child().await.try_into().unwrap()), signal).unwrap();
    assert_eq!(node.exit().await.code(), Some(0), "{}", node.out());
}

#[tokio::test]
async fn the_supervisor_stops_while_it_reads_its_configuration() {
    for signal in [Signal::SIGTERM, Signal::SIGINT] {
        let plan = Plan::new("");
        let fifo = plan.path().join("slow.yaml");
        let words = [env!("CARGO_BIN_EXE_wksupervisor").as_ref(), "run".as_ref(), "--config".as_ref(), fifo.as_os_str()];
        stops_while_reading(plan, &fifo, signal, &words).await;
    }
}

#[tokio::test]
async fn the_entrypoint_stops_while_it_prepares_the_folders() {
    let plan = Plan::new("");
    let (bin, fifo) = (plan.path().join("bin"), plan.path().join("slow"));
    // Shell functions replace the programs of the image. `wksupervisor folders` never ends.
    let script = format!(
        "HOME={0}; busybox() {{ :; }}; setpriv() {{ :; }}; wksupervisor() {{ cat {1}; }}; . {2}/../scripts/entrypoint",
        bin.display(),
        fifo.display(),
        env!("CARGO_MANIFEST_DIR")
    );
    fs::create_dir(bin.join("wukongim")).unwrap();
    stops_while_reading(plan, &fifo, Signal::SIGTERM, &["sh", "-c", &script].map(OsStr::new)).await;
}
