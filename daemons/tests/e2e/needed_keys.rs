//! A request that has no effect because a key is off names the key in the log, the status and the manager.
//! `cluster::problems` shows this for several nodes.

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use wk_testkit::client::{Client, Login};
use wk_testkit::http::Api;
use wk_testkit::manager::ManagerSession;
use wk_testkit::node::{Node, NodeOptions};
use wk_testkit::poll::Poller;
use wk_testkit::webhook_sink::WebhookSink;
use wk_wire::Flags;

use crate::expiry;

const KEYS: [&str; 3] = ["retention.enforceExpire", "webhook.mutedUids", "conversation.exact"];

/// Returns the keys of the notes in the status, which must end with 0.
pub(crate) async fn noted_keys(node: &Node) -> anyhow::Result<Vec<String>> {
    let read = async || {
        let status: Value = serde_json::from_str(&node.wkctl_ok(&["status", "-o", "json"]).await?)?;
        ensure!(status.get("problems_error").is_none(), "{status}");
        let notes = status["notes"].as_array().context("notes")?;
        Ok(notes.iter().filter_map(|note| note["key"].as_str()).map(str::to_owned).collect::<Vec<_>>())
    };
    Poller::DEFAULT.retry(read).await
}

/// Waits for a warning about this key, and returns the number of them.
pub(crate) async fn log_count(node: &Node, key: &str) -> anyhow::Result<usize> {
    let count = async || {
        let log = node.wkctl_ok(&["logs", "--level", "warn", "--since", "1h"]).await?;
        let count = log.lines().filter(|line| line.contains("needs a key") && line.contains(key)).count();
        ensure!(count > 0, "{key} is missing in {log}");
        Ok(count)
    };
    Poller::DEFAULT.retry(count).await
}

pub(crate) async fn mute(api: &Api, muted_until: i64) -> anyhow::Result<Value> {
    let request = json!({"uid": "bob", "channel_id": "g", "channel_type": 2, "muted_until": muted_until});
    api.post_ok("/conversations/settings", &request).await
}

async fn set_unread(api: &Api, unread: u32, mark_unread: bool) -> anyhow::Result<Value> {
    let request =
        json!({"uid": "bob", "channel_id": "g", "channel_type": 2, "unread": unread, "mark_unread": mark_unread});
    api.post_ok("/conversations/setUnread", &request).await
}

/// Sends a message with `expire` as a client.
async fn send_expiring(node: &Node, flags: Flags) -> anyhow::Result<()> {
    let mut ann = Client::connect(node.tcp_addr().await?, &Login::new("ann")).await?;
    ann.expire_s = 3_600;
    let client_seq = ann.send_with_flags(flags, "g", 2, "", b"text").await?;
    ensure!(ann.wait_ack(client_seq).await?.reason.is_success());
    Ok(())
}

/// Makes one request for each of the [`KEYS`].
async fn use_all_keys(node: &Node, api: &Api) -> anyhow::Result<()> {
    send_expiring(node, Flags::RED_DOT).await?;
    assert_eq!(mute(api, -1).await?["muted_until"], -1);
    set_unread(api, 0, false).await?;
    assert_eq!(set_unread(api, 1, true).await?, json!({"status": 200}));
    Ok(())
}

#[tokio::test]
async fn request_without_effect_names_its_key_until_the_key_is_on() -> anyhow::Result<()> {
    let sink = WebhookSink::start().await?;
    let extra_yaml = format!("auth: {{users: ['root:eight-letters:*']}}\nwebhook: {{httpAddr: '{}'}}\n", sink.url());
    let node = Node::start(&NodeOptions { extra_yaml }).await?;
    let api = node.api().await?;
    api.create_group("g", &["ann", "bob"]).await?;

    // No key would change what these requests do.
    expiry::send(&api, "g", "first", 0).await?;
    expiry::send(&api, "g", "second", 0).await?;
    send_expiring(&node, Flags::NO_PERSIST).await?;
    mute(&api, 0).await?;
    mute(&api, 1_000_000_000).await?;
    set_unread(&api, 1, true).await?;
    set_unread(&api, 2, false).await?;
    assert_eq!(noted_keys(&node).await?, [""; 0]);

    use_all_keys(&node, &api).await?;
    use_all_keys(&node, &api).await?;
    assert_eq!(noted_keys(&node).await?, KEYS);
    assert_eq!(api.get("/readyz").await?.0, 200);
    let status = node.wkctl_ok(&["status"]).await?;
    assert!(status.contains("\n  note: mark_unread is ignored\n"), "{status}");
    let manager = ManagerSession::sign_in(&node, "root", "eight-letters").await?.context("root")?;
    for key in KEYS {
        let advice = format!("{key}: true");
        assert!(status.contains(&advice), "{status}");
        assert_eq!(log_count(&node, key).await?, 1, "{key}");
        for language in ["en", "zh-CN"] {
            let is_shown = async || Ok(manager.get_in(language, "/web/").await?.contains(&advice));
            Poller::DEFAULT.until_true(&advice, is_shown).await?;
        }
    }

    // A restart ends the note, and the next request brings it back.
    node.kill_and_wait_ready("cluster@0").await?;
    node.wait_state("ready").await?;
    assert_eq!(noted_keys(&node).await?, KEYS[1..]);
    expiry::send(&api, "g", "from the backend", 3_600).await?;
    assert_eq!(noted_keys(&node).await?, KEYS);

    let file = node.dir().join("wukongim.yaml");
    let all_on = format!("{}conversation: {{exact: true}}\nwebhook: {{mutedUids: true, ", expiry::ENFORCE);
    std::fs::write(&file, std::fs::read_to_string(&file)?.replace("webhook: {", &all_on))?;
    node.wkctl_ok(&["reload", "--apply"]).await?;
    use_all_keys(&node, &node.api().await?).await?;
    assert_eq!(noted_keys(&node).await?, [""; 0]);
    Ok(())
}
