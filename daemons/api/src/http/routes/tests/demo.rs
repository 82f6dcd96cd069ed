//! Tests what visitors of the chat demo can and cannot do.

use wk_types::demo::make_id;

use super::*;
use crate::demo::Demo;

struct DemoFixture {
    node: Arc<FakeNode>,
    request_gate: RequestGate,
    router: Router,
    demo: Demo,
    _dir: tempfile::TempDir,
}

impl DemoFixture {
    fn new(can_kill: bool) -> Self {
        let server = test_server(test_config());
        let dir = tempfile::tempdir().unwrap();
        let addr = "127.0.0.1:5200".parse().unwrap();
        let config =
            wk_business::config::DemoConfig { addr, allow_kill: can_kill, gateway: addr, needs_proxy_header: false };
        let request_gate = server.api.request_gate.clone();
        let demo = Demo::new(server.api, config, dir.path(), dir.path());
        Self { node: server.node, request_gate, router: demo.clone().router(), demo, _dir: dir }
    }

    async fn request(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
    ) -> (u16, HashMap<String, String>, String) {
        // A proxy on this machine may name its client.
        let peer_addr = axum::extract::ConnectInfo(wk_business::client_info::PeerAddr(([127, 0, 0, 1], 7).into()));
        let mut request = Request::builder().method(method).uri(path).extension(peer_addr);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let response = self.router.clone().oneshot(request.body(Body::empty()).unwrap()).await.unwrap();
        let headers = response
            .headers()
            .iter()
            .map(|(name, value)| (name.to_string(), value.to_str().unwrap().to_owned()))
            .collect();
        let (status, text) = status_and_body(response).await;
        (status, headers, text)
    }

    async fn post(&self, path: &str, body: String) -> (u16, String) {
        status_and_body(
            self.router
                .clone()
                .oneshot(Request::post(format!("/chatdemo/{path}")).body(Body::from(body)).unwrap())
                .await
                .unwrap(),
        )
        .await
    }

    /// Starts a session. Returns its id and key.
    async fn create_session(&self) -> (String, String) {
        let (status, _, text) = self.request(Method::POST, "/chatdemo/session", &[]).await;
        assert_eq!(status, 200, "{text}");
        let response: serde_json::Value = serde_json::from_str(&text).unwrap();
        let field = |name: &str| response[name].as_str().unwrap().to_owned();
        (field("session"), field("key"))
    }
}

#[tokio::test]
async fn session_is_limited_to_its_own_users_and_group() {
    let fixture = DemoFixture::new(false);
    let (id, key) = fixture.create_session().await;
    let (_, other_key) = fixture.create_session().await;
    let tokens: Vec<_> =
        fixture.node.tokens.lock().iter().map(|request| (request.uid.clone(), request.token.clone())).collect();
    assert_eq!(tokens[..2], [(make_id("ann", &id), key.clone()), (make_id("ben", &id), key.clone())]);
    assert!(fixture.node.writes.lock().iter().any(|(_, channel, _)| *channel == make_id("team", &id)));
    assert!(key != other_key);

    for path in ["conversations?who=ann", "history?who=ann&with=ben", "parts"] {
        let path = format!("/chatdemo/{path}");
        assert_eq!(fixture.request(Method::GET, &path, &[]).await.0, 401, "{path}");
        let forged = format!("Bearer {id}.{}", other_key.split_once('.').unwrap().1);
        assert_eq!(fixture.request(Method::GET, &path, &[("authorization", &forged)]).await.0, 401, "{path}");
        let valid = format!("Bearer {key}");
        if path.contains("who") {
            assert_eq!(fixture.request(Method::GET, &path, &[("authorization", &valid)]).await.0, 200, "{path}");
        }
    }
    for peer in ["", "ann", "u1", "____system"] {
        let path = format!("/chatdemo/history?who=ann&with={peer}&key={key}");
        assert_eq!(fixture.request(Method::GET, &path, &[]).await.0, 400, "{peer}");
    }
    // By default visitors cannot kill anything. With the setting they can kill workers only.
    assert_eq!(fixture.request(Method::POST, &format!("/chatdemo/kill?part=worker.push&key={key}"), &[]).await.0, 403);
    assert_eq!(
        fixture.request(Method::POST, &format!("/chatdemo/revive?part=worker.push&key={key}"), &[]).await.0,
        403
    );
    let fixture = DemoFixture::new(true);
    let (_, key) = fixture.create_session().await;
    assert_eq!(fixture.request(Method::POST, &format!("/chatdemo/kill?part=cluster&key={key}"), &[]).await.0, 403);
    assert_eq!(fixture.request(Method::POST, &format!("/chatdemo/revive?part=cluster&key={key}"), &[]).await.0, 403);
}

#[tokio::test]
async fn edit_routes_require_key_and_session_channel() {
    let fixture = DemoFixture::new(false);
    let (_, key) = fixture.create_session().await;
    for route in ["message/update", "channel/messageupdates", "message/readers"] {
        assert_eq!(fixture.post(&format!("{route}?with=ben"), "{}".into()).await.0, 401, "{route}");
        assert_eq!(fixture.post(&format!("{route}?with=u1&key={key}"), "{}".into()).await.0, 400, "{route}");
        let large = " ".repeat(crate::limits::DEMO_FRAME_BYTES_MAX + 1);
        assert_eq!(fixture.post(&format!("{route}?with=ben&key={key}"), large).await.0, 413, "{route}");
    }
    // All messages of the fake node are from `u1`.
    let edit = r#"{"login_uid":"u1","message_id":"101","expected_version":"0","payload":"aG8="}"#;
    let (status, response) = fixture.post(&format!("message/update?with=team&key={key}"), edit.into()).await;
    assert_eq!(status, 403, "{status} {response}");
    assert!(response.contains("not_yours"), "{status} {response}");
    assert!(fixture.node.edits.lock().is_empty(), "{status} {response}");
}

#[tokio::test]
async fn no_session_for_cross_site_request_or_closed_gate() {
    let fixture = DemoFixture::new(false);
    assert_eq!(fixture.request(Method::POST, "/chatdemo/session", &[("sec-fetch-site", "cross-site")]).await.0, 403);
    fixture.request_gate.quiesce();
    assert_eq!(fixture.request(Method::POST, "/chatdemo/session", &[("sec-fetch-site", "same-origin")]).await.0, 503);
    assert!(fixture.node.tokens.lock().is_empty());
}

#[tokio::test]
async fn failed_sessions_are_cleaned_up() {
    let fixture = DemoFixture::new(false);
    fixture.node.should_fail.store(true, Ordering::Relaxed);
    for _ in 0..crate::limits::DEMO_SESSIONS_MAX {
        assert!(fixture.request(Method::POST, "/chatdemo/session", &[]).await.0 >= 400);
    }
    fixture.node.should_fail.store(false, Ordering::Relaxed);
    fixture.demo.remove_expired(wk_os::clock::unix_ms() / 1000).await;
    fixture.create_session().await;
}

#[tokio::test]
async fn sessions_are_limited_per_visitor_and_in_total() {
    let fixture = DemoFixture::new(false);
    let try_create = async |client_ip: &str| {
        let (status, _, text) =
            fixture.request(Method::POST, "/chatdemo/session", &[("x-forwarded-for", client_ip)]).await;
        if status == 200 { String::new() } else { format!("{status} {text}") }
    };
    for host in 0..crate::limits::DEMO_VISITOR_SESSIONS_MAX {
        assert_eq!(try_create(&format!("10.0.0.1, 2001:db8::{host}:1")).await, "");
    }
    assert_eq!(try_create("2001:db8:0:7::1").await, "429 own");
    assert_eq!(try_create("203.0.113.7").await, "");
    for _ in crate::limits::DEMO_VISITOR_SESSIONS_MAX + 1..crate::limits::DEMO_SESSIONS_MAX {
        fixture.create_session().await;
    }
    assert_eq!(try_create("203.0.113.7").await, "429 all");
}

#[tokio::test]
async fn page_allows_gateway_on_the_request_host() {
    let fixture = DemoFixture::new(false);
    let (status, headers, page) = fixture.request(Method::GET, "/chatdemo/", &[("host", "im.example.com:5172")]).await;
    assert_eq!(status, 200, "{page}");
    assert!(page.contains("data-ws=\"ws://im.example.com:5200\""), "{page}");
    assert!(!page.contains("data-try=\"kill\""), "{page}");
    assert!(headers["content-security-policy"].contains("connect-src 'self' ws://im.example.com:5200 "), "{headers:?}");
    let file = page.split("src=\"").nth(1).unwrap().split('"').next().unwrap();
    assert_eq!(fixture.request(Method::GET, file, &[]).await.0, 200, "{file}");
    for (path, status, location) in [("/", 302, "/chatdemo/"), ("/chatdemo", 301, "/chatdemo/"), ("/nothing", 404, "")]
    {
        let (actual_status, headers, _) = fixture.request(Method::GET, path, &[]).await;
        assert_eq!((actual_status, headers.get("location").map_or("", String::as_str)), (status, location), "{path}");
    }
}

#[tokio::test]
async fn expired_session_is_removed_completely() {
    let fixture = DemoFixture::new(false);
    let (id, key) = fixture.create_session().await;
    let ann = make_id("ann", &id);
    let ben = make_id("ben", &id);
    fixture.demo.remove_expired(i64::MAX).await;
    assert_eq!(
        fixture.node.sign_outs.lock().iter().map(|quit| quit.uid.clone()).collect::<Vec<_>>(),
        [ann.clone(), ben]
    );
    let commands = std::mem::take(&mut *fixture.node.writes.lock());
    let rows = commands.into_iter().flat_map(|(_, _, commands)| commands).filter_map(|command| match command.change {
        Some(pb::command::Change::Delete(key)) => Some((key.id.clone(), key.table())),
        _ => None,
    });
    let rows: Vec<_> = rows.collect();
    assert!(rows.contains(&(ann, pb::Table::User)), "{rows:?}");
    assert!(rows.contains(&(make_id("team", &id), pb::Table::ChannelInfo)), "{rows:?}");
    assert_eq!(fixture.request(Method::GET, &format!("/chatdemo/conversations?key={key}"), &[]).await.0, 401);
}
