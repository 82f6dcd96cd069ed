//! A single node with a damaged file: it names the file, serves what it can read, and can be salvaged. For a cluster,
//! see `cluster::repair`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::digest::{SHA512, digest};
use serde_json::{Value, json};
use wk_testkit::client::{Client, Login};
use wk_testkit::damage::{damage_table, read_files};
use wk_testkit::http::Api;
use wk_testkit::node::{Node, NodeOptions};
use wk_testkit::wait_until;
use wk_testkit::webhook_sink::WebhookSink;

use crate::alerts::{ALERT_EVENT, receiver_config};
use crate::backup::{create_backup, list_backups};

mod bad_sectors;
mod every_file;
mod first_start;
mod lost_log;
mod many_files;
pub(crate) mod protected_files;
mod shortages;

pub(crate) const GROUPS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
pub(crate) const MESSAGES_PER_GROUP: u64 = 12;
const STATE_DIR: &str = "data/cluster/data";
const LOG_DIR: &str = "data/raft";
/// In mode `test`, this gives a node the files of a long run: several log files, and compacted table files.
pub(crate) const SMALL_BUFFERS: (&str, &str) = ("WK_FAULT_LOG_BUFFER_BYTES", "65536");
/// Exit code of `wkctl` when something is damaged or missing.
const INCOMPLETE: Option<i32> = Some(5);

/// A payload of 1 KB that cannot be compressed, so that the messages fill many blocks.
fn payload(group: &str, seq: u64) -> String {
    let part = |n| digest(&SHA512, format!("{group} {seq} {n}").as_bytes()).as_ref().to_vec();
    STANDARD.encode((0..16).flat_map(part).collect::<Vec<u8>>())
}

/// Sends a message, and returns the HTTP status.
pub(crate) async fn send(api: &Api, group: &str, seq: u64) -> anyhow::Result<u16> {
    let message = json!({
        "from_uid": "ann", "channel_id": group, "channel_type": 2, "payload": payload(group, seq),
        "client_msg_no": format!("{group} {seq}"),
    });
    Ok(api.post("/message/send", &message).await?.0)
}

pub(crate) async fn fill_groups(api: &Api) -> anyhow::Result<()> {
    for group in GROUPS {
        api.create_group(group, &["ann", "ben"]).await?;
        for seq in 1..=MESSAGES_PER_GROUP {
            ensure!(send(api, group, seq).await? == 200);
        }
    }
    Ok(())
}

/// The sequences of [`fill_groups`] that a group lacks. `None`: the server reports an error.
async fn missing_seqs(api: &Api, group: &str) -> anyhow::Result<Option<Vec<u64>>> {
    let request = json!({
        "login_uid": "ann", "channel_id": group, "channel_type": 2, "start_message_seq": 1, "pull_mode": 1, "limit": 99,
    });
    let (status, page) = api.post("/channel/messagesync", &request).await?;
    ensure!(status == 200 || status == 500, "{status} {page}");
    let Some(messages) = page["messages"].as_array() else { return Ok(None) };
    let has = |seq: u64| messages.iter().any(|m| m["message_seq"] == seq && m["payload"] == payload(group, seq));
    Ok(Some((1..=MESSAGES_PER_GROUP).filter(|seq| !has(*seq)).collect()))
}

/// Checks that each group is complete or fails with a server error, and returns the number of those that fail.
pub(crate) async fn count_unreadable(api: &Api) -> anyhow::Result<usize> {
    let mut count = 0;
    for group in GROUPS {
        let missing = missing_seqs(api, group).await?;
        ensure!(missing.as_ref().is_none_or(Vec::is_empty), "{group} silently lacks {missing:?}");
        count += usize::from(missing.is_none());
    }
    Ok(count)
}

/// Runs `wkctl`, and returns its exit code and all output.
pub(crate) async fn wkctl(node: &Node, args: &[&str]) -> anyhow::Result<(Option<i32>, String)> {
    let output = node.wkctl(args).await?;
    Ok((output.status.code(), String::from_utf8([output.stdout, output.stderr].concat())?))
}

/// Runs `wkctl -o json`, and returns its exit code and result.
async fn wkctl_json(node: &Node, args: &[&str]) -> anyhow::Result<(Option<i32>, Value)> {
    let output = node.wkctl(&[args, &["-o", "json"]].concat()).await?;
    let result = str::from_utf8(&output.stdout)?.lines().last().and_then(|line| serde_json::from_str(line).ok());
    Ok((output.status.code(), result.with_context(|| format!("{output:?}"))?))
}

fn is_write_ahead_log(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "log")
}

fn path_str(path: &Path) -> anyhow::Result<&str> {
    path.to_str().context("a path")
}

/// Restarts the node with a flipped bit in a table file of this column family, and returns that file.
async fn restart_damaged(node: &mut Node, family: &str) -> anyhow::Result<PathBuf> {
    node.stop().await?;
    let file = damage_table(&node.dir().join(STATE_DIR), family)?;
    node.respawn()?;
    ensure!(node.wait_started().await?, "{}", node.log_tail());
    Ok(file)
}

async fn start_filled(extra_yaml: &str) -> anyhow::Result<Node> {
    let node = Node::start(&NodeOptions { extra_yaml: extra_yaml.to_owned() }).await?;
    fill_groups(&node.api().await?).await?;
    Ok(node)
}

/// Like [`start_filled`], with several log files and levels. The last message of the group `late` is only in the newest
/// log file. Also returns its sequence.
async fn start_aged() -> anyhow::Result<(Node, u64)> {
    let options = NodeOptions { extra_yaml: "mode: test\nstorage: {flushEvery: 10m}".into() };
    let node = Node::start_with_env(&options, &[SMALL_BUFFERS]).await?;
    let api = node.api().await?;
    fill_groups(&api).await?;
    api.create_group("late", &["ann"]).await?;
    // RocksDB compacts four files, and a backup flushes.
    let mut seq = 0;
    while seq < 5 {
        seq += 1;
        ensure!(send(&api, "late", seq).await? == 200);
        create_backup(&node, &node.dir().join("backup.tar"), &[]).await?;
    }
    // This one is only in an older log file, even if the next file begins at once.
    seq += 1;
    ensure!(send(&api, "late", seq).await? == 200);
    let newest_before = log_files(&node).pop();
    let mut has_switched = false;
    while !has_switched {
        has_switched = log_files(&node).len() > 1 && log_files(&node).pop() != newest_before;
        seq += 1;
        ensure!(seq < 500, "the log begins no new file");
        ensure!(send(&api, "late", seq).await? == 200);
    }
    Ok((node, seq))
}

/// Files of the write-ahead log, the oldest first.
pub(crate) fn log_files(node: &Node) -> Vec<PathBuf> {
    read_files(&node.dir().join(LOG_DIR)).into_keys().filter(|file| is_write_ahead_log(file)).collect()
}

/// Waits until the output of a command has the damaged file and the remedy.
async fn wait_reported(node: &Node, command: &[&str], file: &Path) -> anyhow::Result<()> {
    let reported = wait_until("a report of the damage", async || {
        let (_, output) = wkctl(node, command).await?;
        Ok((output.contains(path_str(file)?) && output.contains("wkctl salvage")).then_some(()))
    });
    reported.await.with_context(|| format!("{command:?}: {}", node.log_tail()))
}

/// Waits for a line of the metrics that begins with `name`, and satisfies `predicate`.
pub(crate) async fn wait_metric(node: &Node, name: &str, predicate: impl Fn(&str) -> bool) -> anyhow::Result<()> {
    let manager = node.manager_api().await?;
    wait_until(name, async || {
        Ok(manager.get("/metrics").await?.1.lines().any(|line| line.starts_with(name) && predicate(line)).then_some(()))
    })
    .await
}

#[tokio::test]
async fn damaged_read_is_a_server_error_and_is_reported_everywhere() -> anyhow::Result<()> {
    let sink = WebhookSink::start().await?;
    let mut node = start_filled(&receiver_config(&sink)).await?;
    let (code, result) = wkctl_json(&node, &["verify"]).await?;
    ensure!(code == Some(0) && result["intact"] == true && result["bytes"].as_u64() > Some(70_000), "{result}");
    let file = restart_damaged(&mut node, "msg").await?;
    let api = node.api().await?;
    let name = file.file_name().and_then(|name| name.to_str()).context("a name")?;
    ensure!((1..=2).contains(&count_unreadable(&api).await?), "one block has messages of at most two groups");
    for command in [&["status"][..], &["why"], &["why", "cluster"], &["logs", "--level", "error"], &["verify"]] {
        wait_reported(&node, command, &file).await?;
    }
    wait_metric(&node, "wk_cluster_damaged_files{", |line| line.contains(name) && line.ends_with(" 1")).await?;
    // An alert has the text of the manager.
    let parts = ["Stored data are damaged", name, "wkctl salvage"];
    let is_reported = |event: &Value| parts.iter().all(|part| event["text"].to_string().contains(part));
    sink.wait_events(ALERT_EVENT, |events| events.iter().any(is_reported)).await?;
    for group in GROUPS {
        ensure!(send(&api, group, MESSAGES_PER_GROUP + 1).await? == 200, "intact blocks are enough for {group}");
    }
    ensure!(node.instance("cluster@0").await?.restarts == 0);

    // The second flip puts the file back.
    node.stop().await?;
    ensure!(damage_table(&node.dir().join(STATE_DIR), "msg")? == file);
    node.restart().await?;
    ensure!(count_unreadable(&node.api().await?).await? == 0);
    node.wkctl_ok(&["verify"]).await.map(drop)
}

#[tokio::test]
async fn scrub_finds_damage_without_a_read_unless_it_is_off() -> anyhow::Result<()> {
    let (mut off, mut on) = tokio::try_join!(start_filled("storage: {scrubEvery: 0}"), start_filled(""))?;
    on.set_env("WK_STORAGE_SCRUBEVERY", "1s");
    restart_damaged(&mut off, "msg").await?;
    let file = restart_damaged(&mut on, "msg").await?;
    wait_reported(&on, &["status"], &file).await?;
    wait_metric(&on, "wk_cluster_scrub_seconds", |line| !line.ends_with(" 0")).await?;
    wait_metric(&off, "wk_cluster_scrub_seconds", |line| line.ends_with(" 0")).await
}

/// The first to read the block is a compaction, after which RocksDB refuses all writes.
#[tokio::test]
async fn failed_compaction_causes_no_crash_loop() -> anyhow::Result<()> {
    let mut node = start_filled("").await?;
    node.set_env("WK_STORAGE_FLUSHEVERY", "1s");
    let file = restart_damaged(&mut node, "msg").await?;
    let api = node.api().await?;
    let mut seq = MESSAGES_PER_GROUP;
    let mut send_to_all = async || {
        seq += 1;
        for group in GROUPS {
            wait_until("a stored message", async || Ok((send(&api, group, seq).await? == 200).then_some(()))).await?;
        }
        anyhow::Ok(())
    };
    let tables = || read_files(&node.dir().join(STATE_DIR)).into_values().filter(|table| has_messages(table)).count();
    // RocksDB compacts four files.
    let sending = wait_until("ten table files", async || send_to_all().await.map(|()| (tables() >= 10).then_some(())));
    sending.await.with_context(|| node.log_tail())?;
    wait_reported(&node, &["status"], &file).await?;
    ensure!(node.instance("cluster@0").await?.restarts <= 1, "{}", node.log_tail());
    ensure!((1..=2).contains(&count_unreadable(&api).await?));
    Ok(())
}

fn has_messages(table: &[u8]) -> bool {
    table.windows(7).any(|window| window == b"namemsg")
}

/// Appending to a channel reads rows of these column families.
#[tokio::test]
async fn writes_that_need_a_damaged_block_are_refused() -> anyhow::Result<()> {
    let families: [(&str, &[&str]); 3] = [
        ("chan", &["sequences"]),
        ("idx", &["reactions", "mentions", "unread counts", "disappearing messages", "repeated messages"]),
        ("meta", &["tokens", "members", "conversations", "retention limits", "streamed texts", "dead letters"]),
    ];
    for (family, kinds_of_data) in families {
        let mut node = start_filled("").await?;
        let file = restart_damaged(&mut node, family).await?;
        let mut acknowledged = Vec::new();
        for _start in 0..2 {
            let api = node.api().await?;
            for group in GROUPS {
                for seq in [1, MESSAGES_PER_GROUP + 1] {
                    let status = send(&api, group, seq).await?;
                    ensure!(status == 200 || status == 500, "{family}: {status}\n{}", node.log_tail());
                    acknowledged.extend((status == 200).then_some((group, seq)));
                }
            }
            count_unreadable(&api).await.with_context(|| format!("{family}: {}", node.log_tail()))?;
            wait_reported(&node, &["verify"], &file).await?;
            let instances = node.status().await?.instances;
            ensure!(instances.iter().all(|instance| instance.restarts == 0), "{family}: {}", node.log_tail());
            node.stop().await?;
            node.respawn()?;
            ensure!(node.wait_started().await?, "{family}: {}", node.log_tail());
        }
        node.stop().await?;
        let (new, report) = salvage(&node).await?;
        let contents = report["files"][0]["contents"].as_str().context("the contents of the file")?;
        ensure!(kinds_of_data.iter().all(|kind| contents.contains(kind)), "{family}: {report}");
        let salvaged = Node::start_with_data(&new, &NodeOptions::default(), &[]).await?;
        let api = salvaged.api().await?;
        for (group, seq) in acknowledged {
            api.create_group(group, &["ann"]).await?;
            let history = api.history("ann", group, 2).await?;
            ensure!(history.iter().any(|m| m["payload"] == payload(group, seq)), "{family}: {group} lacks {seq}");
        }
    }
    Ok(())
}

/// After a crash, the channel worker reads the messages that were not delivered.
#[tokio::test]
async fn damaged_undelivered_messages_stop_only_their_shards() -> anyhow::Result<()> {
    let mut node = Node::start(&NodeOptions::default()).await?;
    node.wkctl_ok(&["stop", "worker.push", "--force-alone", "--fast"]).await?;
    fill_groups(&node.api().await?).await?;
    // A backup flushes.
    create_backup(&node, &node.dir().join("backup.tar"), &[]).await?;
    node.kill_all().await?;
    let file = damage_table(&node.dir().join(STATE_DIR), "msg")?;
    node.respawn()?;
    ensure!(node.wait_started().await?, "{}", node.log_tail());
    wait_reported(&node, &["status"], &file).await?;

    let api = node.api().await?;
    let mut refused = Vec::new();
    for group in GROUPS {
        let status = send(&api, group, MESSAGES_PER_GROUP + 1).await?;
        ensure!(status == 200 || status == 500, "{status}\n{}", node.log_tail());
        refused.extend((status == 500).then_some(group));
    }
    ensure!((1..GROUPS.len()).contains(&refused.len()), "{refused:?}");

    // The second flip puts the file back.
    ensure!(damage_table(&node.dir().join(STATE_DIR), "msg")? == file);
    for group in refused {
        let is_stored = async || Ok((send(&api, group, MESSAGES_PER_GROUP + 1).await? == 200).then_some(()));
        wait_until("a stored message", is_stored).await.with_context(|| node.log_tail())?;
    }
    ensure!(count_unreadable(&api).await? == 0);
    Ok(())
}

/// Salvages a stopped node, and returns the new data folder and the report.
async fn salvage(node: &Node) -> anyhow::Result<(PathBuf, Value)> {
    let new = node.dir().join("salvaged");
    let config = node.dir().join("wukongim.yaml");
    let before = read_files(&node.dir().join("data"));
    let (code, report) = wkctl_json(node, &["salvage", path_str(&new)?, "--config", path_str(&config)?]).await?;
    ensure!(code == if report["complete"] == true { Some(0) } else { INCOMPLETE }, "{code:?} {report}");
    ensure!(read_files(&node.dir().join("data")) == before, "the old folder has changed");
    Ok((new, report))
}

/// The missing sequences of all groups that lack some.
async fn all_missing_seqs(api: &Api) -> anyhow::Result<BTreeMap<String, Vec<u64>>> {
    let mut all = BTreeMap::new();
    for group in GROUPS {
        let missing = missing_seqs(api, group).await?.context("a server error")?;
        all.extend((!missing.is_empty()).then(|| (group.to_owned(), missing)));
    }
    Ok(all)
}

#[tokio::test]
async fn salvage_saves_what_is_readable_and_reports_the_rest() -> anyhow::Result<()> {
    let mut node = start_filled("").await?;
    let file = restart_damaged(&mut node, "msg").await?;
    let config = node.dir().join("wukongim.yaml");
    let refused =
        wkctl(&node, &["salvage", path_str(&node.dir().join("new"))?, "--config", path_str(&config)?]).await?;
    ensure!(refused.0 == Some(75), "the node runs: {refused:?}");
    let only_in_log = MESSAGES_PER_GROUP + 1;
    ensure!(send(&node.api().await?, "a", only_in_log).await? == 200);
    node.kill_all().await?;

    let (new, report) = salvage(&node).await?;
    ensure!(report["files"][0]["path"] == path_str(&file)? && report["files"][0]["blocks"] == 1, "{report}");
    let mut reported = BTreeMap::new();
    for channel in report["channels"].as_array().context("channels")? {
        let ranges: Vec<[u64; 2]> = serde_json::from_value(channel["missing"].clone())?;
        let seqs: Vec<u64> = ranges.into_iter().flat_map(|[first, last]| first..=last).collect();
        reported.insert(channel["channel_id"].as_str().context("an id")?.to_owned(), seqs);
    }
    let node = Node::start_with_data(&new, &NodeOptions::default(), &[]).await?;
    let api = node.api().await?;
    ensure!(all_missing_seqs(&api).await? == reported, "{report}");
    ensure!(report["lost_messages"].as_u64().is_some_and(|lost| (1..=5).contains(&lost)), "one block: {report}");
    ensure!(api.history("ann", "a", 2).await?.last().is_some_and(|m| m["payload"] == payload("a", only_in_log)));
    let mut ben = Client::connect(node.tcp_addr().await?, &Login::new("ben")).await?;
    ensure!(send(&api, "b", 99).await? == 200);
    let next = loop {
        match ben.next_message().await? {
            message if STANDARD.encode(&message.payload) == payload("b", 99) => break message.message_seq,
            _ => {}
        }
    };
    ensure!(next > only_in_log, "sequences skip those that may be lost: {next}");
    node.wkctl_ok(&["verify"]).await.map(drop)
}

#[tokio::test]
async fn backup_of_damaged_data_fails_unless_it_is_a_rescue() -> anyhow::Result<()> {
    let mut node = start_filled("").await?;
    let dir = node.dir().join("backups/");
    create_backup(&node, &dir, &[]).await?;
    let good = list_backups(&dir)?;
    let last_backup_file = node.dir().join("data/cluster/backed-up");
    let last_backup = std::fs::read(&last_backup_file)?;
    let file = restart_damaged(&mut node, "msg").await?;

    let backup = ["backup", path_str(&dir)?, "--keep", "1"];
    let (code, output) = wkctl(&node, &backup).await?;
    ensure!(code == INCOMPLETE && output.contains(path_str(&file)?) && output.contains("--rescue"), "{output}");
    ensure!(list_backups(&dir)? == good);

    let (code, output) = wkctl(&node, &[&backup[..], &["--rescue"]].concat()).await?;
    let (kept, new): (Vec<_>, Vec<_>) = list_backups(&dir)?.into_iter().partition(|path| good.contains(path));
    ensure!(code == INCOMPLETE && kept == good && new.len() == 1, "{output}");
    ensure!(std::fs::read(&last_backup_file)? == last_backup, "a rescue counts as the last backup");
    let rescue = path_str(&new[0])?;
    let target = node.dir().join("restored");
    let restore = ["restore", rescue, "--data", path_str(&target)?];
    node.stop().await?;
    for command in [&["restore", "--check", rescue][..], &restore] {
        let (code, output) = wkctl(&node, command).await?;
        ensure!(code == INCOMPLETE && output.contains("damaged") && !target.exists(), "{output}");
    }
    let (code, output) = wkctl(&node, &[&restore[..], &["--salvage"]].concat()).await?;
    ensure!(code == INCOMPLETE, "{output}");
    let restored = Node::start_with_data(&target, &NodeOptions::default(), &[]).await?;
    let missing = all_missing_seqs(&restored.api().await?).await?;
    ensure!((1..=5).contains(&missing.values().flatten().count()), "one block: {missing:?}");
    Ok(())
}
