//! Calls every route of the manager port as a read-only operator who may not read the texts of messages. New routes are
//! included automatically.

use super::user_pages::get_page;
use super::web_sessions::Browser;
use super::*;

/// Payload of all messages of the fakes, in the form of the API.
const MESSAGE_PAYLOAD: &str = "aGk=";
/// Token of all users of the fakes.
const USER_TOKEN: &str = "\"secret\"";
const FORBIDDEN: &str = "没有权限";
/// Requests with a body that change nothing.
const READ_ONLY_POST_PATHS: [&str; 1] = ["/cluster/channel/status"];
/// Requests about the operator's own account, which are always allowed.
const SELF_SERVICE_PATHS: [&str; 4] = ["/manager/login", "/web/login", "/web/sign-out", "/web/operators/password"];

/// Returns the paths of all routes, with ids of the fake data as parameters. The router exposes its paths only in its
/// `Debug` output.
fn route_paths(router: &Router) -> Vec<String> {
    let text = format!("{router:?}");
    let paths = text.split("RouteId(").filter_map(|rest| rest.split_once("): \"")?.1.split('"').next());
    let fill_param = |segment: &str| match segment {
        "{id}" => "1".to_owned(),
        "{channel_type}" | "{kind}" => "2".to_owned(),
        "{channel_id}" => "g1".to_owned(),
        name if name.starts_with('{') => "u1".to_owned(),
        name => name.to_owned(),
    };
    let mut resolved: Vec<String> = paths
        .filter(|path| path.starts_with('/'))
        .map(|path| path.split('/').map(fill_param).collect::<Vec<_>>().join("/"))
        .collect();
    resolved.sort();
    resolved.dedup();
    resolved
}

struct ManagerPort {
    browser: Browser,
    node: Arc<FakeNode>,
    admin: Arc<admin::FakeNodeAdmin>,
}

impl ManagerPort {
    /// Opens the port in a browser where an operator with these rights has signed in. The node has a manager token.
    async fn with_rights(rights: &str) -> (Self, String) {
        let (mut server, admin) = admin::server_with_admin("boss");
        let auth = wk_config::Auth { users: vec![wk_config::Secret::new(format!("clerk:clerk:{rights}"))] };
        server.api.authenticator = Arc::new(Authenticator::open(
            &wk_config::Config { auth, ..config_with_operators() },
            action_text::in_english,
        ));
        let browser =
            Browser { router: validated_manager_router(server.api.clone(), Path::new("/nowhere")), ..Browser::new() };
        assert_eq!(browser.sign_in("clerk", "clerk").await.0, 303);
        let (_, _, response) =
            browser.request(Method::POST, "/manager/login", &[], r#"{"username":"clerk","password":"clerk"}"#).await;
        let response: serde_json::Value = serde_json::from_str(&response).unwrap();
        let bearer = format!("Bearer {}", response["token"].as_str().unwrap());
        (Self { browser, node: server.node, admin }, bearer)
    }

    async fn request(&self, method: &Method, path: &str, bearer: &str, body: &str) -> (u16, String) {
        let (status, _, text) = self.browser.request(method.clone(), path, &[("authorization", bearer)], body).await;
        (status, text)
    }

    fn is_unchanged(&self) -> bool {
        let FakeNode { writes, sent_items, tokens, sign_outs, events, .. } = &*self.node;
        let has_no_writes = writes.lock().is_empty() && sent_items.lock().is_empty() && events.lock().is_empty();
        has_no_writes && tokens.lock().is_empty() && sign_outs.lock().is_empty() && self.admin.is_untouched()
    }
}

#[tokio::test]
async fn node_removal_without_manager_token_needs_the_right_node() {
    for (rights, expected) in [("[*:r]", 400), ("[node:rw]", 400), ("*", 200)] {
        let (mut server, _) = admin::server_with_admin("");
        let mut config = config_with_operators();
        config.auth.users = vec![wk_config::Secret::new(format!("clerk:clerk:{rights}"))];
        server.api.authenticator = Arc::new(Authenticator::open(&config, action_text::in_english));
        let port = Browser { router: validated_business_router(server.api.clone()), ..Browser::new() };
        let (_, _, session) =
            port.request(Method::POST, "/manager/login", &[], r#"{"username":"clerk","password":"clerk"}"#).await;
        let session: serde_json::Value = serde_json::from_str(&session).unwrap();
        for (token, expected) in [("", 400), ("wrong", 400), (session["token"].as_str().unwrap(), expected)] {
            let headers = [("authorization", token)];
            let (status, _, text) =
                port.request(Method::POST, "/cluster/nodes/remove", &headers, r#"{"address":"im-5:11110"}"#).await;
            assert_eq!(status, expected, "{rights}: {text}");
        }
    }
}

#[tokio::test]
async fn payloads_and_tokens_are_hidden_without_the_right() {
    let (read_only, bearer) = ManagerPort::with_rights("[*:r,texts:none]").await;
    let (admin, admin_bearer) = ManagerPort::with_rights("*").await;
    let paths = route_paths(&read_only.browser.router);
    for known in ["/cluster/devices", "/plugin/install", "/plugins/u1/u1", "/web/users/u1", "/metrics/app"] {
        assert!(paths.iter().any(|path| path == known), "{known} is missing: {paths:?}");
    }
    let mut payloads_seen = 0;
    for path in &paths {
        let (status, response) = read_only.request(&Method::GET, path, &bearer, "").await;
        assert!(!response.contains(USER_TOKEN), "{path} {status}: {response}");
        assert!(!response.contains(MESSAGE_PAYLOAD), "{path} {status}: {response}");
        let (_, response) = admin.request(&Method::GET, path, &admin_bearer, "").await;
        assert!(
            !response.contains(USER_TOKEN),
            "{path} shows tokens to a caller without the manager token: {response}"
        );
        payloads_seen += usize::from(response.contains(MESSAGE_PAYLOAD));
    }
    assert!(payloads_seen > 0, "other operators read messages");
    let (_, _, devices) = read_only.browser.request(Method::GET, "/cluster/devices", &[("token", "boss")], "").await;
    assert!(devices.contains(USER_TOKEN), "{devices}");
}

#[tokio::test]
async fn read_only_operator_cannot_change_anything() {
    let (read_only, bearer) = ManagerPort::with_rights("[*:r,texts:none]").await;
    let csrf_token = get_page(&read_only.browser, "/web/session").await;
    for path in
        route_paths(&read_only.browser.router).iter().filter(|path| !SELF_SERVICE_PATHS.contains(&path.as_str()))
    {
        let is_page = path.starts_with("/web");
        for method in [Method::POST, Method::PUT, Method::DELETE, Method::PATCH] {
            let body = if is_page { format!("form={csrf_token}&kind=2&id=g1&name=u1") } else { "{}".to_owned() };
            let (status, response) = read_only.request(&method, path, &bearer, &body).await;
            let flash = read_only.browser.take_cookies("wk_said");
            let is_refused = if is_page {
                flash.contains("may+not") || flash.contains("not+allowed")
            } else {
                response.contains(FORBIDDEN)
            };
            let is_read_only = READ_ONLY_POST_PATHS.contains(&path.as_str()) && method == Method::POST;
            assert!(
                is_refused || status == 405 || status == 404 || is_read_only,
                "{method} {path}: {status} {flash} {response}"
            );
        }
    }
    assert!(read_only.is_unchanged());
}

/// Without a configured token the business port trusts this machine, but shows no tokens. A plugin cannot send the
/// manager token either.
#[tokio::test]
async fn user_tokens_require_the_manager_token() {
    for (configured, presented, is_visible) in [("", "", false), ("", "x", false), ("boss", "boss", true)] {
        let (server, _) = admin::server_with_admin(configured);
        let request =
            Request::builder().uri("/cluster/devices").header("token", presented).body(Body::empty()).unwrap();
        assert_eq!(
            status_and_body(server.call(request).await).await.1.contains(USER_TOKEN),
            is_visible,
            "{configured:?} {presented:?}"
        );
    }
    let (server, _) = admin::server_with_admin("boss");
    let request = Request::builder()
        .uri("/cluster/devices")
        .extension(crate::http::auth::InternalRequest)
        .body(Body::empty())
        .unwrap();
    let (status, response) = status_and_body(server.call(request).await).await;
    assert_eq!(status, 200, "{response}");
    assert!(!response.contains(USER_TOKEN), "{response}");
}
