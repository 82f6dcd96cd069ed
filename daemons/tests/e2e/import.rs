//! `wkctl import`: moves users from an original server to this one, with their tokens, histories and unread messages,
//! while the old server still runs.

use std::collections::BTreeMap;

use anyhow::Context;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use wk_testkit::client::{Client, Login};
use wk_testkit::http::Api;
use wk_testkit::node::{Node, NodeOptions};
use wk_testkit::original::FakeOriginal;
use wk_testkit::tokens::STORED_TOKENS_ONLY;
use wk_types::Reason;
use wk_types::channel::person_channel_id;

use crate::cluster::start_three_nodes;

/// Runs an import to its end. Returns the number of imported entries by kind, and the final state.
async fn run_import(node: &Node, args: &[&str]) -> anyhow::Result<(BTreeMap<String, u64>, Value)> {
    let args: Vec<&str> = ["import", "-o", "json"].into_iter().chain(args.iter().copied()).collect();
    let text = node.wkctl_ok(&args).await.with_context(|| node.log_tail())?;
    let final_state: Value = serde_json::from_str(text.lines().last().context("no result")?)?;
    let rows = final_state["rows"].as_array().into_iter().flatten();
    let imported = rows
        .filter_map(|row| Some((row["what"].as_str()?.to_owned(), row["taken"].as_u64()?)))
        .filter(|(_, count)| *count > 0);
    Ok((imported.collect(), final_state.clone()))
}

/// Returns the history of a channel as every application sees it, read in pages.
async fn read_history(api: &Api, login_uid: &str, channel_id: &str, channel_type: u8) -> anyhow::Result<Vec<Value>> {
    let mut messages: Vec<Value> = Vec::new();
    loop {
        let start = messages.last().map_or(1, |message| message["message_seq"].as_u64().unwrap_or(0) + 1);
        let body = json!({
            "login_uid": login_uid, "channel_id": channel_id, "channel_type": channel_type, "start_message_seq": start,
                "end_message_seq": 0,
            "limit": 10, "pull_mode": 1,
        });
        let page =
            api.post_ok("/channel/messagesync", &body).await?["messages"].as_array().cloned().unwrap_or_default();
        if page.is_empty() {
            return Ok(messages);
        }
        messages.extend(page);
    }
}

/// Checks that both servers have the same messages. The old server leaves out the flags of the first message in each
/// answer.
async fn assert_same_history(
    original: &FakeOriginal,
    node: &Node,
    login_uid: &str,
    channel_id: &str,
    channel_type: u8,
) -> anyhow::Result<usize> {
    let expected = read_history(&Api::new(original.url())?, login_uid, channel_id, channel_type).await?;
    let actual = read_history(&node.api().await?, login_uid, channel_id, channel_type).await?;
    assert_eq!(expected.len(), actual.len(), "{channel_id}\n{}", node.log_tail());
    for (expected, actual) in expected.iter().zip(&actual) {
        for name in [
            "message_id",
            "message_seq",
            "client_msg_no",
            "setting",
            "from_uid",
            "expire",
            "timestamp",
            "payload",
            "event_meta",
        ] {
            assert_eq!(expected[name], actual[name], "{name} in {channel_id}: {actual}");
        }
    }
    Ok(actual.len())
}

/// Starts an old server with the recorded test data, plus cases that are missing there: streams, commands, ids with
/// special characters, binary payloads.
async fn start_original() -> anyhow::Result<FakeOriginal> {
    let original = FakeOriginal::start("").await?;
    original.add_message("user01@user02____cmd", 1, &json!({"from_uid": "user02"}))?;
    original.add_message("group01____cmd", 2, &json!({"header": {"no_persist": 0, "red_dot": 0, "sync_once": 1}}))?;
    original.add_message("团队 🎉 a/b?c%20", 2, &json!({"payload": STANDARD.encode([0, 255, 254]), "from_uid": ""}))?;
    original.add_message("user03@robot", 11, &json!({}))?;
    let events = json!([{"event_key": "main", "status": "closed", "last_msg_event_seq": 2,
        "snapshot": {"kind": "text", "text": "hello"}}]);
    let meta = json!({
        "has_events": true, "completed": false, "event_version": 2, "last_msg_event_seq": 2, "event_count": 1,
            "events": events
    });
    original.add_message("group01", 2, &json!({"setting": 2, "client_msg_no": "stream", "event_meta": meta}))?;
    original.add_message("group01", 2, &json!({}))?;
    let conversation =
        json!({"uid": "user02", "type": 0, "channel_id": "user01@user02", "channel_type": 1, "readed_to_msg_seq": 12});
    original.mutate(|data| {
        if let Some(rows) = data["conversations"].as_array_mut() {
            rows.push(conversation);
        }
    });
    Ok(original)
}

/// Creates a login with the user's token on the old server.
fn original_login(data: &Value, uid: &str) -> anyhow::Result<Login> {
    let device = data["devices"]
        .as_array()
        .and_then(|devices| devices.iter().find(|device| device["uid"] == uid))
        .context("a device")?;
    let device_flag = u8::try_from(device["device_flag"].as_u64().unwrap_or(0))?;
    Ok(Login { token: device["token"].as_str().unwrap_or_default().to_owned(), device_flag, ..Login::new(uid) })
}

#[tokio::test]
async fn import_preserves_messages_members_and_tokens() -> anyhow::Result<()> {
    let original = start_original().await?;
    let node = Node::start(&NodeOptions { extra_yaml: STORED_TOKENS_ONLY.to_owned() }).await?;
    let dry_run = run_import(&node, &[&original.url(), "--dry-run"]).await?;
    assert!(dry_run.0.is_empty(), "{}", dry_run.1);
    assert!(dry_run.1["end"]["text"].as_str().is_some_and(|text| text.contains("about")), "{}", dry_run.1);

    let (imported, state) = run_import(&node, &[&original.url()]).await?;
    let source_count = |what: &str| {
        state["rows"].as_array().and_then(|rows| rows.iter().find(|row| row["what"] == what)?["there"].as_u64())
    };
    assert_eq!(imported.get("messages").copied(), source_count("messages"), "{state}");
    assert!(state["left"].to_string().contains("wk.plugin.ai"), "{state}");
    assert_eq!(source_count("members without a token"), Some(1), "only the agent `robot`: {state}");
    let data = original.data();
    for channel_row in data["logs"].as_array().context("logs")? {
        let id = channel_row["channel_id"].as_str().context("id")?;
        let channel_type = u8::try_from(channel_row["channel_type"].as_u64().context("type")?)?;
        let (user, channel) = if channel_type == 1 { id.split_once('@').context("a pair")? } else { ("user01", id) };
        if !id.ends_with("____cmd") || channel_type != 1 {
            assert_eq!(
                assert_same_history(&original, &node, user, channel, channel_type).await?,
                usize::try_from(channel_row["last_message_seq"].as_u64().unwrap_or(0))?
            );
        }
    }
    let api = node.api().await?;
    for (path, list) in data["lists"].as_object().context("lists")? {
        let actual: Vec<String> = serde_json::from_str(&api.get(&format!("/cluster/channels/{path}")).await?.1)?;
        let mut expected: Vec<String> = serde_json::from_value(list.clone())?;
        expected.sort_unstable();
        assert_eq!(actual, expected, "{path}");
    }
    assert_eq!(api.get("/user/systemuids").await?.1, r#"["robot"]"#);

    // Data that is only in the metadata log of the old server.
    let mut muted = Client::connect(node.tcp_addr().await?, &original_login(&data, "user12")?).await?;
    let seq = muted.send("user01", 1, "", b"hi").await?;
    assert_eq!(muted.wait_ack(seq).await?.reason, Reason::SEND_BAN);
    let response = api.post_ok("/conversation/sync", &json!({"uid": "user03", "msg_count": 1})).await?;
    assert!(!response.to_string().contains("group03"), "{response}");
    assert!(response.to_string().contains("group01"), "{response}");

    // The unread messages are those of the old server, and a login needs the old token.
    for uid in ["user02", "user05"] {
        let conversations = api.post_ok("/conversation/sync", &json!({"uid": uid, "msg_count": 1})).await?;
        let expected = Api::new(original.url())?.post_ok("/conversation/sync", &json!({"uid": uid})).await?;
        for original_row in expected.as_array().filter(|rows| !rows.is_empty()).context("conversations")? {
            let imported_row = conversations
                .as_array()
                .into_iter()
                .flatten()
                .find(|row| row["channel_id"] == original_row["channel_id"]);
            assert_eq!(imported_row.map(|row| &row["unread"]), Some(&original_row["unread"]), "{conversations}");
        }
    }
    let old_login = original_login(&data, "with space")?;
    Client::connect(node.tcp_addr().await?, &old_login).await?;
    assert!(
        Client::connect(node.tcp_addr().await?, &Login { token: "another".to_owned(), ..old_login }).await.is_err()
    );
    Ok(())
}

#[tokio::test]
async fn import_counts_the_members_without_a_token() -> anyhow::Result<()> {
    let original = FakeOriginal::start("").await?;
    original.mutate(|data| {
        data["lists"]["group08/2/subscribers"] = json!(["user08", "guest1", "guest2"]);
        data["lists"]["group09/2/subscribers"] = json!(["user09", "guest1"]);
    });
    original.add_message(&person_channel_id("guest3", "user01"), 1, &json!({"from_uid": "guest3"}))?;
    let node = Node::start(&NodeOptions::default()).await?;
    let report = node.wkctl_ok(&["import", &original.url()]).await?;
    assert!(report.contains("warning: members without a token: 3. They cannot log in"), "{report}");
    Ok(())
}

#[tokio::test]
async fn repeated_import_is_incremental() -> anyhow::Result<()> {
    let original = start_original().await?;
    let node = Node::start(&NodeOptions { extra_yaml: STORED_TOKENS_ONLY.to_owned() }).await?;
    run_import(&node, &[&original.url()]).await?;
    assert_eq!(run_import(&node, &[&original.url()]).await?.0, BTreeMap::new());

    let api = node.api().await?;
    // Changes on the new server are kept, because clients may already use it.
    api.set_token("user01", "newer", 1).await?;
    for _ in 0..5 {
        original.add_message("group01", 2, &json!({}))?;
    }
    original.mutate(|data| data["lists"]["group02/2/subscribers"] = json!(["user02"]));
    // Log the change in the slot that the old server sometimes omits from its answers.
    original.add_log_entry(
        1,
        "CMDRemoveSubscribers",
        &json!({"channelId": "group02", "channelType": 2, "uids": ["user03"]}),
    )?;
    let requests_before = original.request_count("");
    let (imported, state) = run_import(&node, &[&original.url()]).await?;
    assert_eq!(imported, BTreeMap::from([("messages".to_owned(), 5)]), "{state}");
    assert!(original.request_count("") < requests_before + 60, "only what is new is asked for");
    assert_eq!(assert_same_history(&original, &node, "user01", "group01", 2).await?, 47);
    let search = json!({"uid": "user01", "channel_id": "group01", "channel_type": 2, "limit": 100});
    assert_eq!(api.post_ok("/message/search", &search).await?["messages"].as_array().map(Vec::len), Some(47));
    assert_eq!(api.get("/cluster/channels/group02/2/subscribers").await?.1, r#"["user02"]"#);
    Client::connect(
        node.tcp_addr().await?,
        &Login { token: "newer".to_owned(), device_flag: 1, ..Login::new("user01") },
    )
    .await?;

    // If an old server does not report changes, all data is compared.
    original.mutate(|data| data["silent"] = true.into());
    original.add_message("group01", 2, &json!({}))?;
    assert_eq!(run_import(&node, &[&original.url()]).await?.0, BTreeMap::from([("messages".to_owned(), 1)]));

    // Both servers have new messages in the channel, so the import leaves it alone.
    let body =
        json!({"from_uid": "user01", "channel_id": "group03", "channel_type": 2, "payload": STANDARD.encode("here")});
    api.post_ok("/message/send", &body).await?;
    original.add_message("group03", 2, &json!({}))?;
    let (imported, state) = run_import(&node, &[&original.url()]).await?;
    assert!(imported.is_empty(), "{state}");
    assert!(state["left"].to_string().contains("group03"), "{state}");
    Ok(())
}

#[tokio::test]
async fn member_removed_between_two_imports_keeps_the_commands_of_the_first() -> anyhow::Result<()> {
    let original = FakeOriginal::start("").await?;
    let node = Node::start(&NodeOptions::default()).await?;
    let api = node.api().await?;
    let user = json!({"uid": "user03", "msg_count": 1});
    // Each run brings one more command.
    for (run, (is_member, expected_seqs)) in
        [(true, json!([1])), (false, json!([1])), (false, json!([1])), (true, json!([1, 2, 3, 4]))]
            .into_iter()
            .enumerate()
    {
        let members = if is_member { json!(["user02", "user03"]) } else { json!(["user02"]) };
        original.mutate(|data| {
            data["lists"]["group02/2/subscribers"] = members;
            // The old server still has a conversation for the commands, and the user's other conversations change.
            if let Some(rows) = data["conversations"].as_array_mut() {
                for (kind, id) in [(1, "group02____cmd".to_owned()), (0, format!("other{run}"))] {
                    rows.push(json!({"uid": "user03", "type": kind, "channel_id": id, "channel_type": 2,
                        "readed_to_msg_seq": 0}));
                }
            }
        });
        let change = if is_member { "CMDAddSubscribers" } else { "CMDRemoveSubscribers" };
        original.add_log_entry(1, change, &json!({"channelId": "group02", "channelType": 2, "uids": ["user03"]}))?;
        original.add_log_entry(1, "CMDUpdateUser", &json!({"uid": "user03"}))?;
        original.add_message(
            "group02____cmd",
            2,
            &json!({"header": {"no_persist": 0, "red_dot": 0, "sync_once": 1}}),
        )?;
        run_import(&node, &[&original.url()]).await?;

        let commands = api.post_ok("/message/sync", &user).await?;
        let seqs: Vec<_> = commands.as_array().context("commands")?.iter().map(|row| &row["message_seq"]).collect();
        assert_eq!(json!(seqs), expected_seqs, "run {run}: {commands}");
        let chats = api.post_ok("/conversation/channels", &user).await?;
        assert_eq!(chats.to_string().contains("group02"), is_member, "run {run}: {chats}");
    }
    Ok(())
}

#[tokio::test]
async fn import_stop_releases_held_channels() -> anyhow::Result<()> {
    let original = start_original().await?;
    let node = Node::start(&NodeOptions::default()).await?;
    let empty =
        json!({"channel_id": "no messages yet", "channel_type": 2, "created_at": 1_797_759_311_000_000_000_i64});
    original.mutate(|data| data["channels"].as_array_mut().into_iter().for_each(|rows| rows.push(empty.clone())));
    let api = node.api().await?;
    let message_body = |text: &str| {
        json!({"from_uid": "user01", "channel_id": "group01", "channel_type": 2,
        "payload": STANDARD.encode(text)})
    };
    // The second import finds nothing new.
    let address = original.url();
    for extra_args in [&["--hold"][..], &[], &["--hold"]] {
        run_import(&node, &[&[&*address][..], extra_args].concat()).await?;
        for channel in ["group01", "no messages yet"].into_iter().filter(|_| !extra_args.is_empty()) {
            let mut early = message_body("too early");
            early["channel_id"] = channel.into();
            let (status, response) = api.post("/message/send", &early).await?;
            assert_eq!(status, 400, "{channel}: {response}");
            assert!(response.to_string().contains("wkctl import"), "{channel}: {response}");
        }
    }
    let has_hold_warning = async || {
        Ok::<_, anyhow::Error>(node.wkctl_ok(&["status", "-o", "json"]).await?.contains("left channels closed"))
    };
    wk_testkit::wait_until("a notice", async || Ok(has_hold_warning().await?.then_some(()))).await?;
    node.wkctl_ok(&["import", "--stop"]).await?;
    assert!(!has_hold_warning().await?);
    api.post_ok("/message/send", &message_body("now")).await?;
    assert_eq!(read_history(&api, "user01", "group01", 2).await?.last().context("a message")?["message_seq"], 43);
    Ok(())
}

#[tokio::test]
async fn import_resumes_after_process_kills() -> anyhow::Result<()> {
    let original = start_original().await?;
    let node = Node::start(&NodeOptions::default()).await?;
    for _ in 0..1000 {
        original.add_message("group01", 2, &json!({}))?;
    }
    // Some requests fail and are repeated after a second, which gives time for the kills.
    original.fail_every(20);
    let address = original.url();
    let faults = async {
        for (instance, path) in
            [("api@0", "conversations"), ("", "messagesync"), ("cluster@0", "messagesync"), ("api@0", "messagesync")]
        {
            let before = original.request_count(path);
            wk_testkit::wait_until("requests", async || Ok((original.request_count(path) > before + 3).then_some(())))
                .await?;
            if instance.is_empty() {
                original.crash_and_restart().await?
            } else {
                node.kill_and_wait_ready(instance).await?
            }
        }
        original.fail_every(0);
        anyhow::Ok(())
    };
    let args = [&*address];
    let (import_result, fault_result) = tokio::join!(run_import(&node, &args), faults);
    fault_result?;
    import_result?;
    assert_eq!(assert_same_history(&original, &node, "user01", "group01", 2).await?, 1042);
    assert_eq!(assert_same_history(&original, &node, "user01", "user02", 1).await?, 30);
    Ok(())
}

#[tokio::test]
async fn import_waits_for_a_failover() -> anyhow::Result<()> {
    let original = start_original().await?;
    let [mut serving, follower, _third] = start_three_nodes().await?;
    serving.kill_all().await?;
    run_import(&follower, &[&original.url()]).await?;
    assert_eq!(assert_same_history(&original, &follower, "user01", "user02", 1).await?, 30);
    Ok(())
}

#[tokio::test]
async fn stopped_import_resumes_where_it_ended() -> anyhow::Result<()> {
    let original = start_original().await?;
    let node = Node::start(&NodeOptions::default()).await?;
    for _ in 0..500 {
        original.add_message("group01", 2, &json!({}))?;
    }
    original.fail_every(10);
    let address = original.url();
    let stop = async {
        wk_testkit::wait_until("messages", async || Ok((original.request_count("messagesync") > 5).then_some(())))
            .await?;
        node.wkctl_ok(&["import", "--stop"]).await
    };
    let args = ["import", &*address];
    let (import_output, stop_result) = tokio::join!(node.wkctl(&args), stop);
    stop_result?;
    assert_eq!(import_output?.status.code(), Some(7));
    original.fail_every(0);
    let requests_before = original.request_count("allowlist");
    run_import(&node, &[&address]).await?;
    assert_eq!(assert_same_history(&original, &node, "user01", "group01", 2).await?, 542);
    assert!(original.request_count("allowlist") < requests_before + 10, "users and channels are not asked for again");
    Ok(())
}

#[tokio::test]
async fn invalid_import_source_gives_actionable_error() -> anyhow::Result<()> {
    let options = NodeOptions { extra_yaml: "retention: {maxAge: 90d, maxCount: 10}".to_owned() };
    let original = FakeOriginal::start("secret").await?;
    let node = Node::start(&options).await?;
    let address = original.url();
    let tcp_addr = node.tcp_addr().await?.to_string();
    let manager = node.listener_addr("manager").await?;
    let api_addr = node.listener_addr("api").await?;
    let cases: [(&[&str], i32, &str); 6] = [
        (&[&address], 77, "--token"),
        (&[&address, "--token", "wrong"], 77, "--token"),
        (&[&tcp_addr], 69, "5001"),
        (&[&manager], 64, "5001"),
        (&[&api_addr], 64, "runs this server already"),
        (&["tcp://old:5100"], 64, "http://old:5001"),
    ];
    for (args, code, needle) in cases {
        let args: Vec<&str> = ["import"].into_iter().chain(args.iter().copied()).collect();
        let output = node.wkctl(&args).await?;
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(code), "{args:?}: {text}");
        assert!(text.contains(needle), "{args:?}: {text}");
    }
    let schemeless = format!("{}/", address.trim_start_matches("http://"));
    let state = run_import(&node, &[&schemeless, "--token", "secret", "--dry-run"]).await?.1;
    assert!(state["warnings"].to_string().contains("retention"), "{state}");
    let over_retention =
        state["rows"].as_array().and_then(|rows| rows.iter().find(|row| row["what"].to_string().contains("retention")));
    assert!(over_retention.is_some_and(|row| row["there"].as_u64() > Some(20)), "{state}");
    Ok(())
}
