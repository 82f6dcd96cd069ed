//! All routes of the business API, each with its [`RoutePolicy`]. Methods and paths are declared at the handlers.

use axum::routing::{MethodRouter, any, on};
use utoipa_axum::router::UtoipaMethodRouter;

use super::policy::{Audit, Callers, Node, RoutePolicy, Thread};
use super::{
    Api, access, addresses, channel, clients, cluster, connections, conversation, edits, locks, manager, message,
    nodes, plugins, reactions, retention, search, system, tags, user,
};
use crate::proxy::Retry;

#[derive(Debug)]
pub(super) enum Handler {
    /// A handler with `#[utoipa::path]`.
    Documented(fn() -> UtoipaMethodRouter<Api>),
    /// A handler for all methods of a path. It is not in the OpenAPI document.
    AnyMethod(&'static str, fn() -> MethodRouter<Api>),
}

macro_rules! route_table {
    ($(
        $module:ident::$handler:ident $(at $path:expr)? =>
            $node:ident, $thread:ident, $retry:ident, $audit:ident, $callers:ident $(($client_handler:ident))?;
    )*) => {
        &[$((
            route_table!(@handler $module::$handler $($path)?),
            RoutePolicy {
                node: Node::$node,
                thread: Thread::$thread,
                retry: Retry::$retry,
                audit: Audit::$audit,
                callers: Callers::$callers $((|method| on(method, clients::$client_handler)))?,
            },
        )),*]
    };
    (@handler $module:ident::$handler:ident) => {
        Handler::Documented(|| utoipa_axum::routes!($module::$handler))
    };
    (@handler $module:ident::$handler:ident $path:expr) => {
        Handler::AnyMethod($path, || any($module::$handler))
    };
}

pub(super) static ROUTES: &[(Handler, RoutePolicy)] = route_table! {
    // Handler                            Node     Thread       Retry      Audit Callers
    system::health                     => Serving, Pool,        Idempotent, No,  Backends;
    system::healthz                    => Own,     Inline,      Idempotent, No,  Backends;
    system::readyz                     => Own,     Inline,      Idempotent, No,  Backends;
    addresses::route                   => Own,     Inline,      Idempotent, No,  WebPages;
    addresses::route_batch             => Own,     Pool,        Idempotent, No,  WebPages;
    user::token                        => Any,     Inline,      Idempotent, No,  Backends;
    user::device_quit                  => Serving, Pool,        Idempotent, Yes, Backends;
    user::onlinestatus                 => Any,     Pool,        Idempotent, No,  Backends;
    user::ban                          => Serving, Pool,        Idempotent, Yes, Backends;
    user::unban                        => Serving, Pool,        Idempotent, Yes, Backends;
    user::mute                         => Serving, Pool,        Idempotent, Yes, Backends;
    user::unmute                       => Serving, Pool,        Idempotent, Yes, Backends;
    user::bans                         => Serving, Pool,        Idempotent, No,  Backends;
    user::erase                        => Serving, Pool,        Never,      Yes, Backends;
    user::erasure_report               => Serving, Pool,        Idempotent, No,  Backends;
    user::systemuids_add               => Serving, Pool,        Idempotent, Yes, Backends;
    user::systemuids_remove            => Serving, Pool,        Idempotent, Yes, Backends;
    user::systemuids                   => Serving, Pool,        Idempotent, No,  Backends;
    user::systemuids_add_to_cache      => Serving, Pool,        Idempotent, No,  Backends;
    user::systemuids_remove_from_cache => Serving, Pool,        Idempotent, No,  Backends;
    channel::create                    => Serving, Pool,        Idempotent, No,  Backends;
    channel::info                      => Serving, Pool,        Idempotent, Yes, Backends;
    channel::delete                    => Serving, Pool,        Idempotent, Yes, Backends;
    channel::subscriber_add            => Serving, Pool,        Idempotent, No,  Backends;
    channel::subscriber_remove         => Serving, Pool,        Idempotent, No,  Backends;
    channel::subscriber_remove_all     => Serving, Pool,        Idempotent, No,  Backends;
    channel::set_temp_members          => Serving, Pool,        Idempotent, No,  Backends;
    channel::blacklist_add             => Serving, Pool,        Idempotent, Yes, Backends;
    channel::blacklist_set             => Serving, Pool,        Idempotent, Yes, Backends;
    channel::blacklist_remove          => Serving, Pool,        Idempotent, Yes, Backends;
    channel::blacklist_remove_all      => Serving, Pool,        Idempotent, Yes, Backends;
    channel::whitelist_add             => Serving, Pool,        Idempotent, No,  Backends;
    channel::whitelist_set             => Serving, Pool,        Idempotent, No,  Backends;
    channel::whitelist_remove          => Serving, Pool,        Idempotent, No,  Backends;
    channel::whitelist_remove_all      => Serving, Pool,        Idempotent, No,  Backends;
    channel::whitelist                 => Serving, Pool,        Idempotent, No,  Backends;
    channel::readers                   => Any,     Pool,        Idempotent, No,  Clients(list_readers);
    message::send                      => Any,     Inline,      WithMsgNo,  No,  Backends;
    message::send_batch                => Any,     Pool,        WithMsgNo,  No,  Backends;
    message::sync                      => Any,     InlineFirst, Idempotent, No,  Clients(sync_messages);
    access::sync                       => Serving, Pool,        Idempotent, No,  Backends;
    access::check                      => Serving, Pool,        Idempotent, No,  Backends;
    // A repeated event would append its text twice.
    message::event                     => Serving, Inline,      Never,      No,  Backends;
    message::event_sync                => Any,     Pool,        Idempotent, No,  Backends;
    message::max_message_seq           => Serving, Pool,        Idempotent, No,  Backends;
    message::last_message              => Serving, Pool,        Idempotent, No,  Backends;
    message::find_all                  => Any,     Pool,        Idempotent, No,  Backends;
    message::find_one                  => Any,     Pool,        Idempotent, No,  Backends;
    message::find_by_client_msg_no     => Any,     Pool,        Idempotent, No,  Backends;
    // An edit may ask the plugin host.
    edits::update                      => Serving, Pool,        Idempotent, No,  ClientEdit(update_message);
    edits::list                        => Any,     Pool,        Idempotent, No,  Clients(list_updates);
    edits::sync_extras                 => Any,     Pool,        Idempotent, No,  Clients(sync_extras);
    // One process limits the rate of the notices to each channel.
    reactions::react                   => Serving, Pool,        Idempotent, No,  ClientWrite(react);
    reactions::list                    => Any,     Pool,        Idempotent, No,  Clients(list_reactions);
    message::readers                   => Any,     Pool,        Idempotent, No,  Clients(count_readers);
    search::search                     => Any,     Pool,        Idempotent, No,  Clients(search_messages);
    retention::delete                  => Serving, Pool,        Idempotent, Yes, Backends;
    // A repeated request would delete the messages that have arrived since.
    retention::clear                   => Serving, Pool,        Never,      Yes, Backends;
    retention::set                     => Serving, Pool,        Idempotent, Yes, Backends;
    retention::limits                  => Serving, Pool,        Idempotent, No,  Backends;
    locks::acquire                     => Serving, Pool,        Idempotent, No,  Backends;
    locks::release                     => Serving, Pool,        Idempotent, No,  Backends;
    locks::list                        => Serving, Pool,        Idempotent, No,  Backends;
    nodes::remove                      => Serving, Pool,        Idempotent, Yes, Backends;
    system::migrate_result             => Serving, Pool,        Idempotent, No,  Backends;
    manager::login                     => Serving, Pool,        Idempotent, No,  Backends;
    conversation::sync                 => Unpaged, InlineFirst, Idempotent, No,  ClientList(sync_conversations);
    conversation::list                 => Serving, Pool,        Idempotent, No,  Backends;
    conversation::sync_by_channels     => Any,     Pool,        Idempotent, No,  Backends;
    conversation::sync_messages        => Any,     Pool,        Idempotent, No,  Backends;
    conversation::channels             => Any,     Pool,        Idempotent, No,  Backends;
    conversation::clear_unread         => Any,     InlineFirst, Idempotent, No,  Clients(clear_unread);
    conversation::set_unread           => Any,     InlineFirst, UnlessMark, No,  Clients(set_unread);
    // The process that sends the notices of reactions must know who has deleted a chat.
    conversation::delete               => Serving, InlineFirst, Idempotent, No,  Clients(delete_conversation);
    conversation::change_settings      => Any,     InlineFirst, Idempotent, No,  Clients(change_settings);
    conversation::list_settings        => Any,     InlineFirst, Idempotent, No,  ClientList(list_settings);
    conversation::unread_totals        => Any,     InlineFirst, Idempotent, No,  Backends;
    message::sync_commands             => Any,     InlineFirst, Idempotent, No,  ClientList(sync_commands);
    // A repeated request could acknowledge newer commands.
    message::acknowledge_commands      => Any,     InlineFirst, Never,      No,  Clients(acknowledge_commands);
    connections::connz                 => Serving, Pool,        Idempotent, No,  Operators;
    connections::kick                  => Serving, Pool,        Never,      Yes, Operators;
    connections::remove                => Serving, Pool,        Never,      Yes, Operators;
    connections::varz                  => Serving, Pool,        Idempotent, No,  Operators;
    connections::setting               => Serving, Pool,        Idempotent, No,  Operators;
    tags::tag                          => Serving, Pool,        Idempotent, No,  Operators;
    tags::list                         => Serving, Pool,        Idempotent, No,  Operators;
    tags::remove                       => Serving, Pool,        Idempotent, Yes, Operators;
    channel::members                   => Serving, Pool,        Idempotent, No,  Operators;
    cluster::nodes                     => Serving, Pool,        Idempotent, No,  Operators;
    cluster::node                      => Serving, Pool,        Idempotent, No,  Operators;
    cluster::simple_nodes              => Serving, Pool,        Idempotent, No,  Operators;
    cluster::info                      => Serving, Pool,        Idempotent, No,  Operators;
    cluster::log                       => Serving, Pool,        Idempotent, No,  Operators;
    cluster::node_channels             => Serving, Pool,        Idempotent, No,  Operators;
    cluster::slots                     => Serving, Pool,        Idempotent, No,  Operators;
    cluster::all_slots                 => Serving, Pool,        Idempotent, No,  Operators;
    cluster::slot_state                => Serving, Pool,        Idempotent, No,  Operators;
    cluster::slot_replicas             => Serving, Pool,        Idempotent, No,  Operators;
    cluster::slot_replica              => Serving, Pool,        Idempotent, No,  Operators;
    cluster::migrate_slot              => Serving, Pool,        Never,      Yes, Operators;
    cluster::elect                     => Serving, Pool,        Never,      Yes, Operators;
    cluster::list_messages             => Serving, Pool,        Idempotent, No,  Operators;
    cluster::events                    => Serving, Pool,        Idempotent, No,  Operators;
    cluster::list_channels             => Serving, Pool,        Idempotent, No,  Operators;
    cluster::users                     => Serving, Pool,        Idempotent, No,  Operators;
    cluster::devices                   => Serving, Pool,        Idempotent, No,  Operators;
    cluster::conversations             => Serving, Pool,        Idempotent, No,  Operators;
    cluster::channel_config            => Serving, Pool,        Idempotent, No,  Operators;
    cluster::channel_replicas          => Serving, Pool,        Idempotent, No,  Operators;
    cluster::channel_replica           => Serving, Pool,        Idempotent, No,  Operators;
    cluster::channel_states            => Serving, Pool,        Idempotent, No,  Operators;
    cluster::migrate_channel           => Serving, Pool,        Never,      Yes, Operators;
    cluster::start_channel             => Serving, Pool,        Never,      Yes, Operators;
    cluster::stop_channel              => Serving, Pool,        Never,      Yes, Operators;
    cluster::check_logs                => Serving, Pool,        Idempotent, No,  Operators;
    plugins::list                      => Serving, Pool,        Idempotent, No,  Operators;
    plugins::list_bindings             => Serving, Pool,        Idempotent, No,  Operators;
    plugins::update_binding            => Serving, Pool,        Idempotent, No,  Operators;
    plugins::configure                 => Serving, Pool,        Never,      Yes, Operators;
    plugins::bind                      => Serving, Pool,        Never,      Yes, Operators;
    plugins::unbind                    => Serving, Pool,        Never,      Yes, Operators;
    plugins::uninstall                 => Serving, Pool,        Never,      Yes, Operators;
    plugins::install                   => Serving, Pool,        Never,      Yes, Operators;
    plugins::restart                   => Serving, Pool,        Never,      Yes, Operators;
    plugins::enable                    => Serving, Pool,        Never,      Yes, Operators;
    plugins::disable                   => Serving, Pool,        Never,      Yes, Operators;
    plugins::log                       => Serving, Pool,        Idempotent, No,  Operators;

    plugins::redirect_add_slash at "/plugins/{no}"        => Serving, Pool, Never, No, Operators;
    plugins::forward_to_plugin at "/plugins/{no}/"        => Serving, Pool, Never, No, Operators;
    plugins::forward_to_plugin at "/plugins/{no}/{*path}" => Serving, Pool, Never, No, Operators;
    search::plugin_search at search::PLUGIN_PATH          => Serving, Pool, Never, No, Backends;
};
