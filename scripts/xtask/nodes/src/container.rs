//! Tests the container image. It is built from the Dockerfile, with programs compiled on this machine. It runs with
//! Docker's default restrictions, and with the settings from a compose file of the original.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use xtask::build::{Profile, build_programs};
use xtask::steps::{Steps, spinner};
use xtask::workspace::root;

mod archive;
mod cluster;
mod compose;
mod docker_defaults;
mod image;
mod node;

pub(crate) use compose::compose_env;
pub(crate) use image::Image;
pub(crate) use node::{ContainerNode, RunOptions};

/// Health check in the compose files of the original, whose image contains BusyBox.
const ORIGINAL_HEALTH_CHECK: &str = "wget -q -Y off -O /dev/null http://localhost:5001/health > /dev/null 2>&1";
/// Environment variables in these files, as far as they apply to a single node.
const ORIGINAL_ENV: &str = "WK_CLUSTER_NODEID=1001 WK_MODE=release WK_STRESS=true WK_INTRANET_TCPADDR=127.0.0.1:15100 \
    WK_EXTERNAL_WSADDR=ws://127.0.0.1:15200 WK_EXTERNAL_TCPADDR=127.0.0.1:15100 \
    WK_CLUSTER_SERVERADDR=node1.wk.local:11110 WK_CLUSTER_APIURL=http://node1.wk.local:5001 \
    WK_TRACE_PROMETHEUSAPIURL=http://prometheus.wk.local:9090 WK_TRACE_ENDPOINT=http://jaeger.wk.local:4318 \
    TZ=Asia/Shanghai";
/// Variables that such a file needs in addition, to go on without any token (`docs/start/install.md`).
const ADDED_ENV: &str = "WK_HTTPADDR=0.0.0.0:5001 WK_MANAGER_ADDR=0.0.0.0:5300 WK_TOKENAUTHON=false";

/// Request for a WebSocket.
const WS_UPGRADE_REQUEST: &[u8] =
    b"GET / HTTP/1.1\r\nHost: wukongim\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n";
/// Timeout for the response to [`WS_UPGRADE_REQUEST`].
const UPGRADE_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Use the release profile
    #[arg(long)]
    release: bool,
    /// Test a cluster instead: start the three nodes of compose.cluster.yaml, then kill the serving node
    #[arg(long)]
    cluster: bool,
    /// Use the programs in this folder, and build none
    #[arg(long, value_name = "FOLDER", conflicts_with = "release")]
    programs: Option<PathBuf>,
}

/// Builds the image and tests it.
pub(crate) fn run(options: &Options) -> anyhow::Result<()> {
    let image = build_image(options)?;
    let work_dir = tempfile::tempdir()?;
    if options.cluster {
        return cluster::test_failover(&image, work_dir.path());
    }
    let env = compose_env("compose.yaml")?;
    let run_options =
        |name: &str| RunOptions { volume: work_dir.path().join(name), env: env.clone(), ..RunOptions::default() };
    let mut steps = Steps::default();
    steps.run("compose.quick.yaml", || test_quick_compose(&image, &run_options("quick")));
    steps.run("neither a token nor an address for the API", || {
        let run_options = RunOptions { env: Vec::new(), ..run_options("bare") };
        expect_refusal(&image, &run_options, &["WK_MANAGERTOKEN", "WK_HTTPADDR"])
    });
    steps.run("a forgotten token", || {
        let run_options = run_options("forgotten");
        start_and_stop(&image, &with_env(&run_options, "WK_MANAGERTOKEN=fH3nJ8cYd5GsA6uE"))?;
        expect_refusal(&image, &with_env(&run_options, "WK_MANAGERTOKEN="), &["managerToken"])
    });
    steps.run("a compose file of the original", || test_original_compose(&image, &run_options("compose")));
    steps.run("a volume of another user", || {
        let run_options = run_options("foreign");
        fs::create_dir_all(run_options.volume.join("data"))?;
        fs::set_permissions(&run_options.volume, fs::Permissions::from_mode(0o700))?;
        [run_options.volume.join("data"), run_options.volume.clone()]
            .iter()
            .try_for_each(|path| chown(path, Some(4321), Some(4321)))?;
        start_and_stop(&image, &run_options)
    });
    steps.run("a read-only root file system", || {
        start_and_stop(&image, &RunOptions { read_only: true, ..run_options("read-only") })
    });
    steps.run("a user of its own", || {
        let run_options = RunOptions { uid: 1234, read_only: true, ..run_options("user") };
        fs::create_dir(&run_options.volume)?;
        chown(&run_options.volume, Some(1234), Some(1234))?;
        start_and_stop(&image, &run_options)
    });
    steps.run("the original's settings file, which only root may read", || {
        test_config_file(&image, &run_options("settings"))
    });
    steps.run("logs in JSON", || test_json_logs(&image, &run_options("json")));
    steps.run("symbols, and the backtrace of a panic", || test_backtrace(&image, &run_options("panic")));
    steps.run("the assistant", || test_assistant(&image, &run_options("assistant")));
    steps.run("a profile that allows io_uring", || {
        let node = ContainerNode::start(&image, &RunOptions { io_uring: true, ..run_options("profile") })?;
        ensure!(!uses_epoll(&node)?, "the gateway does not use it");
        Ok(())
    });
    steps.finish()
}

fn build_image(options: &Options) -> anyhow::Result<Image> {
    ensure!(nix::unistd::geteuid().is_root(), "containers need root");
    let root = root();
    let profile = Profile::from_release_flag(options.release);
    let bin_dir = options.programs.clone().map_or_else(|| build_programs(&root, profile, &[]), Ok)?;
    let progress = spinner("the container image, by its Dockerfile");
    let image = Image::build(&root, &bin_dir);
    progress.finish_and_clear();
    image
}

/// Adds or replaces variables, which are separated by white space.
fn with_env(run_options: &RunOptions, variables: &str) -> RunOptions {
    let mut run_options = run_options.clone();
    for variable in variables.split_whitespace() {
        run_options.env.retain(|old| old.split('=').next() != variable.split('=').next());
        run_options.env.push(variable.to_owned());
    }
    run_options
}

/// Checks that the container refuses its configuration, with a message that has all these words.
fn expect_refusal(image: &Image, run_options: &RunOptions, words: &[&str]) -> anyhow::Result<()> {
    let mut node = ContainerNode::spawn(image, run_options)?;
    let status = node.wait_exit()?;
    let log = node.log();
    ensure!(status.code() == Some(78), "the container ended with {status}\n{log}");
    ensure!(words.iter().all(|word| log.contains(word)), "the refusal lacks one of {words:?}\n{log}");
    Ok(())
}

/// Tests that the ports which the file publishes answer from outside the container. `run_options` are those of the file
/// that it extends.
fn test_quick_compose(image: &Image, run_options: &RunOptions) -> anyhow::Result<()> {
    let mut node = ContainerNode::start(image, &with_env(run_options, &compose_env("compose.quick.yaml")?.join(" ")))?;
    node.wait_until("the demo answers", |node| Ok(curl(node, "5172/chatdemo", &[]).is_ok()))?;
    node.wait_until("it is ready", |node| Ok(curl(node, "5300/readyz", &[]).is_ok()))?;
    check_ports(&node)?;
    send_message(&node).map(drop)
}

/// Starts and stops a container.
fn start_and_stop(image: &Image, run_options: &RunOptions) -> anyhow::Result<()> {
    stop_gracefully(&mut ContainerNode::start(image, run_options)?)
}

fn stop_gracefully(node: &mut ContainerNode) -> anyhow::Result<()> {
    let status = node.kill_and_wait("TERM")?;
    ensure!(status.success(), "the stop ended with {status}\n{}", node.log());
    Ok(())
}

/// Tests a container with the settings of the original's compose file: refusal, start, health check, requests from
/// outside, kill, restart and stop.
fn test_original_compose(image: &Image, run_options: &RunOptions) -> anyhow::Result<()> {
    let original = with_env(&RunOptions { env: Vec::new(), ..run_options.clone() }, ORIGINAL_ENV);
    expect_refusal(image, &original, &["stress"])?;
    expect_refusal(image, &with_env(&original, "WK_TOKENAUTHON=false"), &["WK_HTTPADDR"])?;
    let run_options = with_env(&original, ADDED_ENV);
    // If the file to mount is missing, Docker creates a folder with its name.
    fs::create_dir_all(run_options.volume.join("wk.yaml"))?;
    let mut node = ContainerNode::start(image, &run_options)?;
    node.wait_until("the health check of the original passes", |node| {
        Ok(node.exec(&["sh", "-c", ORIGINAL_HEALTH_CHECK])?.status.success())
    })?;
    check_wget_timeout(&node)?;
    let status = node.exec(&["grep", "-E", "^(Uid|CapEff):", "/proc/1/status"])?.stdout;
    let status = String::from_utf8_lossy(&status).split_whitespace().collect::<Vec<_>>().join(" ");
    ensure!(status == "Uid: 5100 5100 5100 5100 CapEff: 0000000000000000", "the node has rights of root: {status}");
    ensure!(uses_epoll(&node)?, "`wkctl status` does not say that clients are served without io_uring");
    node.wait_until("`docker logs` shows what a daemon logs", |node| Ok(node.log().contains("accepting clients")))?;

    check_ports(&node)?;
    let first = send_message(&node)?;
    node.kill_and_wait("KILL")?;
    drop(node);
    let mut node = ContainerNode::start(image, &run_options)?;
    let second = send_message(&node)?;
    stop_gracefully(&mut node)?;
    drop(node);
    let node = ContainerNode::start(image, &run_options)?;
    let stored_ids = stored_message_ids(&node)?;
    ensure!(stored_ids == [first, second], "stored are {stored_ids:?}, acknowledged were {first} and {second}");
    Ok(())
}

/// Switches the assistant on as `docs/build/assistant.md` says. For an `https` address it reports a problem if the
/// image has no CA certificates. It sends no request without a question.
fn test_assistant(image: &Image, run_options: &RunOptions) -> anyhow::Result<()> {
    let mut node = ContainerNode::start(image, run_options)?;
    for script in [
        "ln -s /usr/lib/wukongim/plugins/assistant.wkp /root/wukongim/plugins/",
        "wkctl plugin configure wk.plugin.assistant address=https://localhost/v1 name=helper",
        r#"wget -O - http://localhost:5001/plugins/wk.plugin.assistant/ | grep '"name":"helper","problem":null'"#,
    ] {
        node.wait_until(script, |node| Ok(node.exec(&["sh", "-c", script])?.status.success()))?;
    }
    Ok(())
}

/// Checks that `wget` accepts a timeout, with which BusyBox itself crashes.
fn check_wget_timeout(node: &ContainerNode) -> anyhow::Result<()> {
    for timeout in ["-T 20", "-qT20", "--timeout=20 --tries=1"] {
        let output = node.exec(&["sh", "-c", &format!("wget {timeout} -O - http://localhost:5001/health")])?;
        ensure!(output.status.success() && !output.stdout.is_empty(), "wget {timeout}: {output:?}");
    }
    Ok(())
}

fn uses_epoll(node: &ContainerNode) -> anyhow::Result<bool> {
    Ok(String::from_utf8_lossy(&node.exec(&["wkctl", "status"])?.stdout).contains("uses epoll"))
}

/// Checks that the two ports for clients and the port of the manager can be reached.
fn check_ports(node: &ContainerNode) -> anyhow::Result<()> {
    TcpStream::connect((node.address(), 5100)).context("the port for clients, TCP")?;
    let mut socket = TcpStream::connect((node.address(), 5200)).context("the port for clients, WebSocket")?;
    socket.set_read_timeout(Some(UPGRADE_TIMEOUT))?;
    socket.write_all(WS_UPGRADE_REQUEST)?;
    let mut response = String::new();
    BufReader::new(socket).read_line(&mut response)?;
    ensure!(response.starts_with("HTTP/1.1 101"), "the port for clients, WebSocket: {response}");
    ensure!(curl(node, "5300/metrics", &[])?.contains("wk_"), "no metrics");
    Ok(())
}

/// Sends a message through the API. Returns its id.
fn send_message(node: &ContainerNode) -> anyhow::Result<u64> {
    let channel = json!({ "channel_id": "g1", "channel_type": 2, "subscribers": ["ann", "ben"] });
    curl(node, "5001/channel", &["--data", &channel.to_string()])?;
    let message = json!({ "from_uid": "ben", "channel_id": "g1", "channel_type": 2, "payload": "aGVsbG8=" });
    let response: Value = serde_json::from_str(&curl(node, "5001/message/send", &["--data", &message.to_string()])?)?;
    response.pointer("/data/message_id").and_then(Value::as_u64).with_context(|| format!("no id in {response}"))
}

/// Ids of the messages in the channel, oldest first.
fn stored_message_ids(node: &ContainerNode) -> anyhow::Result<Vec<u64>> {
    let request = json!({ "login_uid": "ann", "channel_id": "g1", "channel_type": 2, "limit": 10, "pull_mode": 1 });
    let response: Value =
        serde_json::from_str(&curl(node, "5001/channel/messagesync", &["--data", &request.to_string()])?)?;
    let messages =
        response.get("messages").and_then(Value::as_array).with_context(|| format!("no messages in {response}"))?;
    Ok(messages.iter().filter_map(|message| message.get("message_id").and_then(Value::as_u64)).collect())
}

/// Tests a configuration file that is mounted like a secret, at the path where the original expects it. The node must
/// use the addresses in the file. Its relative `rootDir`, as in the original's sample file, must end up on the volume.
fn test_config_file(image: &Image, run_options: &RunOptions) -> anyhow::Result<()> {
    let file = run_options.volume.with_extension("yaml");
    fs::write(
        &file,
        "mode: \"release\"\nrootDir: \"./wukongimdata\"\nhttpAddr: \"0.0.0.0:5009\"\nmanagerToken: secret\n",
    )?;
    fs::set_permissions(&file, fs::Permissions::from_mode(0o600))?;
    let run_options = RunOptions { config_file: Some(file), env: Vec::new(), ..run_options.clone() };
    let node = ContainerNode::start(image, &run_options)?;
    let response = curl(&node, "5009/health", &["--header", "token: secret"])?;
    ensure!(response.contains("ok"), "{response}");
    ensure!(run_options.volume.join("wukongimdata/data/cluster").is_dir(), "the data is not on the volume");
    Ok(())
}

/// Tests that all output of the container is JSON, including the warning of the entrypoint about a missing file.
fn test_json_logs(image: &Image, run_options: &RunOptions) -> anyhow::Result<()> {
    fs::create_dir_all(run_options.volume.join("wk.yaml"))?;
    let mut node = ContainerNode::start(image, &with_env(run_options, "WK_LOG_FORMAT=json"))?;
    stop_gracefully(&mut node)?;
    let log = node.log();
    let mut lines: Vec<Value> = Vec::new();
    for line in log.lines() {
        lines.push(serde_json::from_str(line).with_context(|| format!("not JSON: {line}"))?);
    }
    for process in ["entrypoint", "supervisor", "cluster@0"] {
        ensure!(lines.iter().any(|line| line["logger"] == process), "no line of {process}:\n{log}");
    }
    ensure!(lines.last().is_some_and(|line| line["exit_code"] == 0), "the end is not last:\n{log}");
    Ok(())
}

/// Tests that all programs have their symbols, and that a real panic is logged with the names of functions.
fn test_backtrace(image: &Image, run_options: &RunOptions) -> anyhow::Result<()> {
    let programs = image::PROGRAMS.map(|program| format!("usr/local/bin/{program}"));
    for program in programs.iter().map(String::as_str).chain(["usr/lib/wukongim/plugins/assistant.wkp"]) {
        let symbols = Command::new("nm").arg(image.rootfs.join(program)).output().context("run nm")?.stdout;
        ensure!(String::from_utf8_lossy(&symbols).contains("wk_"), "{program} has no symbols");
    }
    let mut node = ContainerNode::start(image, &with_env(run_options, "WK_MODE=test WK_FAULT_REEXEC=pack:panic"))?;
    // The gateway panics when it saves its state.
    node.exec(&["wkctl", "roll", "gateway"])?;
    node.wait_until("`docker logs` shows a backtrace with names", |node| Ok(node.log().contains(": wk_gateway::")))
}

fn curl(node: &ContainerNode, port_and_path: &str, arguments: &[&str]) -> anyhow::Result<String> {
    let mut command = Command::new("curl");
    command
        .args(["--silent", "--show-error", "--fail-with-body", "--noproxy", "*", "--max-time", "20"])
        .args(arguments);
    let output = command.arg(format!("http://{}:{port_and_path}", node.address())).output().context("run curl")?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    ensure!(output.status.success(), "{port_and_path}: {}{text}", String::from_utf8_lossy(&output.stderr));
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs the entrypoint with a configuration that names folders on the volume, on another mount, and in the image.
    /// Then prints their owners.
    const ENTRYPOINT_TEST_SCRIPT: &str = r#"
        mkdir -p bin home/wukongim/old mounted image/old
        touch home/wukongim/old/file image/old/file
        (cat /etc/passwd; echo wukongim:x:5100:5100::/:/bin/false) > passwd
        (cat /etc/group; echo wukongim:x:5100:) > group
        printf '#!/bin/sh\nexec "$@"\n' > bin/busybox
        printf '#!/bin/sh\n[ "$1" = run ] || printf "%%s\\n" "%s/home/wukongim/old" "%s/mounted" "%s/image/old" "%s/image/new"' "$PWD" "$PWD" "$PWD" "$PWD" > bin/wksupervisor
        chmod +x bin/* . && mount --bind passwd /etc/passwd && mount --bind group /etc/group &&
            mount -t tmpfs none mounted && touch mounted/file
        HOME=$PWD/home PATH=$PWD/bin:$PATH XDG_RUNTIME_DIR=$PWD sh "$0" --noStdout
        stat --format '%n %u' home/wukongim/old/file mounted/file image/old/file image/new
    "#;

    /// Runs `scripts/wget` with a shell script in the place of BusyBox. Returns the exit code and the output.
    fn run_wget(busybox_script: &str, args: &[&str]) -> (Option<i32>, String) {
        let dir = tempfile::tempdir().unwrap();
        // The shell writes the file: a program cannot be executed while a fork of this process has it open.
        let script = r#"printf '#!/bin/sh\n%s\n' "$1" > busybox; chmod +x busybox; shift; PATH=$PWD:$PATH "$0" "$@""#;
        let mut command = Command::new("sh");
        command.args(["-ec", script]).arg(root().join("scripts/wget")).arg(busybox_script).args(args);
        let output = command.current_dir(dir.path()).output().unwrap();
        (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    }

    #[test]
    fn wget_passes_all_arguments_except_the_timeout() {
        for (args, expected) in [
            (&["-q", "-Y", "off", "URL"][..], "-q|-Y|off|URL"),
            (&["-T", "30", "-qO-", "URL"], "-qO-|URL"),
            (&["-T30", "URL", "--timeout=30", "--timeout", "30"], "URL"),
            (&["-qT", "30", "-qST30", "URL"], "-q|-qS|URL"),
            (&["--post-data", "-T 1", "--header", "a: *", "-T", "30", "URL"], "--post-data|-T 1|--header|a: *|URL"),
        ] {
            assert_eq!(run_wget("printf '%s|' \"$@\"; exit 8", args), (Some(8), format!("wget|{expected}|")));
        }
    }

    #[test]
    fn wget_fails_after_its_timeout() {
        assert_eq!(run_wget("exec sleep 600", &["-T", "1", "URL"]), (Some(1), "wget: download timed out\n".into()));
    }

    #[test]
    fn entrypoint_does_not_chown_image_folders() {
        if !nix::unistd::geteuid().is_root() {
            return eprintln!("skipped: only root can change the owner of folders");
        }
        let dir = tempfile::tempdir().unwrap();
        let entrypoint = root().join("scripts/entrypoint");
        let output = Command::new("unshare")
            .args(["--mount", "sh", "-ec", ENTRYPOINT_TEST_SCRIPT])
            .arg(entrypoint)
            .current_dir(dir.path())
            .output()
            .unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        let owners = String::from_utf8_lossy(&output.stdout);
        assert_eq!(
            owners, "home/wukongim/old/file 5100\nmounted/file 5100\nimage/old/file 0\nimage/new 5100\n",
            "{stderr}"
        );
        assert!(stderr.contains("image/old is a folder of the image"), "{stderr}");
    }
}
