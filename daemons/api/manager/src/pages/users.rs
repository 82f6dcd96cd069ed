//! Users: who is connected, which logins were refused and why, and a page for each user.

mod chat_settings;
mod connected;
mod connections;
mod detail;
mod erasure;
mod forms;
mod list;
mod refused_logins;
mod restricted;
mod search;

use axum::extract::State;
use axum::response::Response;
use axum::routing::{get, post};

use super::Pages;
use super::context::PageContext;
use super::route::{FormRetry, Route};
use crate::lang::{Lang, texts};
use crate::names::{PathSegment, inline_name, path};
pub use search::{FoundUsers, find_by_prefix};

texts! {
    user_views = "Views", "视图";
    user_connections = "Connections", "连接";
    refused_logins = "Refused logins", "被拒绝的登录";
    bans_and_mutes = "Bans and mutes", "封禁与禁言";
    user_uid = "Uid", "Uid";
    user_state = "State", "状态";
    user_device = "Device", "设备";
    user_address = "Address", "地址";
    user_since = "Since", "自";
    user_online = "online", "在线";
    user_offline = "offline", "离线";
    user_more = "Show more", "显示更多";
    user_first_page = "First page", "回到开头";
    kick_button = "Kick…", "踢出…";
    device_system = "System", "系统";
    device_other(number) = "Device type {number}", "设备类型 {number}";
    gateway_unresponsive =
        "The gateway does not report its connections: it is being replaced, or runs an older version. See Processes.",
        "网关未提供连接信息：可能正在重启，或版本较旧。请查看“进程”。";
    cluster_unresponsive =
        "The cluster is not responding, so offline users are missing. This page recovers automatically.",
        "cluster 没有响应：此处缺少离线用户。页面会自动恢复。";
    worker_unresponsive(name) = "{name} is not responding, so its data is missing. This page recovers automatically.",
        "{name} 没有响应：此处缺少它的数据。页面会自动恢复。";
}

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::view("/web/users", get(show)),
        Route::view("/web/users/{uid}", get(detail::show)),
        Route::form("/web/users/{uid}/kick", post(forms::kick), FormRetry::Never),
        Route::form("/web/users/{uid}/ban", post(forms::ban), FormRetry::Never),
        Route::form("/web/users/{uid}/send", post(forms::send), FormRetry::Never),
        Route::form("/web/users/{uid}/erase", post(erasure::start), FormRetry::Never),
        Route::view("/web/users/{uid}/erased", get(erasure::show)),
        Route::view("/web/users/{uid}/erased.txt", get(erasure::download_report)),
    ]
}

async fn show(State(pages): State<Pages>, ctx: PageContext) -> Response {
    match ctx.query_param("view").as_str() {
        "connections" => connections::show(&pages, &ctx).await,
        "refused" => refused_logins::show(&pages, &ctx).await,
        "barred" => restricted::show(&pages, &ctx).await,
        _ => list::show(&pages, &ctx).await,
    }
}

/// Returns the URL of a user's page.
pub fn user_url(uid: &str) -> String {
    path(&["users", uid])
}

/// Returns the name of a device type.
pub(super) fn device_name(t: Lang, flag: u32) -> String {
    match flag {
        0 => "App".to_owned(),
        1 => "Web".to_owned(),
        2 => "PC".to_owned(),
        99 => t.device_system().to_owned(),
        other => t.device_other(other),
    }
}

/// Returns a client's address without the port.
fn peer_host(peer: &str) -> &str {
    peer.rsplit_once(':').map_or(peer, |(host, _)| host).trim_matches(['[', ']'])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_device_names_and_peer_hosts() {
        assert_eq!([0, 2, 7].map(|flag| device_name(Lang::English, flag)), ["App", "PC", "Device type 7"]);
        assert_eq!(["192.0.2.1:80", "[2001:db8::1]:80", ""].map(peer_host), ["192.0.2.1", "2001:db8::1", ""]);
    }
}
