//! Tests what visitors of the chat demo can and cannot do.

use wk_types::demo::name;

use super::*;
use crate::demo::Demo;

struct Visitor {
    fake: Arc<Fake>,
    gate: Gate,
    router: Router,
    demo: Demo,
    _folder: tempfile::TempDir,
}

impl Visitor {
    fn new(kill: bool) -> Self {
        let (server, folder) = (server(config()), tempfile::tempdir().unwrap());
        let addr = "127.0.0.1:5200".parse().unwrap();
        let config = wk_business::config::Demo { addr, kill, gateway: addr, proxied: false };
        let gate = server.api.gate.clone();
        let demo = Demo::new(server.api, config, folder.path(), folder.path());
        Self { fake: server.fake, gate, router: demo.clone().router(), demo, _folder: folder }
    }

    async fn ask(&self, method: Method, path: &str, headers: &[(&str, &str)]) -> (u16, HashMap<String, String>, String) {
        // A proxy on this machine may name its client.
        let peer = axum::extract::ConnectInfo(wk_business::client::Peer(([127, 0, 0, 1], 7).into()));
        let mut request = Request::builder().method(method).uri(path).extension(peer);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let response = self.router.clone().oneshot(request.body(Body::empty()).unwrap()).await.unwrap();
        let headers = response.headers().iter().map(|(name, value)| (name.to_string(), value.to_str().unwrap().to_owned())).collect();
        let (status, text) = text(response).await;
        (status, headers, text)
    }

    async fn post(&self, path: &str, body: String) -> (u16, String) {
        text(self.router.clone().oneshot(Request::post(format!("/chatdemo/{path}")).body(Body::from(body)).unwrap()).await.unwrap()).await
    }

    /// Starts a session. Returns its id and key.
    async fn begin(&self) -> (String, String) {
        let (status, _, text) = self.ask(Method::POST, "/chatdemo/session", &[]).await;
        assert_eq!(status, 200, "{text}");
        let answer: serde_json::Value = serde_json::from_str(&text).unwrap();
        let field = |name: &str| answer[name].as_str().unwrap().to_owned();
        (field("session"), field("key"))
    }
}

#[tokio::test]
async fn a_visitor_gets_two_users_and_a_group_and_reaches_only_them() {
    let visitor = Visitor::new(false);
    let ((id, key), (_, other)) = (visitor.begin().await, visitor.begin().await);
    let tokens: Vec<_> = visitor.fake.tokens.lock().iter().map(|request| (request.uid.clone(), request.token.clone())).collect();
    assert_eq!(tokens[..2], [(name("ann", &id), key.clone()), (name("ben", &id), key.clone())]);
    assert!(visitor.fake.commands.lock().iter().any(|(_, channel, _)| *channel == name("team", &id)));
    assert!(key != other);

    for path in ["conversations?who=ann", "history?who=ann&with=ben", "parts"] {
        let path = format!("/chatdemo/{path}");
        assert_eq!(visitor.ask(Method::GET, &path, &[]).await.0, 401, "{path}");
        let forged = format!("Bearer {id}.{}", other.split_once('.').unwrap().1);
        assert_eq!(visitor.ask(Method::GET, &path, &[("authorization", &forged)]).await.0, 401, "{path}");
        let own = format!("Bearer {key}");
        if path.contains("who") {
            assert_eq!(visitor.ask(Method::GET, &path, &[("authorization", &own)]).await.0, 200, "{path}");
        }
    }
    for with in ["", "ann", "u1", "____system"] {
        let path = format!("/chatdemo/history?who=ann&with={with}&key={key}");
        assert_eq!(visitor.ask(Method::GET, &path, &[]).await.0, 400, "{with}");
    }
    // By default visitors cannot kill anything. With the setting they can kill workers only.
    assert_eq!(visitor.ask(Method::POST, &format!("/chatdemo/kill?part=worker.push&key={key}"), &[]).await.0, 403);
    assert_eq!(visitor.ask(Method::POST, &format!("/chatdemo/revive?part=worker.push&key={key}"), &[]).await.0, 403);
    let visitor = Visitor::new(true);
    let (_, key) = visitor.begin().await;
    assert_eq!(visitor.ask(Method::POST, &format!("/chatdemo/kill?part=cluster&key={key}"), &[]).await.0, 403);
    assert_eq!(visitor.ask(Method::POST, &format!("/chatdemo/revive?part=cluster&key={key}"), &[]).await.0, 403);
}

#[tokio::test]
async fn edits_and_readers_need_the_key_and_a_channel_of_the_session() {
    let visitor = Visitor::new(false);
    let (_, key) = visitor.begin().await;
    for route in ["message/update", "channel/messageupdates", "message/readers"] {
        assert_eq!(visitor.post(&format!("{route}?with=ben"), "{}".into()).await.0, 401, "{route}");
        assert_eq!(visitor.post(&format!("{route}?with=u1&key={key}"), "{}".into()).await.0, 400, "{route}");
        let large = " ".repeat(crate::limits::DEMO_FRAME_BYTES_MAX + 1);
        assert_eq!(visitor.post(&format!("{route}?with=ben&key={key}"), large).await.0, 413, "{route}");
    }
    // All messages of the fake node are from `u1`.
    let edit = r#"{"login_uid":"u1","message_id":"101","expected_version":"0","payload":"aG8="}"#;
    let (status, answer) = visitor.post(&format!("message/update?with=team&key={key}"), edit.into()).await;
    assert!(status == 403 && answer.contains("not_yours") && visitor.fake.edits.lock().is_empty(), "{status} {answer}");
}

#[tokio::test]
async fn other_sites_begin_no_sessions_and_a_starting_node_says_later() {
    let visitor = Visitor::new(false);
    assert_eq!(visitor.ask(Method::POST, "/chatdemo/session", &[("sec-fetch-site", "cross-site")]).await.0, 403);
    visitor.gate.quiesce();
    assert_eq!(visitor.ask(Method::POST, "/chatdemo/session", &[("sec-fetch-site", "same-origin")]).await.0, 503);
    assert!(visitor.fake.tokens.lock().is_empty());
}

#[tokio::test]
async fn a_session_that_could_not_be_made_takes_no_place() {
    let visitor = Visitor::new(false);
    visitor.fake.fails.store(true, Ordering::Relaxed);
    for _ in 0..crate::limits::DEMO_SESSIONS_MAX {
        assert!(visitor.ask(Method::POST, "/chatdemo/session", &[]).await.0 >= 400);
    }
    visitor.fake.fails.store(false, Ordering::Relaxed);
    visitor.demo.remove_old(wk_business::text::unix_ms() / 1000).await;
    visitor.begin().await;
}

#[tokio::test]
async fn one_visitor_leaves_room_for_others() {
    let visitor = Visitor::new(false);
    let begin = async |from: &str| {
        let (status, _, text) = visitor.ask(Method::POST, "/chatdemo/session", &[("x-forwarded-for", from)]).await;
        if status == 200 { String::new() } else { format!("{status} {text}") }
    };
    for host in 0..crate::limits::DEMO_SESSIONS_OF_VISITOR {
        assert_eq!(begin(&format!("10.0.0.1, 2001:db8::{host}:1")).await, "");
    }
    assert_eq!(begin("2001:db8:0:7::1").await, "429 own");
    assert_eq!(begin("203.0.113.7").await, "");
    for _ in crate::limits::DEMO_SESSIONS_OF_VISITOR + 1..crate::limits::DEMO_SESSIONS_MAX {
        visitor.begin().await;
    }
    assert_eq!(begin("203.0.113.7").await, "429 all");
}

#[tokio::test]
async fn the_page_may_reach_the_gateway_by_the_name_that_it_came_by() {
    let visitor = Visitor::new(false);
    let (status, headers, page) = visitor.ask(Method::GET, "/chatdemo/", &[("host", "im.example.com:5172")]).await;
    assert!(status == 200 && page.contains("data-ws=\"ws://im.example.com:5200\"") && !page.contains("data-try=\"kill\""), "{page}");
    assert!(headers["content-security-policy"].contains("connect-src 'self' ws://im.example.com:5200 "), "{headers:?}");
    let file = page.split("src=\"").nth(1).unwrap().split('"').next().unwrap();
    assert_eq!(visitor.ask(Method::GET, file, &[]).await.0, 200, "{file}");
    for (path, status, to) in [("/", 302, "/chatdemo/"), ("/chatdemo", 301, "/chatdemo/"), ("/nothing", 404, "")] {
        let (answered, headers, _) = visitor.ask(Method::GET, path, &[]).await;
        assert_eq!((answered, headers.get("location").map_or("", String::as_str)), (status, to), "{path}");
    }
}

#[tokio::test]
async fn an_old_session_leaves_nothing() {
    let visitor = Visitor::new(false);
    let (id, key) = visitor.begin().await;
    let (ann, ben) = (name("ann", &id), name("ben", &id));
    visitor.demo.remove_old(i64::MAX).await;
    assert_eq!(visitor.fake.quits.lock().iter().map(|quit| quit.uid.clone()).collect::<Vec<_>>(), [ann.clone(), ben]);
    let commands = std::mem::take(&mut *visitor.fake.commands.lock());
    let rows = commands.into_iter().flat_map(|(_, _, commands)| commands).filter_map(|command| match command.change {
        Some(pb::command::Change::Delete(key)) => Some((key.id.clone(), key.table())),
        _ => None,
    });
    let rows: Vec<_> = rows.collect();
    assert!(rows.contains(&(ann, pb::Table::User)) && rows.contains(&(name("team", &id), pb::Table::ChannelInfo)), "{rows:?}");
    assert_eq!(visitor.ask(Method::GET, &format!("/chatdemo/conversations?key={key}"), &[]).await.0, 401);
}
