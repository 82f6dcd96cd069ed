//! Text that tells the user what to do next. Commands, and only they, are indented by two spaces.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

use wk_config::{Config, ListenAddr, LoadedConfig, Source};

use super::cluster_nodes::{ClusterNodes, file_name};
use super::installation::{Installation, Kind};

/// Runs a command in the container of `compose.yaml`, without letting it read the commands that follow.
const COMPOSE_EXEC: &str = "docker compose exec -T wukongim </dev/null ";

pub(super) fn for_cluster(nodes: &ClusterNodes, program: &Path) -> String {
    let count = nodes.all().len();
    let mut text = format!("Wrote the files of {count} nodes into this folder, with the same new secrets.\n");
    for node in nodes.all() {
        let file = file_name(node);
        text += &format!("\nCopy {file} to {}, and run there:\n", node.addr.host);
        text += &format!("  {} init --from {file}\n", quote(program));
    }
    if count == 2 {
        text += "\nwarning: only a cluster of three or more nodes survives the loss of any one\n";
    }
    if nodes.share_a_machine() {
        text +=
            "\nwarning: nodes on one machine each need their own --config and --data, and other ports in the file\n";
    }
    text + "\nKeep these files in a safe place: a backup does not contain them, and a restore needs them."
}

pub(super) fn for_node(installation: &Installation, loaded: &LoadedConfig, program: &Path) -> String {
    let config = &loaded.config;
    let mut text =
        format!("Wrote {}. The data will be in {}.\n", installation.file.display(), config.data_path().display());
    for (key, source) in &loaded.sources {
        if loaded.overridden.contains_key(key) {
            text += &format!("warning: {source} overrides its key in the file\n");
        }
    }
    text += &start_commands(installation, config, program);
    if matches!(loaded.sources.get("managertoken"), Some(Source::File(_))) {
        text += &chat_commands(config, installation).unwrap_or_default();
    }
    if config.manager.on {
        let manager = local_addr(config.manager.addr);
        text += &format!("\nThe manager is at http://{manager}. The first start logs the password of admin.");
    }
    text + "\nFor TLS, firewall and backups, see docs/operate/production.md."
}

fn start_commands(installation: &Installation, config: &Config, program: &Path) -> String {
    let file = quote(&installation.file);
    let is_cluster = config.cluster.is_multi_node();
    let start = match installation.kind {
        Kind::Package if is_cluster => "systemctl enable --now --no-block wukongim".to_owned(),
        Kind::Package => "systemctl enable --now wukongim".to_owned(),
        Kind::Container => "docker compose up --wait".to_owned(),
        Kind::Standalone => {
            let mut command = format!("{} start --config {file}", quote(&program.with_file_name("wkctl")));
            // Without this option, `wkctl` means the node of the package.
            if wk_ctl::installation::is_installed() {
                command += &format!(" --runtime {}", quote(&config.root_path().join("run")));
            }
            command
        }
    };
    let user = if installation.kind == Kind::Package { ", as root" } else { "" };
    let mut text = if installation.kind == Kind::Container {
        format!(
            "\nStart the node on the host, in the folder of compose.yaml:\n  {start}\n\
             With other tools, publish the ports 5001, 5300 and 5400 only on 127.0.0.1.\n"
        )
    } else {
        let check = format!("{} check --strict --config {file}", quote(program));
        format!("\nCheck the machine and start the node{user}:\n  {check}\n  {start}\n")
    };
    if is_cluster {
        text += "The node waits for the others. Go on when `wkctl nodes` lists them all.\n";
    }
    text
}

/// `None`: the node has no client HTTP API that works without a certificate.
fn chat_commands(config: &Config, installation: &Installation) -> Option<String> {
    if config.clients.tls {
        return None;
    }
    let clients = local_addr(config.clients_addr()?);
    let api = local_addr(config.http_addr);
    let file = quote(&installation.file);
    let on_node = if installation.kind == Kind::Container { COMPOSE_EXEC } else { "" };
    Some(format!(
        r#"
Give a test user a token, send him "hi", and read it with his token:
  manager_token=$({on_node}sed -n 's/^managerToken: //p' {file})
  user_token=$({on_node}cat /proc/sys/kernel/random/uuid)
  api() {{ curl -fsS -w '\n' -H "token: $manager_token" "http://{api}$@"; }}
  api /user/token -d '{{"uid":"test-ben","token":"'$user_token'","device_flag":1,"device_level":0}}'
  api /message/send -d '{{"from_uid":"test-ann","channel_id":"test-ben","channel_type":1,"payload":"aGk="}}'
  curl -fsS -w '\n' -u test-ben:$user_token http://{clients}/channel/messagesync \
    -d '{{"channel_id":"test-ann","channel_type":1,"limit":10}}'
"#
    ))
}

/// Address at which this machine reaches a listener.
fn local_addr(addr: ListenAddr) -> SocketAddr {
    if addr.0.ip().is_unspecified() { (Ipv4Addr::LOCALHOST, addr.port()).into() } else { addr.0 }
}

fn quote(path: &Path) -> String {
    // Only a null byte cannot be quoted, and no path has one.
    shlex::try_quote(&path.to_string_lossy()).unwrap_or_default().into_owned()
}
