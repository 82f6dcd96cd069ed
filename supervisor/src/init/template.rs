//! Text of the files, and their secrets.

use wk_config::PeerNode;

use super::InitError;
use super::cluster_nodes::ClusterNodes;
use super::installation::Kind;

/// The file that the package installs.
pub(super) const PACKAGE_FILE: &str = include_str!("../../../systemd/debian/wukongim.yaml");
/// First words of every file that `init` writes.
pub(super) const SIGNATURE: &str = "# Written by `wksupervisor init`.";

/// Secrets, addresses and limits, with placeholders in braces.
const SETTINGS: &str = include_str!("wukongim.yaml");
/// Beginnings of the lines of [`SETTINGS`] whose listeners only this machine reaches.
const LOCAL_LISTENERS: [&str; 3] =
    ["\nhttpAddr: 127.0.0.1:5001 ", "\n  addr: 127.0.0.1:5300 ", "\n  addr: 127.0.0.1:5400 "];
/// The keys of [`PACKAGE_FILE`] that [`SETTINGS`] lacks.
const PACKAGE_KEYS: &str = "
rootDir: /var/lib/wukongim
logger:
  dir: /var/log/wukongim
supervisor:
  adminGroup: wukongim-adm        # its members may use wkctl: usermod -aG wukongim-adm NAME
";
/// Largest cluster over which the default number of shards is spread evenly. Source: `docs/operate/cluster.md`.
const NODES_WITH_DEFAULT_SHARDS_MAX: usize = 9;
/// Randomness of each secret. Unit: bytes.
const SECRET_BYTES: usize = 32;

/// Secrets that all nodes of a cluster share.
pub(super) struct Secrets {
    manager_token: String,
    clients_secret: String,
    cluster_token: String,
}

impl Secrets {
    pub(super) fn generate() -> Result<Self, InitError> {
        Ok(Self { manager_token: random_hex()?, clients_secret: random_hex()?, cluster_token: random_hex()? })
    }
}

/// Keys that suit every machine.
pub(super) fn settings(secrets: &Secrets) -> String {
    SETTINGS.replace("{manager_token}", &secrets.manager_token).replace("{clients_secret}", &secrets.clients_secret)
}

/// Adapts the local listeners of a file to this machine. An address that somebody has edited stays.
pub(super) fn adapt_listeners(mut text: String, kind: Kind) -> String {
    // Nothing outside a container could reach its loopback address. The published ports control access there.
    if kind == Kind::Container {
        for listener in LOCAL_LISTENERS {
            text = text.replace(listener, &listener.replace("127.0.0.1", "0.0.0.0"));
        }
    }
    text
}

/// The section `cluster` of one node.
pub(super) fn cluster(secrets: &Secrets, nodes: &ClusterNodes, own: &PeerNode) -> String {
    // The address that the others use may be a name, or belong to a router, so the node listens on all addresses.
    // For this key, that includes those of IPv6.
    let entries: Vec<String> = nodes.all().iter().map(|node| format!("\"{}@{}\"", node.id, node.addr)).collect();
    let mut text = format!(
        "
cluster:                          # keep all settings equal on all nodes, except addresses and nodeId
  nodeId: {id}
  addr: tcp://0.0.0.0:{port}       # only the other nodes should reach this port
  initNodes: [{entries}]
  token: {token}
",
        id = own.id,
        port = own.addr.port,
        entries = entries.join(", "),
        token = secrets.cluster_token,
    );
    if nodes.all().len() > NODES_WITH_DEFAULT_SHARDS_MAX {
        text += "  slotGroupCount: 48              # number of shards; it cannot be changed later\n";
    }
    text
}

/// Keys that depend on the machine. `data`: the absolute path of `--data`, which means the same as for a start.
pub(super) fn folders(kind: Kind, data: Option<&str>) -> String {
    match data {
        Some(dir) => {
            // A JSON string is valid YAML, whatever the path contains.
            let dir = serde_json::Value::from(dir);
            format!("\nrootDir: {dir}\ndataDir: {dir}\n")
        }
        None if kind == Kind::Package => PACKAGE_KEYS.to_owned(),
        None => String::new(),
    }
}

fn random_hex() -> Result<String, InitError> {
    let mut bytes = [0; SECRET_BYTES];
    getrandom::fill(&mut bytes).map_err(InitError::Random)?;
    Ok(bytes.map(|byte| format!("{byte:02x}")).concat())
}
