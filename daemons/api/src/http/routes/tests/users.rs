//! Users and system accounts.

use super::*;

#[tokio::test]
async fn token_quit_and_online_status_routes_work() {
    let server = test_server(test_config());
    let token = r#"{"uid":"u1","token":"t","device_flag":1,"device_level":1}"#;
    assert_eq!(server.post("/user/token", token).await, (200, OK_BODY.into()));
    assert_eq!(server.node.tokens.lock()[0].device_flag, 1);
    assert_eq!(server.post("/user/token", r#"{"uid":"banned","token":"t"}"#).await, (200, r#"{"status":19}"#.into()));
    assert_eq!(server.post("/user/device_quit", r#"{"uid":"u1","device_flag":-1}"#).await, (200, OK_BODY.into()));
    assert_eq!(server.node.sign_outs.lock()[0].device_flag, -1);
    assert_eq!(server.post("/user/onlinestatus", "[]").await, (200, OK_BODY.into()));
    let online = r#"[{"uid":"u1","device_flag":1,"online":1},{"uid":"u1","device_flag":2,"online":1},{"uid":"u2","device_flag":0,"online":1}]"#;
    assert_eq!(server.post("/user/onlinestatus", r#"["u1","u2","u3"]"#).await, (200, online.into()));
    server.node.should_fail.store(true, Ordering::Relaxed);
    assert_eq!(server.post("/user/token", token).await.0, 400);
    assert_eq!(server.post("/user/device_quit", "{}").await, (200, OK_BODY.into()));
    assert_eq!(server.post("/user/onlinestatus", r#"["u1"]"#).await, refusal("获取在线状态失败！"));
}

#[tokio::test]
async fn failed_device_quit_returns_503_with_signed_tokens() {
    let mut config = test_config();
    config.clients.secret = vec![wk_config::Secret::new("0123456789abcdef0123456789abcdef")];
    let server = test_server(config);
    server.node.should_fail.store(true, Ordering::Relaxed);
    assert_eq!(server.post("/user/device_quit", r#"{"uid":"u1","device_flag":1}"#).await.0, 503);
}

#[tokio::test]
async fn system_accounts_are_added_removed_and_listed() {
    use pb::command::Change;
    let server = test_server(test_config());
    assert_eq!(server.post("/user/systemuids_add", r#"{"uids":["b","","a","b"]}"#).await, (200, OK_BODY.into()));
    let (owner, key, commands) = server.node.writes.lock().remove(0);
    assert_eq!((owner, key.as_str(), server.node.system_uid_reloads.load(Ordering::Relaxed)), ("channel", "", 1));
    let Some(Change::Add(add)) = &commands[0].change else { unreachable!("{commands:?}") };
    assert_eq!(
        (add.list.as_ref().unwrap().list(), &*add.members),
        (pb::List::SystemUids, &["b".to_owned(), "a".to_owned()][..])
    );
    assert_eq!(server.post("/user/systemuids_remove", r#"{"uids":["a"]}"#).await, (200, OK_BODY.into()));
    assert!(matches!(server.node.writes.lock().remove(0).2[0].change, Some(Change::Remove(_))));
    // Without users in the request nothing is written.
    assert_eq!(server.post("/user/systemuids_add", "{}").await, (200, OK_BODY.into()));
    assert!(server.node.writes.lock().is_empty());
    assert_eq!(server.get("/user/systemuids").await, (200, r#"["u1","u2"]"#.into()));
    server.node.should_fail.store(true, Ordering::Relaxed);
    assert_eq!(server.post("/user/systemuids_add", r#"{"uids":["a"]}"#).await, refusal("添加系统账号失败！"));
    assert_eq!(server.post("/user/systemuids_remove", "{}").await, refusal("移除系统账号从缓存失败！"));
    assert_eq!(server.get("/user/systemuids").await, refusal("获取系统账号失败！"));
}

#[tokio::test]
async fn ban_and_mute_are_stored_with_expiry() {
    let (server, _) = admin::server_with_admin("");
    let take_written_row = |server: &TestServer| {
        let (owner, uid, commands) = server.node.writes.lock().remove(0);
        assert_eq!((owner, uid.as_str()), ("user", "u1"));
        let Some(pb::command::Change::Put(put)) = &commands[0].change else { unreachable!("{commands:?}") };
        server.node.rows.lock().insert((uid, 1), put.value.clone());
        pb::ChannelInfoRow::decode(&*put.value).unwrap()
    };
    let before_ms = wk_os::clock::unix_ms();
    assert_eq!(
        server.post("/user/ban", r#"{"uid":"u1","seconds":86400,"reason":"spam"}"#).await,
        (200, OK_BODY.into())
    );
    let ban = take_written_row(&server).banned.unwrap();
    assert!(ban.until_ms >= before_ms + 86_400_000, "{ban:?}");
    assert_eq!(ban.reason, "spam", "{ban:?}");
    assert!(ban.by.is_empty(), "{ban:?}");
    assert_eq!(server.post("/user/mute", r#"{"uid":"u1"}"#).await, (200, OK_BODY.into()));
    let banned_and_muted = take_written_row(&server);
    assert!(banned_and_muted.ban);
    assert!(banned_and_muted.send_ban);
    assert!(banned_and_muted.banned == Some(ban));
    assert_eq!(banned_and_muted.muted.unwrap().until_ms, 0);
    assert_eq!(server.post("/user/unban", r#"{"uid":"u1"}"#).await, (200, OK_BODY.into()));
    let muted = take_written_row(&server);
    assert!(!muted.ban);
    assert!(muted.banned.is_none());
    assert!(muted.send_ban);
    // The route of the original replaces the whole row, and has no end time.
    assert_eq!(
        server.post("/channel/info", r#"{"channel_id":"u1","channel_type":1,"ban":1}"#).await,
        (200, OK_BODY.into())
    );
    let legacy_row = take_written_row(&server);
    assert!(legacy_row.ban);
    assert!(legacy_row.banned.is_none());
    assert!(!legacy_row.send_ban);
    assert!(legacy_row.without_expired(i64::MAX).ban);
    for (path, invalid, expected) in [
        ("/user/ban", r#"{"uid":"u1","second":5}"#, "did you mean seconds?"),
        ("/user/ban", r#"{"uid":"u1","seconds":0}"#, "leave it out"),
        ("/user/mute", r#"{"uid":"u1","seconds":"60"}"#, "seconds: expected a whole number"),
        ("/user/unban", r#"{"uid":"u1","reason":"x"}"#, "unknown name"),
        ("/user/unmute", r#"{}"#, "uid不能为空"),
        ("/user/ban?uid=u1", r#"{"uid":"u1"}"#, "belongs in the body"),
    ] {
        let (status, text) = server.post(path, invalid).await;
        assert_eq!(status, 400, "{path} {invalid}: {text}");
        assert!(text.contains(expected), "{path} {invalid}: {text}");
    }
    assert!(server.node.writes.lock().is_empty());
    let (status, bans) = server.get("/user/bans").await;
    assert_eq!(status, 200, "the only ban here is that of a channel: {bans}");
    assert!(bans.starts_with(r#"{"status":200,"bans":[]"#), "the only ban here is that of a channel: {bans}");
    assert_eq!((server.get("/user/bans?form=1").await.0, server.get("/user/bans?from=-1").await.0), (400, 400));
}

#[tokio::test]
async fn erase_deletes_user_data_and_keeps_report() {
    let data_dir = tempfile::tempdir().unwrap();
    let (mut server, admin) = admin::server_with_admin("");
    server.api.erasures = Erasures::open(data_dir.path());
    server.router = validated_business_router(server.api.clone());
    for (invalid, expected) in [
        (r#"{}"#, "uid不能为空"),
        (r#"{"uid":""}"#, "uid不能为空"),
        (r#"{"uid":"____system"}"#, "cannot be erased"),
        (r#"{"uids":["u1"]}"#, "did you mean uid?"),
        (r#"{"uid":"u1@u2"}"#, "uid不能包含特殊字符"),
    ] {
        let (status, text) = server.post("/user/erase", invalid).await;
        assert_eq!(status, 400, "{invalid}: {text}");
        assert!(text.contains(expected), "{invalid}: {text}");
    }
    let no_erasure = |uid: &str| {
        (
            200,
            serde_json::to_string(&wk_business::dto::ErasureReport {
                status: 200,
                uid: uid.into(),
                ..Default::default()
            })
            .unwrap(),
        )
    };
    assert_eq!(server.get("/user/erase?uid=u1").await, no_erasure("u1"));
    assert_eq!(server.get("/user/erase").await.0, 400);
    let erasures_task = tokio::spawn(server.api.erasures.clone().run(server.api.erasure_services()));
    let (status, body) = server.post("/user/erase", r#"{"uid":"u1"}"#).await;
    let report: serde_json::Value = serde_json::from_str(&body).unwrap();
    // The fake has two messages of this user in every log: here in a group and in its command log.
    assert_eq!(
        (status, &report["done"], &report["messages"], &report["channels"]),
        (200, &true.into(), &4.into(), &1.into()),
        "{body}"
    );
    assert_eq!((&report["devices"], &report["interrupted"]), (&1.into(), &false.into()), "{body}");
    assert_eq!(server.get("/user/erase?uid=u1").await, (200, body));
    assert_eq!(server.get("/user/erase?uid=U1").await, no_erasure("U1"), "another user");
    assert_eq!(server.node.sign_outs.lock()[0].device_flag, -1);
    let last = server.node.writes.lock().pop().unwrap();
    let deleted =
        |command: &pb::Command| matches!(&command.change, Some(pb::command::Change::Delete(key)) if key.id == "u1");
    assert_eq!((last.0, last.1.as_str(), last.2.iter().filter(|command| deleted(command)).count()), ("user", "u1", 3));
    erasures_task.abort();
    drop(admin);
}
