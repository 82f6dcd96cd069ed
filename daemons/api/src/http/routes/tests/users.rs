//! Users and system accounts.

use super::*;

#[tokio::test]
async fn users() {
    let server = server(config());
    let token = r#"{"uid":"u1","token":"t","device_flag":1,"device_level":1}"#;
    assert_eq!(server.post("/user/token", token).await, (200, OK.into()));
    assert_eq!(server.fake.tokens.lock()[0].device_flag, 1);
    assert_eq!(server.post("/user/token", r#"{"uid":"banned","token":"t"}"#).await, (200, r#"{"status":19}"#.into()));
    assert_eq!(server.post("/user/device_quit", r#"{"uid":"u1","device_flag":-1}"#).await, (200, OK.into()));
    assert_eq!(server.fake.quits.lock()[0].device_flag, -1);
    assert_eq!(server.post("/user/onlinestatus", "[]").await, (200, OK.into()));
    let online =
        r#"[{"uid":"u1","device_flag":1,"online":1},{"uid":"u1","device_flag":2,"online":1},{"uid":"u2","device_flag":0,"online":1}]"#;
    assert_eq!(server.post("/user/onlinestatus", r#"["u1","u2","u3"]"#).await, (200, online.into()));
    server.fake.fails.store(true, Ordering::Relaxed);
    assert_eq!(server.post("/user/token", token).await.0, 400);
    assert_eq!(server.post("/user/device_quit", "{}").await, (200, OK.into()));
    assert_eq!(server.post("/user/onlinestatus", r#"["u1"]"#).await, refusal("获取在线状态失败！"));
}

#[tokio::test]
async fn a_sign_out_that_may_not_be_stored_is_not_confirmed_if_tokens_are_signed() {
    let mut config = config();
    config.clients.secret = vec![wk_config::Secret::new("0123456789abcdef0123456789abcdef")];
    let server = server(config);
    server.fake.fails.store(true, Ordering::Relaxed);
    assert_eq!(server.post("/user/device_quit", r#"{"uid":"u1","device_flag":1}"#).await.0, 503);
}

#[tokio::test]
async fn system_accounts_are_stored_before_the_workers_hear_of_them() {
    use pb::command::Change;
    let server = server(config());
    assert_eq!(server.post("/user/systemuids_add", r#"{"uids":["b","","a","b"]}"#).await, (200, OK.into()));
    let (owner, key, commands) = server.fake.commands.lock().remove(0);
    assert_eq!((owner, key.as_str(), server.fake.reloads.load(Ordering::Relaxed)), ("channel", "", 1));
    let Some(Change::Add(add)) = &commands[0].change else { unreachable!("{commands:?}") };
    assert_eq!((add.list.as_ref().unwrap().list(), &*add.members), (pb::List::SystemUids, &["b".to_owned(), "a".to_owned()][..]));
    assert_eq!(server.post("/user/systemuids_remove", r#"{"uids":["a"]}"#).await, (200, OK.into()));
    assert!(matches!(server.fake.commands.lock().remove(0).2[0].change, Some(Change::Remove(_))));
    // Without users in the request nothing is written.
    assert_eq!(server.post("/user/systemuids_add", "{}").await, (200, OK.into()));
    assert!(server.fake.commands.lock().is_empty());
    assert_eq!(server.get("/user/systemuids").await, (200, r#"["u1","u2"]"#.into()));
    server.fake.fails.store(true, Ordering::Relaxed);
    assert_eq!(server.post("/user/systemuids_add", r#"{"uids":["a"]}"#).await, refusal("添加系统账号失败！"));
    assert_eq!(server.post("/user/systemuids_remove", "{}").await, refusal("移除系统账号从缓存失败！"));
    assert_eq!(server.get("/user/systemuids").await, refusal("获取系统账号失败！"));
}

#[tokio::test]
async fn a_user_is_banned_for_a_time_and_disconnected() {
    let (server, _) = monitor::watched("");
    let row = |server: &Server| {
        let (owner, uid, commands) = server.fake.commands.lock().remove(0);
        assert_eq!((owner, uid.as_str()), ("user", "u1"));
        let Some(pb::command::Change::Put(put)) = &commands[0].change else { unreachable!("{commands:?}") };
        server.fake.rows.lock().insert((uid, 1), put.value.clone());
        pb::ChannelInfoRow::decode(&*put.value).unwrap()
    };
    let before_ms = wk_business::text::unix_ms();
    assert_eq!(server.post("/user/ban", r#"{"uid":"u1","seconds":86400,"reason":"spam"}"#).await, (200, OK.into()));
    let bar = row(&server).banned.unwrap();
    assert!(bar.until_ms >= before_ms + 86_400_000 && bar.reason == "spam" && bar.by.is_empty(), "{bar:?}");
    assert_eq!(server.post("/user/mute", r#"{"uid":"u1"}"#).await, (200, OK.into()));
    let both = row(&server);
    assert!(both.ban && both.send_ban && both.banned == Some(bar) && both.muted.unwrap().until_ms == 0);
    assert_eq!(server.post("/user/unban", r#"{"uid":"u1"}"#).await, (200, OK.into()));
    let muted = row(&server);
    assert!(!muted.ban && muted.banned.is_none() && muted.send_ban);
    // The route of the original replaces the whole row, and has no end time.
    assert_eq!(server.post("/channel/info", r#"{"channel_id":"u1","channel_type":1,"ban":1}"#).await, (200, OK.into()));
    let plain = row(&server);
    assert!(plain.ban && plain.banned.is_none() && !plain.send_ban && plain.at(i64::MAX).ban);
    for (path, odd, word) in [
        ("/user/ban", r#"{"uid":"u1","second":5}"#, "did you mean seconds?"),
        ("/user/ban", r#"{"uid":"u1","seconds":0}"#, "leave it out"),
        ("/user/mute", r#"{"uid":"u1","seconds":"60"}"#, "seconds: expected a whole number"),
        ("/user/unban", r#"{"uid":"u1","reason":"x"}"#, "unknown name"),
        ("/user/unmute", r#"{}"#, "uid不能为空"),
        ("/user/ban?uid=u1", r#"{"uid":"u1"}"#, "it belongs into the body"),
    ] {
        let (status, text) = server.post(path, odd).await;
        assert!(status == 400 && text.contains(word), "{path} {odd}: {text}");
    }
    assert!(server.fake.commands.lock().is_empty());
    let (status, bans) = server.get("/user/bans").await;
    assert!(status == 200 && bans.starts_with(r#"{"status":200,"bans":[]"#), "the only ban here is that of a channel: {bans}");
    assert_eq!((server.get("/user/bans?form=1").await.0, server.get("/user/bans?from=-1").await.0), (400, 400));
}

#[tokio::test]
async fn a_person_is_erased_by_one_call_and_the_proof_stays() {
    let data = tempfile::tempdir().unwrap();
    let (mut server, node) = monitor::watched("");
    server.api.erasures = Erasures::of(data.path());
    server.router = business(server.api.clone());
    for (odd, word) in [
        (r#"{}"#, "uid不能为空"),
        (r#"{"uid":""}"#, "uid不能为空"),
        (r#"{"uid":"____system"}"#, "no person"),
        (r#"{"uids":["u1"]}"#, "did you mean uid?"),
        (r#"{"uid":"u1@u2"}"#, "uid不能包含特殊字符"),
    ] {
        let (status, text) = server.post("/user/erase", odd).await;
        assert!(status == 400 && text.contains(word), "{odd}: {text}");
    }
    let never =
        |uid: &str| (200, serde_json::to_string(&wk_business::dto::Erased { status: 200, uid: uid.into(), ..Default::default() }).unwrap());
    assert_eq!(server.get("/user/erase?uid=u1").await, never("u1"));
    assert_eq!(server.get("/user/erase").await.0, 400);
    let erasing = tokio::spawn(server.api.erasures.clone().run(server.api.erasing()));
    let (status, body) = server.post("/user/erase", r#"{"uid":"u1"}"#).await;
    let proof: serde_json::Value = serde_json::from_str(&body).unwrap();
    // The fake has two messages of this user in every log: here in a group and in its command log.
    assert_eq!((status, &proof["done"], &proof["messages"], &proof["channels"]), (200, &true.into(), &4.into(), &1.into()), "{body}");
    assert_eq!((&proof["devices"], &proof["interrupted"]), (&1.into(), &false.into()), "{body}");
    assert_eq!(server.get("/user/erase?uid=u1").await, (200, body));
    assert_eq!(server.get("/user/erase?uid=U1").await, never("U1"), "another user");
    assert_eq!(server.fake.quits.lock()[0].device_flag, -1);
    let last = server.fake.commands.lock().pop().unwrap();
    let deleted = |command: &pb::Command| matches!(&command.change, Some(pb::command::Change::Delete(key)) if key.id == "u1");
    assert_eq!((last.0, last.1.as_str(), last.2.iter().filter(|command| deleted(command)).count()), ("user", "u1", 3));
    erasing.abort();
    drop(node);
}
