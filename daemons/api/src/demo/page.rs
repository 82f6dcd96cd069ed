//! The demo's page and its static files.

use askama::Template;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, HeaderValue, Request, StatusCode, header};
use axum::response::{IntoResponse, Response};
use wk_business::infra::text::fnv1a64;
use wk_manager::lang::texts;
use wk_manager::pages::assets::{Asset, asset, find_asset};
use wk_manager::pages::context::{RequestInfo, html_response};

use super::Demo;

/// Modules import each other by relative paths, so all files are in one folder. Its name changes when a file changes.
const ASSETS: &[Asset] = &[
    asset!("demo/demo.css", "text/css; charset=utf-8"),
    asset!("demo/theme.js", "text/javascript; charset=utf-8"),
    asset!("demo/main.js", "text/javascript; charset=utf-8"),
    asset!("demo/backend.js", "text/javascript; charset=utf-8"),
    asset!("demo/client.js", "text/javascript; charset=utf-8"),
    asset!("demo/dialogs.js", "text/javascript; charset=utf-8"),
    asset!("demo/dom.js", "text/javascript; charset=utf-8"),
    asset!("demo/search.js", "text/javascript; charset=utf-8"),
    asset!("demo/payloads.js", "text/javascript; charset=utf-8"),
    asset!("demo/user.js", "text/javascript; charset=utf-8"),
    asset!("demo/server-panel.js", "text/javascript; charset=utf-8"),
    asset!("demo/outage-timeline.js", "text/javascript; charset=utf-8"),
    asset!("demo/conversation.js", "text/javascript; charset=utf-8"),
    asset!("demo/mentions.js", "text/javascript; charset=utf-8"),
    asset!("demo/reactions.js", "text/javascript; charset=utf-8"),
    asset!("demo/settings.js", "text/javascript; charset=utf-8"),
    asset!("demo/texts.js", "text/javascript; charset=utf-8"),
    asset!("demo/view.js", "text/javascript; charset=utf-8"),
];

texts! {
    struct Texts;

    demo_title = "Chat demo", "聊天演示";
    demo_lead = "An instant-messaging server, and two people who use it. Write, then take parts of it away.",
        "一个即时通讯服务器和它的两个用户。先聊天，再拿掉服务器的一部分。";
    demo_lead_no_kill =
        "An instant-messaging server, and two people who use it. Both are real clients; write something.",
        "一个即时通讯服务器和它的两个用户。两边都是真实的客户端，写点什么吧。";
    manager = "Manager", "管理";
    view = "View", "视图";
    server = "Server", "服务器";
    disconnected = "clients disconnected by the server", "被服务器断开的客户端";
    try_kill = "Kill a worker, then write", "终止一个工作进程，然后发消息";
    try_edit = "Edit a message, then recall it", "编辑一条消息，然后撤回";
    try_readers = "See who has read a message", "查看消息的已读人数";
    try_expire = "Send a message that disappears", "发送一条限时消息";
    try_react = "React to a message", "用表情回应一条消息";
    try_mention = "Mention Ben in a muted group", "在免打扰的群里 @Ben";
    try_offline = "Write while Ben is offline", "在 Ben 离线时发消息";
    try_ask = "Ask the assistant, watch it stream", "向助手提问，观看流式回答";
    try_phone = "Be Ben on your phone", "在手机上扮演 Ben";
    try_app = "Use it in your app", "用到你的应用里";
    lifetime = "Lifetime of new messages", "新消息的有效期";
    forever = "Keep", "永久";
    seconds = "s", "秒";
    minutes = "min", "分钟";
    hours = "h", "小时";
    keep_down = "Leave it dead for 5 s", "保持终止 5 秒";
    outage_timeline = "The last message while a part was dead", "部分进程终止期间的最后一条消息";
    phone_hint = "Point its camera here. Whoever has this picture is Ben until tomorrow.",
        "用手机相机扫描。拥有此图的人在明天之前都是 Ben。";
    qr_code_alt = "QR code with the address of this page for Ben", "Ben 页面地址的二维码";
    phone_unreachable = "Set demo.addr to 0.0.0.0:5172 and restart. Then open this page by the address that the \
        machine has in your network: a phone does not reach it by the name in the address bar.",
        "请将 demo.addr 设为 0.0.0.0:5172 并重启，然后用本机在网络中的地址打开此页：\
         手机无法通过地址栏中的名称访问本机。";
    app_hint = "This is Ann, with her address and token: run it with Node.js 26 or in the console of a browser, and \
        Ben hears from her.",
        "这就是 Ann，地址和令牌已填好：在 Node.js 26 或浏览器控制台中运行，Ben 就会收到消息。";
    app_guide = "The guide docs/start/app.md builds a chat app in 13 steps, with an SDK:",
        "指南 docs/start/app.md 用十三步和一个 SDK 搭建聊天应用：";
    app_docs = "HTTP API", "HTTP API 文档";
    close = "Close", "关闭";
    copy = "Copy", "复制";
    wire_log = "On the wire", "通信帧";
    conversations = "Conversations", "会话";
    pin_chat = "Pin this chat", "置顶此会话";
    mute_chat = "Mute this chat", "此会话免打扰";
    search = "Search", "搜索";
    search_messages = "Search messages", "搜索消息";
    search_older = "Search older messages", "搜索更早的消息";
    write_a_message = "Write a message", "写消息";
    send = "Send", "发送";
    session_limit = "The demo has reached its limit of visitors for now. Please come back later.",
        "试用人数已达上限，请稍后再来。";
    visitor_limit = "You have reached today's limit of demo sessions. The tabs that are already open continue to work.",
        "你今天打开演示的次数已达上限，无法再新建。已打开的标签页可继续使用。";
    disk_full =
        "The disk of the server is nearly full, so the demo cannot begin. Free some space, then load the page again.",
        "服务器磁盘空间不足，演示无法开始。请释放空间后重新加载页面。";
    start_failed = "The demo could not start: see the log of the api. Fix the cause, then reload the page.",
        "演示未能开始：原因见 api 日志。处理后请重新加载页面。";
    daemon_stopped = "is stopped. The demo begins by itself when it runs again.",
        "已停止。恢复运行后，演示会自动开始。";
    needs_script = "Both people are programs in this page: switch JavaScript on to meet them.",
        "两个人都是本页中的程序：请启用 JavaScript。";
}

#[derive(Template)]
#[template(path = "demo.html")]
struct DemoPage<'a> {
    t: Texts,
    visitor: &'a RequestInfo,
    /// Addresses of the gateway for pages without and with TLS. Empty: the page uses the relay on this port.
    ws_url: &'a str,
    wss_url: &'a str,
    manager_url: &'a str,
    /// Address of the HTTP API's documentation. Empty: the visitor cannot open it.
    docs_url: &'a str,
    can_kill: bool,
}

impl DemoPage<'_> {
    fn asset_url(&self, name: &str) -> String {
        format!("/chatdemo/assets/{:x}/{name}", assets_version())
    }
}

/// One version hash for all files.
fn assets_version() -> u64 {
    ASSETS.iter().chain(find_asset("style.css")).fold(0, |hash, asset| hash.rotate_left(1) ^ fnv1a64(asset.bytes))
}

/// Host name or address that the browser has used, without the port. `None`: it has characters that are not safe in a
/// header.
fn request_host(headers: &HeaderMap) -> Option<&str> {
    let host = headers.get(header::HOST)?.to_str().ok()?;
    let name = host
        .rsplit_once(':')
        .filter(|(_, port)| port.bytes().all(|b| b.is_ascii_digit()))
        .map_or(host, |(name, _)| name);
    let is_safe = name.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._:[]".contains(&b));
    if is_safe && !name.is_empty() { Some(name) } else { None }
}

pub(super) async fn index(State(demo): State<Demo>, request: Request<axum::body::Body>) -> Response {
    let (parts, _) = request.into_parts();
    let visitor = RequestInfo::from_parts(&parts, &demo.api.config.proxies);
    let config = &demo.api.config;
    let host = request_host(&parts.headers);
    let ws_url = host.map(|host| format!("ws://{host}:{}", demo.config.gateway.port())).unwrap_or_default();
    let manager_url = match (config.monitoring.manager_on, config.monitoring.manager_addr.rsplit_once(':'), host) {
        (true, Some(_), _) if config.monitoring.manager_addr.starts_with("http") => {
            config.monitoring.manager_addr.clone()
        }
        (true, Some((_, port)), Some(host)) if !visitor.is_https => format!("http://{host}:{port}/web/"),
        _ => String::new(),
    };
    // Leave out an address with characters that have a meaning in the content security policy.
    let wss_url = Some(&*config.wss_addr).filter(|wss_url| !wss_url.contains([';', ',', ' '])).unwrap_or_default();
    let csp = format!(
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self' {ws_url} \
         {wss_url}; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    );
    // Browsers cannot send the manager token, and a visitor on another machine cannot reach an address that is open to
    // this machine only.
    let api_url = &config.monitoring.api_url;
    let is_local_visitor = host.is_some_and(|host| host == "localhost" || host.starts_with("127."));
    let has_public_docs =
        !config.is_release_mode && config.manager_token.is_empty() && (is_local_visitor || !api_url.contains("//127."));
    let docs_url = if has_public_docs { format!("{api_url}/docs/") } else { String::new() };
    let page = DemoPage {
        t: Texts(visitor.t),
        visitor: &visitor,
        ws_url: &ws_url,
        wss_url,
        manager_url: &manager_url,
        docs_url: &docs_url,
        can_kill: demo.config.allow_kill,
    };
    let mut response = html_response(page.render());
    if let Ok(csp) = HeaderValue::try_from(csp) {
        response.headers_mut().insert(header::CONTENT_SECURITY_POLICY, csp);
    }
    response
}

pub(super) async fn asset(Path((_, name)): Path<(String, String)>) -> Response {
    let demo_asset = ASSETS.iter().find(|asset| asset.name.strip_prefix("demo/") == Some(&name));
    demo_asset.or_else(|| find_asset(&name)).map_or_else(|| StatusCode::NOT_FOUND.into_response(), Asset::to_response)
}

pub(super) async fn redirect_root() -> Response {
    (
        StatusCode::FOUND,
        [(header::LOCATION, "/chatdemo/"), (header::CONTENT_TYPE, "text/html; charset=utf-8")],
        "<a href=\"/chatdemo/\">Found</a>.",
    )
        .into_response()
}

pub(super) async fn redirect_add_slash() -> Response {
    let headers = [(header::LOCATION, "/chatdemo/"), (header::CONTENT_TYPE, "text/html; charset=utf-8")];
    (StatusCode::MOVED_PERMANENTLY, headers, "<a href=\"/chatdemo/\">Moved Permanently</a>.").into_response()
}

pub(super) async fn not_found() -> Response {
    (StatusCode::NOT_FOUND, [(header::CONTENT_TYPE, "text/plain")], "404 page not found").into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_host_strips_port_and_rejects_unsafe_bytes() {
        let host_of = |text: &'static str| {
            let headers = HeaderMap::from_iter([(header::HOST, HeaderValue::from_static(text))]);
            request_host(&headers).map(str::to_owned)
        };
        for (text, name) in [
            ("im.example.com", "im.example.com"),
            ("127.0.0.1:5172", "127.0.0.1"),
            ("[::1]:5172", "[::1]"),
            ("[::1]", "[::1]"),
        ] {
            assert_eq!(host_of(text).as_deref(), Some(name));
        }
        assert_eq!((host_of("a; script-src *"), host_of("a *"), host_of("")), (None, None, None));
    }

    #[test]
    fn assets_total_less_than_100_kb() {
        let assets = ASSETS.iter().chain(find_asset("style.css")).chain(find_asset("icon.svg"));
        assert!(assets.map(|asset| asset.bytes.len()).sum::<usize>() < 100_000);
    }
}
