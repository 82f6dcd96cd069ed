//! Operators, the audit log, erasures and plugin settings survive a failover, although their files were not copied.
//! Their damage does not spread.

use wk_testkit::damage::FileFault;
use wk_testkit::manager::ManagerSession;
use wk_testkit::node::{OLD_DATA_CONFIG, bin_dir};

use super::*;
use crate::damage::protected_files::{damage_all, read_contents, wait_contents};

const PASSWORD: &str = "eight-letters";
const PLUGIN_NO: &str = "wk.plugin.assistant";
const IDS: [u16; 3] = [251, 252, 253];
/// Daemons that receive the files of the serving node.
const RECEIVERS: [&str; 2] = ["api", "plugin-host"];

/// Starts three nodes on data that release 0.4 has written, at feature level 8.
async fn start_old_cluster() -> anyhow::Result<[Node; 3]> {
    let ports: Vec<u16> = free_ports().take(3).collect();
    let options = |index: usize, seed: &str| {
        let extra_yaml = format!("  {TOKEN_CONFIG}\n{seed}{OLD_DATA_CONFIG}auth: {{users: ['root:{PASSWORD}:*']}}\n");
        let yaml = node_options(IDS[index], ports[index], &extra_yaml).extra_yaml;
        NodeOptions { extra_yaml: yaml.replace(&format!("slotGroupCount: {SHARD_COUNT}"), "slotGroupCount: 16") }
    };
    let data = Path::new(env!("CARGO_MANIFEST_DIR")).join("../cluster/testdata/folder/v2-features-8");
    let seed = format!("  seed: 251@127.0.0.1:{}\n", ports[0]);
    let first = Node::start_with_data(&data, &options(0, ""), &[]).await?;
    let nodes = [first, Node::start(&options(1, &seed)).await?, Node::start(&options(2, &seed)).await?];
    wait_spread(&nodes[0], &IDS, 16).await?;
    Ok(nodes)
}

async fn plugin_settings(node: &Node) -> anyhow::Result<String> {
    Ok(String::from_utf8(node.wkctl(&["plugin", "configure", PLUGIN_NO]).await?.stdout)?)
}

/// Damages the files of the serving node, which is the first one, and then those of a follower.
async fn check_damage_is_repaired(nodes: [&Node; 3]) -> anyhow::Result<()> {
    let good = read_contents(nodes[0]);
    for (damaged, fault) in [(0, FileFault::Halve), (0, FileFault::Remove), (1, FileFault::FlipBit(400))] {
        for node in nodes {
            wait_contents(node, &good).await?;
        }
        damage_all(nodes[damaged], fault)?;
        wait_contents(nodes[damaged], &good).await?;
        let copies = read_contents(nodes[2]);
        let changed = good.keys().find(|name| copies.get(*name) != good.get(*name));
        ensure!(copies == good, "{fault:?} on node {damaged} has spread to {changed:?}");
    }
    Ok(())
}

#[tokio::test]
async fn old_files_are_migrated_and_no_acknowledged_change_is_lost() -> anyhow::Result<()> {
    let [mut first, second, third] = start_old_cluster().await?;
    let root = ManagerSession::sign_in(&first, "root", PASSWORD).await?.context("root")?;
    for name in ["ann", "eve"] {
        root.submit("/web/operators/make", &format!("name={name}&password={PASSWORD}")).await?;
    }
    first.api().await?.post_ok("/user/erase", &json!({"uid": "early"})).await?;
    let audit_log_file = first.dir().join("data/api/ledger");
    POLL.until_true("the end of the erasure", async || {
        Ok(std::fs::read_to_string(&audit_log_file)?.contains("\"erased\""))
    })
    .await?;
    std::fs::create_dir_all(first.dir().join("plugins"))?;
    std::os::unix::fs::symlink(bin_dir()?.join("wk-assistant"), first.dir().join("plugins/assistant.wkp"))?;
    POLL.until_true("the plugin", async || Ok(plugin_settings(&first).await?.contains("model"))).await?;
    POLL.until_true("copies of the files", async || {
        let has_eve = |node: &&Node| {
            std::fs::read_to_string(node.dir().join("data/api/operators")).is_ok_and(|text| text.contains("eve"))
        };
        Ok([&second, &third].iter().all(has_eve))
    })
    .await?;
    ensure!(first.wkctl_ok(&["nodes", "upgrade"]).await?.contains("12 now, 8 before"));
    // These wait until the log has the files of both daemons.
    first.wkctl_ok(&["plugin", "configure", PLUGIN_NO, "model=the-first-one"]).await?;
    root.submit("/web/operators/make", &format!("name=ben&password={PASSWORD}")).await?;
    check_damage_is_repaired([&first, &second, &third]).await?;

    let receivers = || [&second, &third].into_iter().flat_map(|node| RECEIVERS.map(|daemon| (node, daemon)));
    for (node, daemon) in receivers() {
        node.wkctl_ok(&["stop", daemon, "--force-alone"]).await?;
    }
    root.submit("/web/operators/remove", "name=eve").await?;
    root.submit("/web/users/late/erase", "word=late").await?;
    first.wkctl_ok(&["plugin", "configure", PLUGIN_NO, "model=the-last-one"]).await?;
    first.kill_all().await?;
    for node in [&second, &third] {
        std::fs::remove_dir_all(node.dir().join("data/api/erased"))?;
    }
    for (node, daemon) in receivers() {
        node.wkctl_ok(&["start", daemon]).await?;
    }

    let successor = wait_serving_node([(&second, IDS[1]), (&third, IDS[2])]).await?;
    ensure!(ManagerSession::sign_in(successor, "eve", PASSWORD).await?.is_none(), "a removed operator is back");
    ensure!(ManagerSession::sign_in(successor, "ann", PASSWORD).await?.is_some());
    let root = ManagerSession::sign_in(successor, "root", PASSWORD).await?.context("root")?;
    let audit_log = root.get("/web/ledger").await?;
    ensure!(audit_log.contains("eve was removed"), "{audit_log}");
    for uid in ["early", "late"] {
        let report = successor.api().await?.get(&format!("/user/erase?uid={uid}")).await?.1;
        ensure!(serde_json::from_str::<Value>(&report)?["asked"] != 0, "the erasure of {uid} is lost");
    }
    POLL.until_true("the settings of the plugin", async || {
        Ok(plugin_settings(successor).await?.contains("the-last-one"))
    })
    .await
}
