//! Calls every route of the manager port as a read-only operator who may not read the texts of messages. New routes are included automatically.

use super::users_pages::get;
use super::web::Browser;
use super::*;

/// Payload of all messages of the fakes, in the form of the API.
const TEXT: &str = "aGk=";
/// Token of all users of the fakes.
const TOKEN: &str = "\"secret\"";
const FORBIDDEN: &str = "没有权限";
/// Requests with a body that change nothing.
const QUESTIONS: [&str; 1] = ["/cluster/channel/status"];
/// Requests about the operator's own account, which are always allowed.
const OWN: [&str; 4] = ["/manager/login", "/web/login", "/web/sign-out", "/web/operators/password"];

/// Returns the paths of all routes, with ids of the fake data as parameters. The router exposes its paths only in its `Debug` output.
fn addresses(router: &Router) -> Vec<String> {
    let text = format!("{router:?}");
    let paths = text.split("RouteId(").filter_map(|rest| rest.split_once("): \"")?.1.split('"').next());
    let part = |part: &str| match part {
        "{id}" => "1".to_owned(),
        "{channel_type}" | "{kind}" => "2".to_owned(),
        "{channel_id}" => "g1".to_owned(),
        name if name.starts_with('{') => "u1".to_owned(),
        name => name.to_owned(),
    };
    let mut all: Vec<String> =
        paths.filter(|path| path.starts_with('/')).map(|path| path.split('/').map(part).collect::<Vec<_>>().join("/")).collect();
    all.sort();
    all.dedup();
    all
}

struct Port {
    browser: Browser,
    fake: Arc<Fake>,
    node: Arc<monitor::Node>,
}

impl Port {
    /// Opens the port in a browser where an operator with these rights has signed in. The node has a manager token.
    async fn of(rights: &str) -> (Self, String) {
        let (mut server, node) = monitor::watched("boss");
        let auth = wk_config::Auth { users: vec![wk_config::Secret::new(format!("clerk:clerk:{rights}"))], ..wk_config::Auth::default() };
        server.api.sign_in = Arc::new(SignIn::open(&wk_config::Config { auth, ..operators() }, sentences::in_english));
        let browser = Browser { router: manager(server.api.clone(), Path::new("/nowhere")), ..Browser::new() };
        assert_eq!(browser.sign_in("clerk", "clerk").await.0, 303);
        let (_, _, answer) = browser.ask(Method::POST, "/manager/login", &[], r#"{"username":"clerk","password":"clerk"}"#).await;
        let answer: serde_json::Value = serde_json::from_str(&answer).unwrap();
        let session = format!("Bearer {}", answer["token"].as_str().unwrap());
        (Self { browser, fake: server.fake, node }, session)
    }

    async fn ask(&self, method: &Method, address: &str, session: &str, body: &str) -> (u16, String) {
        let (status, _, text) = self.browser.ask(method.clone(), address, &[("authorization", session)], body).await;
        (status, text)
    }

    fn is_unchanged(&self) -> bool {
        let Fake { commands, sent, tokens, quits, events, .. } = &*self.fake;
        let is_silent = commands.lock().is_empty() && sent.lock().is_empty() && events.lock().is_empty();
        is_silent && tokens.lock().is_empty() && quits.lock().is_empty() && self.node.is_untouched()
    }
}

#[tokio::test]
async fn an_answer_depends_on_who_asks() {
    let ((clerk, session), (boss, all)) = (Port::of("[*:r,texts:none]").await, Port::of("*").await);
    let addresses = addresses(&clerk.browser.router);
    for known in ["/cluster/devices", "/plugin/install", "/plugins/u1/u1", "/web/users/u1", "/metrics/app"] {
        assert!(addresses.iter().any(|address| address == known), "{known} is missing: {addresses:?}");
    }
    let mut texts = 0;
    for address in &addresses {
        let (status, answer) = clerk.ask(&Method::GET, address, &session, "").await;
        assert!(!answer.contains(TOKEN) && !answer.contains(TEXT), "{address} {status}: {answer}");
        let (_, answer) = boss.ask(&Method::GET, address, &all, "").await;
        assert!(!answer.contains(TOKEN), "{address} shows tokens to a caller without the manager token: {answer}");
        texts += usize::from(answer.contains(TEXT));
    }
    assert!(texts > 0, "other operators read messages");
    let (_, _, devices) = clerk.browser.ask(Method::GET, "/cluster/devices", &[("token", "boss")], "").await;
    assert!(devices.contains(TOKEN), "{devices}");
}

#[tokio::test]
async fn who_may_only_look_changes_nothing() {
    let (clerk, session) = Port::of("[*:r,texts:none]").await;
    let form = get(&clerk.browser, "/web/session").await;
    for address in addresses(&clerk.browser.router).iter().filter(|address| !OWN.contains(&address.as_str())) {
        let is_page = address.starts_with("/web");
        for method in [Method::POST, Method::PUT, Method::DELETE, Method::PATCH] {
            let body = if is_page { format!("form={form}&kind=2&id=g1&name=u1") } else { "{}".to_owned() };
            let (status, answer) = clerk.ask(&method, address, &session, &body).await;
            let said = clerk.browser.take("wk_said");
            let refused = if is_page { said.contains("may+not") || said.contains("not+allowed") } else { answer.contains(FORBIDDEN) };
            let is_question = QUESTIONS.contains(&address.as_str()) && method == Method::POST;
            assert!(refused || status == 405 || status == 404 || is_question, "{method} {address}: {status} {said} {answer}");
        }
    }
    assert!(clerk.is_unchanged());
}

/// Without a configured token the business port trusts this machine, but shows no tokens. A plugin cannot send the manager token either.
#[tokio::test]
async fn tokens_are_for_who_shows_the_manager_token() {
    for (configured, given, shown) in [("", "", false), ("", "x", false), ("boss", "boss", true)] {
        let (server, _) = monitor::watched(configured);
        let request = Request::builder().uri("/cluster/devices").header("token", given).body(Body::empty()).unwrap();
        assert_eq!(text(server.call(request).await).await.1.contains(TOKEN), shown, "{configured:?} {given:?}");
    }
    let (server, _) = monitor::watched("boss");
    let request = Request::builder().uri("/cluster/devices").extension(crate::http::auth::FromNode).body(Body::empty()).unwrap();
    let (status, answer) = text(server.call(request).await).await;
    assert!(status == 200 && !answer.contains(TOKEN), "{answer}");
}
