//! The demo's page and its static files.

use askama::Template;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, HeaderValue, Request, StatusCode, header};
use axum::response::{IntoResponse, Response};
use wk_business::text::fnv1a64;
use wk_manager::pages::assets::{Asset, asset, file};
use wk_manager::pages::lang::texts;
use wk_manager::pages::visit::{Look, html};

use super::Demo;

/// Modules import each other by relative paths, so all files are in one folder. Its name changes when a file changes.
const ASSETS: &[Asset] = &[
    asset!("demo/demo.css", "text/css; charset=utf-8"),
    asset!("demo/colours.js", "text/javascript; charset=utf-8"),
    asset!("demo/main.js", "text/javascript; charset=utf-8"),
    asset!("demo/backend.js", "text/javascript; charset=utf-8"),
    asset!("demo/client.js", "text/javascript; charset=utf-8"),
    asset!("demo/own.js", "text/javascript; charset=utf-8"),
    asset!("demo/payloads.js", "text/javascript; charset=utf-8"),
    asset!("demo/person.js", "text/javascript; charset=utf-8"),
    asset!("demo/server.js", "text/javascript; charset=utf-8"),
    asset!("demo/story.js", "text/javascript; charset=utf-8"),
    asset!("demo/talk.js", "text/javascript; charset=utf-8"),
    asset!("demo/texts.js", "text/javascript; charset=utf-8"),
    asset!("demo/view.js", "text/javascript; charset=utf-8"),
];

texts! {
    struct Words;

    demo_title = "Chat demo", "聊天演示";
    demo_lead = "An instant-messaging server, and two people who use it. Write, then take parts of it away.", "一个即时通讯服务器和它的两个用户。先聊天，再拿掉服务器的一部分。";
    demo_lead_quiet = "An instant-messaging server, and two people who use it. Both are real clients; write something.", "一个即时通讯服务器和它的两个用户。两边都是真实的客户端，写点什么吧。";
    manager = "Manager", "管理";
    view = "View", "视图";
    server = "Server", "服务器";
    disconnected = "clients disconnected by the server", "被服务器断开的客户端";
    try_kill = "Kill a worker, then write", "终止一个工作进程，然后发消息";
    try_edit = "Edit a message, then recall it", "编辑一条消息，然后撤回";
    try_readers = "See who has read a message", "查看消息的已读人数";
    try_off = "Write while Ben is offline", "在 Ben 离线时发消息";
    try_ask = "Ask the assistant, watch it stream", "向助手提问，观看流式回答";
    try_phone = "Be Ben on your phone", "在手机上扮演 Ben";
    try_app = "Use it in your app", "用到你的应用里";
    leave_dead = "Leave it dead for 5 s", "保持终止 5 秒";
    story = "The last message while a part was dead", "部分进程终止期间的最后一条消息";
    phone_says = "Point its camera here. Whoever has this picture is Ben until tomorrow.", "用手机相机扫描。拥有此图的人在明天之前都是 Ben。";
    phone_picture = "QR code with the address of this page for Ben", "Ben 页面地址的二维码";
    phone_far = "Set demo.addr to 0.0.0.0:5172 and restart. Then open this page by the address that the machine has in your network: a phone does not reach it by the name in the address bar.",
        "请将 demo.addr 设为 0.0.0.0:5172 并重启，然后用本机在网络中的地址打开此页：手机无法通过地址栏中的名称访问本机。";
    app_says = "This is Ann, with her address and token: run it with Node.js 22 or in the console of a browser, and Ben hears from her.",
        "这就是 Ann，地址和令牌已填好：在 Node.js 22 或浏览器控制台中运行，Ben 就会收到消息。";
    app_next = "The guide docs/app.md builds a chat app in twelve steps, with an SDK:", "指南 docs/app.md 用十二步和一个 SDK 搭建聊天应用：";
    app_docs = "HTTP API", "HTTP API 文档";
    close = "Close", "关闭";
    copy = "Copy", "复制";
    on_the_wire = "On the wire", "通信帧";
    conversations = "Conversations", "会话";
    write_a_message = "Write a message", "写消息";
    send = "Send", "发送";
    full = "The demo has reached its limit of visitors for now. Please come back later.", "试用人数已达上限，请稍后再来。";
    full_of_visitor = "You have reached today's limit of demo sessions. The tabs that are already open continue to work.",
        "你今天打开演示的次数已达上限，无法再新建。已打开的标签页可继续使用。";
    full_disk = "The disk of the server is nearly full, so the demo cannot begin. Free some space, then load the page again.", "服务器磁盘空间不足，演示无法开始。请释放空间后重新加载页面。";
    no_start = "The demo could not start: see the log of the api. Fix the cause, then reload the page.", "演示未能开始：原因见 api 日志。处理后请重新加载页面。";
    waits_for_parts = "is stopped. The demo begins by itself when it runs again.", "已停止。恢复运行后，演示会自动开始。";
    needs_script = "Both people are programs in this page: switch JavaScript on to meet them.", "两个人都是本页中的程序：请启用 JavaScript。";
}

#[derive(Template)]
#[template(path = "demo.html")]
struct DemoPage<'a> {
    t: Words,
    look: &'a Look,
    /// Addresses of the gateway for pages without and with TLS. Empty: the page uses the relay on this port.
    ws: &'a str,
    wss: &'a str,
    manager: &'a str,
    /// Address of the HTTP API's documentation. Empty: the visitor cannot open it.
    docs: &'a str,
    kill: bool,
}

impl DemoPage<'_> {
    fn file(&self, name: &str) -> String {
        format!("/chatdemo/assets/{:x}/{name}", version())
    }
}

/// One version hash for all files.
fn version() -> u64 {
    ASSETS.iter().chain(file("style.css")).fold(0, |mark, asset| mark.rotate_left(1) ^ fnv1a64(asset.bytes))
}

/// Host name or address that the browser has used, without the port. `None`: it has characters that are not safe in a header.
fn host(headers: &HeaderMap) -> Option<&str> {
    let host = headers.get(header::HOST)?.to_str().ok()?;
    let name = host.rsplit_once(':').filter(|(_, port)| port.bytes().all(|b| b.is_ascii_digit())).map_or(host, |(name, _)| name);
    let plain = |b: u8| b.is_ascii_alphanumeric() || b"-._:[]".contains(&b);
    (!name.is_empty() && name.bytes().all(plain)).then_some(name)
}

pub(super) async fn show(State(demo): State<Demo>, request: Request<axum::body::Body>) -> Response {
    let (parts, _) = request.into_parts();
    let (look, config) = (Look::of(&parts, &demo.api.config.proxies), &demo.api.config);
    let host = host(&parts.headers);
    let ws = host.map(|host| format!("ws://{host}:{}", demo.config.gateway.port())).unwrap_or_default();
    let manager = match (config.shown.manager_on, config.shown.manager_addr.rsplit_once(':'), host) {
        (true, Some(_), _) if config.shown.manager_addr.starts_with("http") => config.shown.manager_addr.clone(),
        (true, Some((_, port)), Some(host)) if !look.secure => format!("http://{host}:{port}/web/"),
        _ => String::new(),
    };
    // Leave out an address with characters that have a meaning in the content security policy.
    let wss = Some(&*config.wss_addr).filter(|wss| !wss.contains([';', ',', ' '])).unwrap_or_default();
    let policy = format!(
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self' {ws} {wss}; base-uri 'none'; \
         form-action 'none'; frame-ancestors 'none'"
    );
    // Browsers cannot send the manager token, and a visitor on another machine cannot reach an address that is open to this machine only.
    let (api, is_near) = (&config.shown.api_url, host.is_some_and(|host| host == "localhost" || host.starts_with("127.")));
    let is_open = !config.release && config.manager_token.is_empty() && (is_near || !api.contains("//127."));
    let docs = if is_open { format!("{api}/docs/") } else { String::new() };
    let page = DemoPage { t: Words(look.t), look: &look, ws: &ws, wss, manager: &manager, docs: &docs, kill: demo.config.kill };
    let mut response = html(page.render());
    if let Ok(policy) = HeaderValue::try_from(policy) {
        response.headers_mut().insert(header::CONTENT_SECURITY_POLICY, policy);
    }
    response
}

pub(super) async fn asset(Path((_, name)): Path<(String, String)>) -> Response {
    let own = ASSETS.iter().find(|asset| asset.name.strip_prefix("demo/") == Some(&name));
    own.or_else(|| file(&name)).map_or_else(|| StatusCode::NOT_FOUND.into_response(), Asset::answer)
}

pub(super) async fn front() -> Response {
    (
        StatusCode::FOUND,
        [(header::LOCATION, "/chatdemo/"), (header::CONTENT_TYPE, "text/html; charset=utf-8")],
        "<a href=\"/chatdemo/\">Found</a>.",
    )
        .into_response()
}

pub(super) async fn moved() -> Response {
    let headers = [(header::LOCATION, "/chatdemo/"), (header::CONTENT_TYPE, "text/html; charset=utf-8")];
    (StatusCode::MOVED_PERMANENTLY, headers, "<a href=\"/chatdemo/\">Moved Permanently</a>.").into_response()
}

pub(super) async fn nothing() -> Response {
    (StatusCode::NOT_FOUND, [(header::CONTENT_TYPE, "text/plain")], "404 page not found").into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_is_a_name_and_nothing_else() {
        let of = |text: &'static str| {
            let headers = HeaderMap::from_iter([(header::HOST, HeaderValue::from_static(text))]);
            host(&headers).map(str::to_owned)
        };
        for (text, name) in
            [("im.example.com", "im.example.com"), ("127.0.0.1:5172", "127.0.0.1"), ("[::1]:5172", "[::1]"), ("[::1]", "[::1]")]
        {
            assert_eq!(of(text).as_deref(), Some(name));
        }
        assert_eq!((of("a; script-src *"), of("a *"), of("")), (None, None, None));
    }

    #[test]
    fn a_first_visit_costs_less_than_100_kb() {
        let all = ASSETS.iter().chain(file("style.css")).chain(file("icon.svg"));
        assert!(all.map(|asset| asset.bytes.len()).sum::<usize>() < 90_000);
    }
}
