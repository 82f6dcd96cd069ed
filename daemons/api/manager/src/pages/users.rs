//! Users: who is connected, which logins were refused and why, and a page for each user.

mod barred;
mod connected;
mod connections;
mod erased;
mod found;
mod list;
mod one;
mod orders;
mod refused;

use axum::Router;
use axum::extract::State;
use axum::response::Response;
use axum::routing::{get, post};

use super::lang::{Lang, texts};
use super::names::{Part, name};
use super::visit::Visit;
use super::{Pages, path};
pub use found::{FoundUsers, beginning};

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
    user_from_the_start = "From the beginning", "回到开头";
    kick_ask = "Kick…", "踢出…";
    device_of_system = "System", "系统";
    device_of_type(number) = "Device type {number}", "设备类型 {number}";
    gateway_is_silent = "The gateway does not say who is connected: it is being replaced, or of an earlier version. Look at Processes.", "网关未提供连接信息：可能正在重启，或版本较旧。请查看“进程”。";
    cluster_is_silent = "The cluster does not answer: offline users are missing here. This page goes on by itself.", "cluster 没有响应：此处缺少离线用户。页面会自动恢复。";
    worker_is_silent(name) = "{name} does not answer: what it knows is missing here. This page goes on by itself.", "{name} 没有响应：此处缺少它的数据。页面会自动恢复。";
}

pub(super) fn routes() -> Router<Pages> {
    Router::new()
        .route("/web/users", get(show))
        .route("/web/users/{uid}", get(one::show))
        .route("/web/users/{uid}/kick", post(orders::kick))
        .route("/web/users/{uid}/ban", post(orders::ban))
        .route("/web/users/{uid}/send", post(orders::send))
        .route("/web/users/{uid}/erase", post(erased::begin))
        .route("/web/users/{uid}/erased", get(erased::show))
        .route("/web/users/{uid}/erased.txt", get(erased::save))
}

async fn show(State(pages): State<Pages>, visit: Visit) -> Response {
    match visit.asked("view").as_str() {
        "connections" => connections::show(&pages, &visit).await,
        "refused" => refused::show(&pages, &visit).await,
        "barred" => barred::show(&pages, &visit).await,
        _ => list::show(&pages, &visit).await,
    }
}

/// Returns the address of a user's page.
pub fn address_of(uid: &str) -> String {
    path(&["users", uid])
}

/// Returns the name of a device type.
pub(super) fn device(t: Lang, flag: u32) -> String {
    match flag {
        0 => "App".to_owned(),
        1 => "Web".to_owned(),
        2 => "PC".to_owned(),
        99 => t.device_of_system().to_owned(),
        other => t.device_of_type(other),
    }
}

/// Returns a client's address without the port.
fn host(peer: &str) -> &str {
    peer.rsplit_once(':').map_or(peer, |(host, _)| host).trim_matches(['[', ']'])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_are_named_for_people() {
        assert_eq!([0, 2, 7].map(|flag| device(Lang::English, flag)), ["App", "PC", "Device type 7"]);
        assert_eq!(["192.0.2.1:80", "[2001:db8::1]:80", ""].map(host), ["192.0.2.1", "2001:db8::1", ""]);
    }
}
