//! Decides which requests can be repeated when it is unknown whether the first attempt was carried out.

use axum::http::Method;

/// Idempotent routes: they only read, or have the same result when repeated. Other POST routes must not be repeated.
///
/// Deliberately absent: events (a repeated one would append its text twice), `/message/syncack` (could acknowledge
/// newer commands), `/channel/messages/clear` (would delete messages that have arrived since), and actions on the
/// manager's pages (the operator repeats them).
pub(crate) const IDEMPOTENT_PATHS: [&str; 56] = [
    "/channel",
    "/channel/blacklist_add",
    "/channel/blacklist_remove",
    "/channel/blacklist_remove_all",
    "/channel/blacklist_set",
    "/channel/delete",
    "/channel/info",
    "/channel/messagesync",
    "/channel/messageupdates",
    "/channel/retention",
    "/channel/subscriber_add",
    "/channel/subscriber_remove",
    "/channel/subscriber_remove_all",
    "/channel/whitelist_add",
    "/channel/whitelist_remove",
    "/channel/whitelist_remove_all",
    "/channel/whitelist_set",
    "/cluster/channel/status",
    "/cluster/message/eventsync",
    "/cluster/nodes/remove",
    "/conversation/channels",
    "/conversation/sync",
    "/conversation/syncByChannels",
    "/conversation/syncMessages",
    "/conversations/clearUnread",
    "/conversations/delete",
    "/conversations/setUnread",
    "/lock/acquire",
    "/lock/release",
    "/manager/login",
    "/message",
    "/message/eventsync",
    "/message/readers",
    "/message/search",
    "/message/send",
    "/message/sendbatch",
    "/message/sync",
    "/message/update",
    "/messages",
    "/messages/delete",
    "/tag/remove",
    "/tmpchannel/subscriber_set",
    "/user/access",
    "/user/ban",
    "/user/device_quit",
    "/user/messagesync",
    "/user/mute",
    "/user/onlinestatus",
    "/user/systemuids_add",
    "/user/systemuids_add_to_cache",
    "/user/systemuids_remove",
    "/user/systemuids_remove_from_cache",
    "/user/token",
    "/user/unban",
    "/user/unmute",
    "/user/update_plugin_no",
];

/// Routes that store messages. The forwarding node adds a `client_msg_no` to messages without one, so that a repeated
/// message is stored once.
const SEND_PATHS: [&str; 2] = ["/message/send", "/message/sendbatch"];

/// Whether the request can be repeated.
pub(super) fn is_idempotent(method: &Method, path: &str) -> bool {
    match *method {
        Method::GET | Method::HEAD | Method::OPTIONS => true,
        Method::POST => IDEMPOTENT_PATHS.contains(&path),
        _ => false,
    }
}

/// Whether the request stores messages.
pub(super) fn needs_client_msg_no(method: &Method, path: &str) -> bool {
    *method == Method::POST && SEND_PATHS.contains(&path)
}
