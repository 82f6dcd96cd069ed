//! Tests the start of a daemon by its supervisor, which passes named descriptors, the configuration in a sealed memfd,
//! and an instance id.

use std::fs::File;
use std::io::Write;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use command_fds::{CommandFdExt, FdMapping};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};
use tokio::time::timeout;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;
use wk_config::Config;
use wk_proto::lifecycle::v1::ActivateRequest;
use wk_proto::lifecycle::v1::lifecycle_client::LifecycleClient;

const TIMEOUT: Duration = Duration::from_secs(60);

fn sealed_config(config: &Config) -> OwnedFd {
    let mut file = File::from(memfd_create("config", MemfdFlags::ALLOW_SEALING | MemfdFlags::CLOEXEC).unwrap());
    file.write_all(config.to_json().as_bytes()).unwrap();
    fcntl_add_seals(&file, SealFlags::WRITE | SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL).unwrap();
    file.into()
}

/// Starts the process like a supervisor. Returns it with its health socket.
pub(crate) fn spawn_supervised(dir: &Path, stderr: Stdio) -> (Child, PathBuf) {
    // Keep all data in the test's own folder, and not in the user's home folder.
    let config = Config { root_dir: dir.join("root").display().to_string(), ..Config::default() };
    spawn_with_config(dir, stderr, &config)
}

/// Like [`spawn_supervised`], with a configuration.
pub(crate) fn spawn_with_config(dir: &Path, stderr: Stdio, config: &Config) -> (Child, PathBuf) {
    let health_socket = dir.join("h.sock");
    let link_socket = dir.join("l.sock");
    let fds: Vec<OwnedFd> = vec![
        sealed_config(config),
        UnixListener::bind(&health_socket).unwrap().into(),
        UnixListener::bind(&link_socket).unwrap().into(),
    ];
    let mappings = (3..).zip(fds).map(|(child_fd, parent_fd)| FdMapping { parent_fd, child_fd }).collect();
    let child = Command::new(env!("CARGO_BIN_EXE_wk-plugin-host"))
        .fd_mappings(mappings)
        .unwrap()
        .env("WK_INSTANCE", "plugin-host@0/4/00000000000000ab")
        .env("WK_LISTEN_FDS", "3")
        .env("WK_LISTEN_FDNAMES", "config:health:link")
        .env("WK_RUNTIME", dir)
        .env("WK_SLOTS", "1")
        .stderr(stderr)
        .spawn()
        .unwrap();
    (child, health_socket)
}

#[tokio::test]
async fn supervised_launch_waits_for_activation() {
    let dir = tempfile::tempdir().unwrap();
    let (mut child, health_socket) = spawn_supervised(dir.path(), Stdio::null());
    // The kernel queues the connection until the child accepts it, so no polling is needed.
    let channel = wk_rpc::dial(&health_socket).await.unwrap();
    let mut client = HealthClient::new(channel.clone());
    let response =
        timeout(TIMEOUT, client.watch(HealthCheckRequest { service: "wk.ready".into() })).await.unwrap().unwrap();
    assert_eq!(response.metadata().get("wk-instance").unwrap(), "plugin-host@0/4/00000000000000ab");
    let mut ready = response.into_inner();
    assert_eq!(ready.message().await.unwrap().unwrap().status, 2, "not serving before activation");
    LifecycleClient::new(channel).activate(ActivateRequest {}).await.unwrap();
    assert_eq!(timeout(TIMEOUT, ready.message()).await.unwrap().unwrap().unwrap().status, 1);
    kill(Pid::from_raw(i32::try_from(child.id()).unwrap()), Signal::SIGTERM).unwrap();
    let exit = tokio::task::spawn_blocking(move || child.wait().unwrap());
    assert_eq!(timeout(TIMEOUT, exit).await.unwrap().unwrap().code(), Some(0));
}

/// The supervisor does not restart a daemon after exit code 64. This test covers all daemons, because they share the
/// parser of the command line.
#[test]
fn invalid_command_line_is_a_usage_error() {
    let exit_code =
        |arg: &str| Command::new(env!("CARGO_BIN_EXE_wk-plugin-host")).arg(arg).output().unwrap().status.code();
    assert_eq!((exit_code("--nonsense"), exit_code("--version")), (Some(64), Some(0)));
}
