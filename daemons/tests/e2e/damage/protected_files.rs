//! Damage of operators, secrets, the audit log, erasures and plugin settings is repaired from the raft log, or
//! reported. The folder is from release 0.5, and has all of these files.

use std::fs;
use std::os::unix::fs::FileExt as _;

use wk_testkit::damage::FileFault;
use wk_testkit::manager::ManagerSession;
use wk_testkit::node::OLD_DATA_CONFIG;
use wk_testkit::poll::Poller;

use super::*;

const CONFIG: &str = "mode: test\nauth: {users: ['root:eight-letters:*']}\ncluster:\n  nodeId: 251\n";
const ERASURE: &str = "api/erased/9d017e2681b7f31725e1c0fbe2612e89.json";
const FILES: [&str; 6] =
    ["api/operators", "api/password", "api/jwt.secret", "api/ledger", ERASURE, "plugin-host/wk.plugin.assistant.json"];

pub(crate) type Contents = BTreeMap<&'static str, Vec<u8>>;

fn old_dir(name: &str) -> anyhow::Result<tempfile::TempDir> {
    Node::create_dir_with_data(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../cluster/testdata/folder").join(name))
}

fn data_file(node: &Node, name: &str) -> PathBuf {
    node.dir().join("data").join(name)
}

/// Those of [`FILES`] that a node has.
pub(crate) fn read_contents(node: &Node) -> Contents {
    FILES.into_iter().filter_map(|name| Some((name, fs::read(data_file(node, name)).ok()?))).collect()
}

pub(crate) async fn wait_contents(node: &Node, expected: &Contents) -> anyhow::Result<()> {
    let repaired = wait_until("repaired files", async || Ok((read_contents(node) == *expected).then_some(())));
    repaired.await.with_context(|| node.log_tail())
}

pub(crate) fn damage_all(node: &Node, fault: FileFault) -> anyhow::Result<()> {
    read_contents(node).into_keys().try_for_each(|name| Ok(fault.apply(&data_file(node, name))?))
}

/// Fills a file with zeros, and keeps its size and time, as a bad disk does.
fn zero_silently(path: &Path) -> anyhow::Result<()> {
    let file = fs::File::options().write(true).open(path)?;
    let before = file.metadata()?;
    file.write_all_at(&vec![0; before.len().try_into()?], 0)?;
    Ok(file.set_modified(before.modified()?)?)
}

/// Waits until the raft log has all files of both daemons.
async fn wait_migrated(node: &Node) -> anyhow::Result<()> {
    let marker = b".complete\x0010";
    wait_until("two markers in the log", async || {
        let logs = read_files(&node.dir().join(LOG_DIR));
        let markers = logs.values().flat_map(|log| log.windows(marker.len())).filter(|bytes| bytes == marker);
        Ok((markers.count() >= 2).then_some(()))
    })
    .await
}

#[tokio::test]
async fn single_node_repairs_its_files_from_the_log() -> anyhow::Result<()> {
    let options = NodeOptions { extra_yaml: format!("{OLD_DATA_CONFIG}{CONFIG}") };
    let env = [("WK_FAULT_RAISE_AFTER_MS", "100")];
    let mut node = Node::spawn_in(old_dir("v2-features-9-operators")?, None, &options, &env)?;
    node.wait_state("ready").await?;
    let history = node.api().await?.history("ann", "team", 2).await?;
    ensure!(history.iter().any(|message| message["message_seq"] == 301 && message["client_msg_no"] == "large"));
    wait_migrated(&node).await?;
    let root = ManagerSession::sign_in(&node, "root", "eight-letters").await?.context("root")?;
    root.submit("/web/operators/make", "name=ann&password=eight-letters").await?;
    let good = read_contents(&node);
    ensure!(good.len() == FILES.len());

    for fault in [FileFault::Halve, FileFault::Remove, FileFault::FlipBit(400)] {
        damage_all(&node, fault)?;
        wait_contents(&node, &good).await.with_context(|| format!("{fault:?}"))?;
    }
    FILES.iter().try_for_each(|name| zero_silently(&data_file(&node, name)))?;
    wait_contents(&node, &good).await?;
    node.kill_all().await?;
    damage_all(&node, FileFault::Remove)?;
    fs::remove_dir_all(data_file(&node, "plugin-host"))?;
    node.restart().await?;
    wait_contents(&node, &good).await?;
    let ann = ManagerSession::sign_in(&node, "ann", "eight-letters").await?.context("ann")?;
    ensure!(ann.get("/web/ledger").await?.contains("olga"));
    node.wkctl_ok(&["verify"]).await.map(drop)
}

/// The first passwords that the supervisor has shown.
fn shown_passwords(node: &Node) -> anyhow::Result<Vec<String>> {
    let output = fs::read_to_string(node.dir().join("supervisor.out"))?;
    let lines = output.lines().filter_map(|line| line.strip_prefix("sign in to the manager as admin with "));
    Ok(lines.filter_map(|line| line.split(' ').next()).map(str::to_owned).collect())
}

#[tokio::test]
async fn lost_password_and_signing_key_are_not_generated_again() -> anyhow::Result<()> {
    // The node has data before it needs a first password.
    let extra_yaml = "manager:\n  addr: 127.0.0.1:0\n  password: eight-letters".to_owned();
    let mut node = Node::start(&NodeOptions { extra_yaml }).await?;
    node.stop().await?;
    crate::cluster::edit_config(&node, "password: eight-letters", "")?;
    node.restart().await?;
    let password = wait_until("a first password", async || Ok(shown_passwords(&node)?.pop())).await?;
    let session = ManagerSession::sign_in(&node, "admin", &password).await?.context("the first password")?;
    let files = ["api/password", "api/jwt.secret"];
    let read_all = |node: &Node| files.map(|name| fs::read(data_file(node, name)).ok());
    let good = read_all(&node);
    // The change is acknowledged when the log has all files.
    session.submit("/web/operators/make", "name=ann&password=eight-letters").await?;

    for lost in [&["api"][..], &["api/password", "api/.password.sum"], &["api/jwt.secret", "api/.jwt.secret.sum"]] {
        node.stop().await?;
        for path in lost.iter().map(|name| data_file(&node, name)) {
            if path.is_dir() { fs::remove_dir_all(path)? } else { fs::remove_file(path)? }
        }
        node.restart().await?;
        ensure!(read_all(&node) == good, "{lost:?}");
        ensure!(ManagerSession::sign_in(&node, "admin", &password).await?.is_some(), "{lost:?}");
        ensure!(shown_passwords(&node)?.iter().all(|shown| *shown == password), "{lost:?}");
    }
    Ok(())
}

#[tokio::test]
async fn repair_of_the_signing_key_says_how_to_end_all_sessions() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions { extra_yaml: "auth: {users: ['root:eight-letters:*']}".into() }).await?;
    let root = ManagerSession::sign_in(&node, "root", "eight-letters").await?.context("root")?;
    root.submit("/web/operators/make", "name=ann&password=eight-letters").await?;
    let advice = "set a new jwt.secret";
    let is_advised = async || anyhow::Ok(node.wkctl_ok(&["status"]).await?.contains(advice));
    ensure!(!is_advised().await?);

    fs::remove_file(data_file(&node, "api/jwt.secret"))?;
    Poller::DEFAULT.until_true("the note", is_advised).await?;
    node.wkctl_ok(&["restart", "api"]).await?;
    Poller::DEFAULT.until_true("the note after a restart", is_advised).await?;
    let is_shown = async || anyhow::Ok(root.get_in("zh-CN", "/web/").await?.contains("设置新的 jwt.secret"));
    Poller::DEFAULT.until_true("the note in the manager", is_shown).await?;

    crate::cluster::edit_config(
        &node,
        "auth: {users",
        "jwt: {secret: a-key-that-nobody-has-seen-before}\nauth: {users",
    )?;
    node.wkctl_ok(&["reload", "--apply"]).await?;
    ensure!(root.get("/web/").await?.contains(r#"action="/web/login""#), "the session has survived");
    Ok(())
}

#[tokio::test]
async fn damage_without_a_good_copy_is_reported_and_replaces_no_backup() -> anyhow::Result<()> {
    let dir = old_dir("v2-features-9-operators")?;
    let good = read_files(dir.path());
    FILES.iter().try_for_each(|name| zero_silently(&dir.path().join("data").join(name)))?;
    let options = NodeOptions { extra_yaml: format!("{OLD_DATA_CONFIG}{CONFIG}") };
    let mut node = Node::spawn_in(dir, None, &options, &[("WK_FAULT_RAISE_AFTER_MS", "100")])?;
    ensure!(node.wait_started().await?);
    let backups = node.dir().join("backups/");
    let backup = ["backup", path_str(&backups)?, "--keep", "1"];
    let (verified, backed_up) = tokio::try_join!(wkctl(&node, &["verify"]), wkctl(&node, &backup))?;
    ensure!(verified.0 == INCOMPLETE, "{verified:?}");
    // The backup adds a line to the audit log, which is then like one after a power failure.
    ensure!(FILES.iter().all(|name| *name == "api/ledger" || verified.1.contains(name)), "{verified:?}");
    ensure!(backed_up.0 == INCOMPLETE, "{backed_up:?}");
    ensure!(backed_up.1.contains(ERASURE), "{backed_up:?}");
    wait_until("the status", async || Ok(wkctl(&node, &["status"]).await?.1.contains(ERASURE).then_some(()))).await?;
    wait_metric(&node, "wk_cluster_damaged_files{", |line| line.contains("api/password")).await?;
    let api = node.api().await?;
    ensure!(api.get("/user/erase?uid=zoe").await?.0 != 200);
    ensure!(api.get("/readyz").await?.0 == 200);

    FILES
        .map(|name| data_file(&node, name))
        .iter()
        .filter(|file| !file.ends_with("ledger"))
        .try_for_each(|file| fs::write(file, &good[file]))?;
    node.wait_state("ready").await?;
    node.wkctl_ok(&backup).await.map(drop)
}

/// This node was the only one that remained of its cluster, so its log has the files at feature level 9.
#[tokio::test]
async fn member_of_0_5_repairs_files_that_have_no_checksums() -> anyhow::Result<()> {
    let dir = old_dir("v2-features-9-member")?;
    let file = dir.path().join("data/api/jwt.secret");
    let secret = fs::read(&file)?;
    FileFault::FlipBit(0).apply(&file)?;
    let extra_yaml = format!("{OLD_DATA_CONFIG}{CONFIG}  addr: tcp://127.0.0.1:0\n  token: sixteen letters.\n");
    let node = Node::spawn_in(dir, None, &NodeOptions { extra_yaml }, &[])?;
    node.wait_state("ready").await?;
    wait_until("the repair", async || Ok((fs::read(&file)? == secret).then_some(()))).await?;
    fill_groups(&node.api().await?).await
}
