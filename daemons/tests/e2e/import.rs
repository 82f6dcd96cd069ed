//! `wkctl import`: moves users from an original server to this one, with their tokens, histories and unread messages, while the old server still
//! runs.

use std::collections::BTreeMap;

use anyhow::Context;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use wk_testkit::client::{Client, Login};
use wk_testkit::http::Api;
use wk_testkit::node::{Node, Options};
use wk_testkit::original::Original;
use wk_types::Reason;

const TOKENS: &str = "tokenAuthOn: true";

/// Runs an import to its end. Returns the number of imported entries by kind, and the final state.
async fn import(node: &Node, args: &[&str]) -> anyhow::Result<(BTreeMap<String, u64>, Value)> {
    let args: Vec<&str> = ["import", "-o", "json"].into_iter().chain(args.iter().copied()).collect();
    let text = node.must_wkctl(&args).await.with_context(|| node.story())?;
    let last: Value = serde_json::from_str(text.lines().last().context("no result")?)?;
    let rows = last["rows"].as_array().into_iter().flatten();
    let taken = rows.filter_map(|row| Some((row["what"].as_str()?.to_owned(), row["taken"].as_u64()?))).filter(|(_, count)| *count > 0);
    Ok((taken.collect(), last.clone()))
}

/// Returns a log as every application sees it, read in pages.
async fn log(api: &Api, login_uid: &str, channel_id: &str, kind: u8) -> anyhow::Result<Vec<Value>> {
    let mut all: Vec<Value> = Vec::new();
    loop {
        let start = all.last().map_or(1, |message| message["message_seq"].as_u64().unwrap_or(0) + 1);
        let body = json!({
            "login_uid": login_uid, "channel_id": channel_id, "channel_type": kind, "start_message_seq": start, "end_message_seq": 0,
            "limit": 10, "pull_mode": 1,
        });
        let page = api.must("/channel/messagesync", &body).await?["messages"].as_array().cloned().unwrap_or_default();
        if page.is_empty() {
            return Ok(all);
        }
        all.extend(page);
    }
}

/// Checks that both servers have the same messages. The old server leaves out the flags of the first message in each answer.
async fn same_log(old: &Original, node: &Node, login_uid: &str, channel_id: &str, kind: u8) -> anyhow::Result<usize> {
    let (theirs, ours) =
        (log(&Api::new(old.address())?, login_uid, channel_id, kind).await?, log(&node.api().await?, login_uid, channel_id, kind).await?);
    assert_eq!(theirs.len(), ours.len(), "{channel_id}\n{}", node.story());
    for (theirs, ours) in theirs.iter().zip(&ours) {
        for name in ["message_id", "message_seq", "client_msg_no", "setting", "from_uid", "expire", "timestamp", "payload", "event_meta"] {
            assert_eq!(theirs[name], ours[name], "{name} in {channel_id}: {ours}");
        }
    }
    Ok(ours.len())
}

/// Starts an old server with the recorded test data, plus cases that are missing there: streams, commands, ids with special characters, binary
/// payloads.
async fn original() -> anyhow::Result<Original> {
    let old = Original::start("").await?;
    old.add("user01@user02____cmd", 1, &json!({"from_uid": "user02"}))?;
    old.add("group01____cmd", 2, &json!({"header": {"no_persist": 0, "red_dot": 0, "sync_once": 1}}))?;
    old.add("团队 🎉 a/b?c%20", 2, &json!({"payload": STANDARD.encode([0, 255, 254]), "from_uid": ""}))?;
    old.add("user03@robot", 11, &json!({}))?;
    let events = json!([{"event_key": "main", "status": "closed", "last_msg_event_seq": 2, "snapshot": {"kind": "text", "text": "hello"}}]);
    let meta = json!({
        "has_events": true, "completed": false, "event_version": 2, "last_msg_event_seq": 2, "event_count": 1, "events": events
    });
    old.add("group01", 2, &json!({"setting": 2, "client_msg_no": "stream", "event_meta": meta}))?;
    old.add("group01", 2, &json!({}))?;
    let pair = json!({"uid": "user02", "type": 0, "channel_id": "user01@user02", "channel_type": 1, "readed_to_msg_seq": 12});
    old.change(|data| {
        if let Some(rows) = data["conversations"].as_array_mut() {
            rows.push(pair);
        }
    });
    Ok(old)
}

/// Creates a login with the user's token on the old server.
fn login(data: &Value, uid: &str) -> anyhow::Result<Login> {
    let device = data["devices"].as_array().and_then(|devices| devices.iter().find(|device| device["uid"] == uid)).context("a device")?;
    let device_flag = u8::try_from(device["device_flag"].as_u64().unwrap_or(0))?;
    Ok(Login { token: device["token"].as_str().unwrap_or_default().to_owned(), device_flag, ..Login::new(uid) })
}

#[tokio::test]
async fn users_of_an_original_find_here_what_they_had_there() -> anyhow::Result<()> {
    let (old, node) = (original().await?, Node::start(&Options { extra: TOKENS.to_owned() }).await?);
    let dry = import(&node, &[&old.address(), "--dry-run"]).await?;
    assert!(dry.0.is_empty() && dry.1["end"]["text"].as_str().is_some_and(|text| text.contains("about")), "{}", dry.1);

    let (taken, state) = import(&node, &[&old.address()]).await?;
    let there = |what: &str| state["rows"].as_array().and_then(|rows| rows.iter().find(|row| row["what"] == what)?["there"].as_u64());
    assert_eq!(taken.get("messages").copied(), there("messages"), "{state}");
    assert!(state["left"].to_string().contains("wk.plugin.ai"), "{state}");
    let data = old.data();
    for log in data["logs"].as_array().context("logs")? {
        let (id, kind) = (log["channel_id"].as_str().context("id")?, u8::try_from(log["channel_type"].as_u64().context("type")?)?);
        let (user, channel) = if kind == 1 { id.split_once('@').context("a pair")? } else { ("user01", id) };
        if !id.ends_with("____cmd") || kind != 1 {
            assert_eq!(same_log(&old, &node, user, channel, kind).await?, usize::try_from(log["last_message_seq"].as_u64().unwrap_or(0))?);
        }
    }
    let api = node.api().await?;
    for (path, list) in data["lists"].as_object().context("lists")? {
        let ours: Vec<String> = serde_json::from_str(&api.get(&format!("/cluster/channels/{path}")).await?.1)?;
        let mut theirs: Vec<String> = serde_json::from_value(list.clone())?;
        theirs.sort_unstable();
        assert_eq!(ours, theirs, "{path}");
    }
    assert_eq!(api.get("/user/systemuids").await?.1, r#"["robot"]"#);

    // Data that is only in the metadata log of the old server.
    let mut silenced = Client::connect(node.tcp().await?, &login(&data, "user12")?).await?;
    let seq = silenced.send("user01", 1, "", b"hi").await?;
    assert_eq!(silenced.ack(seq).await?.reason, Reason::SEND_BAN);
    let shown = api.must("/conversation/sync", &json!({"uid": "user03", "msg_count": 1})).await?;
    assert!(!shown.to_string().contains("group03") && shown.to_string().contains("group01"), "{shown}");

    // The unread messages are those of the old server, and a login needs the old token.
    for uid in ["user02", "user05"] {
        let unread = api.must("/conversation/sync", &json!({"uid": uid, "msg_count": 1})).await?;
        let theirs = Api::new(old.address())?.must("/conversation/sync", &json!({"uid": uid})).await?;
        for there in theirs.as_array().filter(|rows| !rows.is_empty()).context("conversations")? {
            let here = unread.as_array().into_iter().flatten().find(|row| row["channel_id"] == there["channel_id"]);
            assert_eq!(here.map(|row| &row["unread"]), Some(&there["unread"]), "{unread}");
        }
    }
    let old_token = login(&data, "with space")?;
    Client::connect(node.tcp().await?, &old_token).await?;
    assert!(Client::connect(node.tcp().await?, &Login { token: "another".to_owned(), ..old_token }).await.is_err());
    Ok(())
}

#[tokio::test]
async fn a_later_import_takes_only_what_is_new() -> anyhow::Result<()> {
    let (old, node) = (original().await?, Node::start(&Options { extra: TOKENS.to_owned() }).await?);
    import(&node, &[&old.address()]).await?;
    assert_eq!(import(&node, &[&old.address()]).await?.0, BTreeMap::new());

    let api = node.api().await?;
    // Changes on the new server are kept, because clients may already use it.
    api.token("user01", "newer", 1).await?;
    for _ in 0..5 {
        old.add("group01", 2, &json!({}))?;
    }
    old.change(|data| data["lists"]["group02/2/subscribers"] = json!(["user02"]));
    // Log the change in the slot that the old server sometimes omits from its answers.
    old.log(1, "CMDRemoveSubscribers", &json!({"channelId": "group02", "channelType": 2, "uids": ["user03"]}))?;
    let before = old.requests("");
    let (taken, state) = import(&node, &[&old.address()]).await?;
    assert_eq!(taken, BTreeMap::from([("messages".to_owned(), 5)]), "{state}");
    assert!(old.requests("") < before + 60, "only what is new is asked for");
    assert_eq!(same_log(&old, &node, "user01", "group01", 2).await?, 47);
    assert_eq!(api.get("/cluster/channels/group02/2/subscribers").await?.1, r#"["user02"]"#);
    Client::connect(node.tcp().await?, &Login { token: "newer".to_owned(), device_flag: 1, ..Login::new("user01") }).await?;

    // If an old server does not report changes, all data is compared.
    old.change(|data| data["silent"] = true.into());
    old.add("group01", 2, &json!({}))?;
    assert_eq!(import(&node, &[&old.address()]).await?.0, BTreeMap::from([("messages".to_owned(), 1)]));

    // Both servers have new messages in the channel, so the import leaves it alone.
    let body = json!({"from_uid": "user01", "channel_id": "group03", "channel_type": 2, "payload": STANDARD.encode("here")});
    api.must("/message/send", &body).await?;
    old.add("group03", 2, &json!({}))?;
    let (taken, state) = import(&node, &[&old.address()]).await?;
    assert!(taken.is_empty() && state["left"].to_string().contains("group03"), "{state}");
    Ok(())
}

#[tokio::test]
async fn held_channels_are_open_after_a_stop() -> anyhow::Result<()> {
    let (old, node) = (original().await?, Node::start(&Options::default()).await?);
    let empty = json!({"channel_id": "no messages yet", "channel_type": 2, "created_at": 1_797_759_311_000_000_000_i64});
    old.change(|data| data["channels"].as_array_mut().into_iter().for_each(|rows| rows.push(empty.clone())));
    let api = node.api().await?;
    let send = |text: &str| json!({"from_uid": "user01", "channel_id": "group01", "channel_type": 2, "payload": STANDARD.encode(text)});
    // The second import finds nothing new.
    let address = old.address();
    for more in [&["--hold"][..], &[], &["--hold"]] {
        import(&node, &[&[&*address][..], more].concat()).await?;
        for channel in ["group01", "no messages yet"].into_iter().filter(|_| !more.is_empty()) {
            let mut early = send("too early");
            early["channel_id"] = channel.into();
            let (status, answer) = api.post("/message/send", &early).await?;
            assert!(status == 400 && answer.to_string().contains("wkctl import"), "{channel}: {answer}");
        }
    }
    let is_told = async || Ok::<_, anyhow::Error>(node.must_wkctl(&["status", "-o", "json"]).await?.contains("left channels closed"));
    wk_testkit::until("a notice", async || Ok(is_told().await?.then_some(()))).await?;
    node.must_wkctl(&["import", "--stop"]).await?;
    assert!(!is_told().await?);
    api.must("/message/send", &send("now")).await?;
    assert_eq!(log(&api, "user01", "group01", 2).await?.last().context("a message")?["message_seq"], 43);
    Ok(())
}

#[tokio::test]
async fn an_import_goes_on_after_the_death_of_its_process() -> anyhow::Result<()> {
    let (old, node) = (original().await?, Node::start(&Options::default()).await?);
    for _ in 0..1000 {
        old.add("group01", 2, &json!({}))?;
    }
    // Some requests fail and are repeated after a second, which gives time for the kills.
    old.fail_each(20);
    let address = old.address();
    let strikes = async {
        for (instance, path) in [("api@0", "conversations"), ("", "messagesync"), ("cluster@0", "messagesync"), ("api@0", "messagesync")] {
            let before = old.requests(path);
            wk_testkit::until("requests", async || Ok((old.requests(path) > before + 3).then_some(()))).await?;
            if instance.is_empty() { old.die().await? } else { node.kill_and_wait(instance).await? }
        }
        old.fail_each(0);
        anyhow::Ok(())
    };
    let args = [&*address];
    let (imported, struck) = tokio::join!(import(&node, &args), strikes);
    struck?;
    imported?;
    assert_eq!(same_log(&old, &node, "user01", "group01", 2).await?, 1042);
    assert_eq!(same_log(&old, &node, "user01", "user02", 1).await?, 30);
    Ok(())
}

#[tokio::test]
async fn a_stopped_import_goes_on_where_it_has_ended() -> anyhow::Result<()> {
    let (old, node) = (original().await?, Node::start(&Options::default()).await?);
    for _ in 0..500 {
        old.add("group01", 2, &json!({}))?;
    }
    old.fail_each(10);
    let address = old.address();
    let stop = async {
        wk_testkit::until("messages", async || Ok((old.requests("messagesync") > 5).then_some(()))).await?;
        node.must_wkctl(&["import", "--stop"]).await
    };
    let args = ["import", &*address];
    let (imported, stopped) = tokio::join!(node.wkctl(&args), stop);
    stopped?;
    assert_eq!(imported?.status.code(), Some(7));
    old.fail_each(0);
    let users = old.requests("allowlist");
    import(&node, &[&address]).await?;
    assert_eq!(same_log(&old, &node, "user01", "group01", 2).await?, 542);
    assert!(old.requests("allowlist") < users + 10, "users and channels are not asked for again");
    Ok(())
}

#[tokio::test]
async fn what_is_no_old_server_is_told_what_to_do() -> anyhow::Result<()> {
    let options = Options { extra: "retention: {maxAge: 90d, maxCount: 10}".to_owned() };
    let (old, node) = (Original::start("secret").await?, Node::start(&options).await?);
    let address = old.address();
    let clients = node.tcp().await?.to_string();
    let manager = node.address("manager").await?;
    let own = node.address("api").await?;
    let cases: [(&[&str], i32, &str); 6] = [
        (&[&address], 77, "--token"),
        (&[&address, "--token", "wrong"], 77, "--token"),
        (&[&clients], 69, "5001"),
        (&[&manager], 64, "5001"),
        (&[&own], 64, "runs this server already"),
        (&["tcp://old:5100"], 64, "http://old:5001"),
    ];
    for (args, code, words) in cases {
        let args: Vec<&str> = ["import"].into_iter().chain(args.iter().copied()).collect();
        let output = node.wkctl(&args).await?;
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(code), "{args:?}: {text}");
        assert!(text.contains(words), "{args:?}: {text}");
    }
    let plain = format!("{}/", address.trim_start_matches("http://"));
    let state = import(&node, &[&plain, "--token", "secret", "--dry-run"]).await?.1;
    assert!(state["warnings"].to_string().contains("retention"), "{state}");
    let over = state["rows"].as_array().and_then(|rows| rows.iter().find(|row| row["what"].to_string().contains("retention")));
    assert!(over.is_some_and(|row| row["there"].as_u64() > Some(20)), "{state}");
    Ok(())
}
