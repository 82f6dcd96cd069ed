//! Follows `wksupervisor init` as a new user does: with the commands that it prints, and those of the manual.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::{Output, Stdio};

use anyhow::{Context as _, ensure};
use futures_util::future::try_join_all;
use wk_config::Env;
use wk_testkit::client::{Client, Login};
use wk_testkit::node::{Node, bin_dir};
use wk_testkit::reserved_port::ReservedPort;

use super::{LOAD_BALANCER_PAGE, code_block};

const PRODUCTION_PAGE: &str = "docs/operate/production.md";
const CLUSTER_PAGE: &str = "docs/operate/cluster.md";
/// Without `--config`, `init` would choose the file of the package, if that is installed on this machine.
const OWN_FILE: &str = "--config wukongim.yaml";
/// Variables that move the listeners to free ports. The first is for clients.
const ADDRESS_VARS: [&str; 5] = ["WK_ADDR", "WK_WSADDR", "WK_HTTPADDR", "WK_MANAGER_ADDR", "WK_CLIENTS_ADDR"];
/// The message of the printed commands, as a part of a history.
const STORED_MESSAGE: &str = r#""payload":"aGk=""#;

/// A user with an empty home folder. Dropping it stops the user's node.
struct Home {
    dir: tempfile::TempDir,
    ports: Vec<ReservedPort>,
    variables: Vec<(&'static str, String)>,
}

impl Home {
    fn new() -> anyhow::Result<Self> {
        let dir = Node::create_dir()?;
        let home = dir.path().display();
        let mut variables = vec![
            ("PATH", format!("{}:{}", bin_dir()?.display(), Env::from_process().get("PATH").unwrap_or_default())),
            ("HOME", home.to_string()),
            ("WK_ROOTDIR", format!("{home}/wukongim")),
            ("WK_LOGGER_DIR", "logs".to_owned()),
            ("WK_SUPERVISOR_RUNTIMEDIR", format!("{home}/wukongim/run")),
        ];
        let mut ports = Vec::new();
        for name in ADDRESS_VARS {
            let port = ReservedPort::new()?;
            variables.push((name, port.to_string()));
            ports.push(port);
        }
        Ok(Self { dir, ports, variables })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn client_addr(&self) -> SocketAddr {
        self.ports[0].addr()
    }

    fn command(&self, script: &str) -> std::process::Command {
        let wkctl = r#"wkctl() { command wkctl --runtime "$WK_SUPERVISOR_RUNTIMEDIR" "$@"; }"#;
        // A start names its runtime folder itself, if it needs one.
        let script = if script.contains("wkctl start") { script.to_owned() } else { format!("{wkctl}\n{script}") };
        let mut command = std::process::Command::new("timeout");
        command.args(["120", "sh", "-ec", &script]).current_dir(self.dir.path()).stdin(Stdio::null());
        command.env_clear().envs(self.variables.iter().cloned());
        command
    }

    async fn try_shell(&self, script: &str) -> anyhow::Result<Output> {
        Ok(tokio::process::Command::from(self.command(script)).output().await?)
    }

    async fn shell(&self, script: &str) -> anyhow::Result<String> {
        let output = self.try_shell(script).await?;
        ensure!(output.status.success(), "{script}\n{output:?}");
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Checks that `init` writes no second file for the node of this user.
    async fn expect_refusal(&self, exit_code: i32, words: &str) -> anyhow::Result<()> {
        let output = self.try_shell("wksupervisor init --config second.yaml").await?;
        ensure!(output.status.code() == Some(exit_code), "{output:?}");
        ensure!(String::from_utf8_lossy(&output.stderr).contains(words), "{output:?}");
        ensure!(!self.path("second.yaml").exists());
        Ok(())
    }
}

impl Drop for Home {
    fn drop(&mut self) {
        // The result is ignored, because the node may not run.
        drop(self.command("wkctl stop --supervisor --now").output());
    }
}

/// Returns the commands of each paragraph that has some.
fn printed_commands(output: &str) -> Vec<String> {
    let mut scripts = Vec::new();
    for paragraph in output.split("\n\n") {
        let commands: Vec<&str> = paragraph.lines().filter(|line| line.starts_with("  ")).collect();
        if !commands.is_empty() {
            scripts.push(commands.join("\n"));
        }
    }
    scripts
}

/// Runs the printed chat, and returns the login of its user.
async fn chat(home: &Home, script: &str) -> anyhow::Result<Login> {
    let output = home.shell(&format!("{script}\necho $user_token")).await?;
    ensure!(output.contains(STORED_MESSAGE), "{output}");
    let token = output.lines().last().context("the token")?.to_owned();
    Ok(Login { token, device_flag: 1, ..Login::new("test-ben") })
}

async fn expect_tokens_required(home: &Home) -> anyhow::Result<()> {
    for uid in ["test-ben", "stranger", "stranger___vstr"] {
        let client =
            Client::try_connect(home.client_addr(), &Login { device_flag: 1, ..Login::without_token(uid) }).await?;
        ensure!(client.connack.reason.name() == "ReasonAuthFail", "{uid}: {}", client.connack.reason.name());
    }
    let status = home.shell("curl -sS -o /dev/null -w '%{http_code}' -d '{}' http://$WK_HTTPADDR/user/token").await?;
    ensure!(status == "401", "{status}");
    Ok(())
}

#[tokio::test]
async fn printed_commands_lead_to_an_authenticated_chat() -> anyhow::Result<()> {
    let home = Home::new()?;
    let output = home.shell(&format!("wksupervisor init {OWN_FILE}")).await?;
    let [start, first_chat] = &printed_commands(&output)[..] else { anyhow::bail!("{output}") };
    ensure!(start.contains("check --strict"), "{start}");
    home.shell(start).await?;
    let login = chat(&home, first_chat).await?;
    expect_tokens_required(&home).await?;
    let mut ben = Client::connect(home.client_addr(), &login).await?;
    let client_seq = ben.send("test-ann", 1, "reply", b"hello").await?;
    ensure!(ben.wait_ack(client_seq).await?.reason.is_success());
    drop(ben);

    home.expect_refusal(75, "is running").await?;
    home.shell("wkctl stop --supervisor").await?;
    home.expect_refusal(78, "has data").await
}

#[tokio::test]
async fn files_of_three_nodes_form_a_cluster() -> anyhow::Result<()> {
    let homes = [Home::new()?, Home::new()?, Home::new()?];
    let mut peer_ports = Vec::new();
    for _ in &homes {
        peer_ports.push(ReservedPort::with_ip(Ipv4Addr::UNSPECIFIED)?);
    }
    let nodes: Vec<String> = peer_ports.iter().map(|port| format!("127.0.0.1:{}", port.addr().port())).collect();
    let origin = Home::new()?;
    let installs = printed_commands(&origin.shell(&format!("wksupervisor init --nodes {}", nodes.join(","))).await?);
    ensure!(installs.len() == homes.len(), "{installs:?}");
    let mut scripts = Vec::new();
    for (home, install) in homes.iter().zip(installs) {
        let file = install.rsplit(' ').next().context("a file")?;
        std::fs::copy(origin.path(file), home.path(file))?;
        scripts.push(printed_commands(&home.shell(&format!("{install} {OWN_FILE}")).await?));
    }
    try_join_all(homes.iter().zip(&scripts).map(|(home, scripts)| home.shell(&scripts[0]))).await?;
    wk_testkit::wait_until("a healthy cluster", async || {
        let output = homes[0].try_shell("wkctl nodes").await?;
        Ok(String::from_utf8_lossy(&output.stdout).contains("All is well. One node may fail.").then_some(()))
    })
    .await?;
    let login = chat(&homes[2], &scripts[2][1]).await?;
    Client::connect(homes[1].client_addr(), &login).await?;
    expect_tokens_required(&homes[1]).await
}

/// Only the folders and the addresses of the machine are replaced.
#[tokio::test]
async fn production_example_passes_the_strict_check() -> anyhow::Result<()> {
    let mut home = Home::new()?;
    home.variables.retain(|(name, _)| !ADDRESS_VARS.contains(name));
    let example = |page, needle| anyhow::Ok(code_block(page, "sh", needle)?.replace("/etc/wukongim/", ""));
    home.shell(&example(CLUSTER_PAGE, "--nodes")?).await?;
    home.shell(&format!("{} {OWN_FILE}", example(CLUSTER_PAGE, "--from")?.trim_end())).await?;
    home.shell(&example(CLUSTER_PAGE, "sed -i -E")?).await?;
    let mut yaml = std::fs::read_to_string(home.path("wukongim.yaml"))?;
    yaml += &code_block(LOAD_BALANCER_PAGE, "yaml", "proxyProtocol")?;
    for printed in [5001, 5100, 5200, 5300, 5400, 11110].map(|port| format!("10.0.0.1:{port} ")) {
        ensure!(yaml.contains(&printed), "{printed}");
        let port = ReservedPort::new()?;
        yaml = yaml.replace(&printed, &format!("{port} "));
        home.ports.push(port);
    }
    std::fs::write(home.path("wukongim.yaml"), yaml)?;
    home.shell(&example(PRODUCTION_PAGE, "wksupervisor check")?).await?;
    Ok(())
}
