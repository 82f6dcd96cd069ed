//! Links between the plugin host and the workers. Workers ask whether a message may be stored, and pass on messages for
//! users who are bound to plugins. The host sends the responses, and tells the workers which messages the plugins need.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures_util::future::join_all;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use wk_lifecycle::Context;
use wk_link::hook_responses::HookResponder;
use wk_link::item::{Encoder, Receivers, SendHook, UserBindings};
use wk_link::outbox::Window;
use wk_link::sender::Preamble;
use wk_link::{
    Delivery, Handler, Kind, LinkHooks, LinkServer, LinkSet, LinkSetConfig, Outgoing, Peer, PeerEvent, RetainUntil,
};
use wk_rpc::limits::RECONNECT_BACKOFF;
use wk_types::{Bucket, Daemon, Pool, ProcessAddr};

use crate::host::Host;
use crate::limits::BOUND_USERS_PER_ITEM;
use crate::receive_hook::ReceiveHookHandler;
use crate::registry::Method;
use crate::send_hook::SendHookHandler;

/// Handler of the items from workers.
#[derive(Debug)]
struct ItemHandler {
    send_hook: SendHookHandler,
    receive_hook: ReceiveHookHandler,
}

impl Handler for ItemHandler {
    fn deliver(&self, peer: &Peer, items: Vec<Delivery>) {
        for item in items {
            let is_handled = match item.kind {
                // The request is acknowledged (settled) later, when its worker has received the response.
                Kind::Ask if self.send_hook.handle_request(peer, &item) => continue,
                Kind::Receive => self.receive_hook.handle_item(&item.body),
                _ => false,
            };
            if !is_handled {
                tracing::error!(sender = peer.name(), kind = ?item.kind, "item is not for a plugin host");
            }
            peer.settle(item.position);
        }
    }

    fn on_peer_event(&self, peer: &Peer, event: PeerEvent) {
        tracing::debug!(peer = peer.name(), incarnation = peer.incarnation(), ?event, "worker link");
    }
}

/// Tells workers whether any plugin wants to see messages before they are stored. It is the first item that a restarted
/// worker gets.
#[derive(Debug, Default)]
struct SendHookFlag(AtomicBool);

impl SendHookFlag {
    fn encode_item(&self) -> Bytes {
        Encoder::default().encode(&SendHook { enabled: self.0.load(Ordering::Relaxed) })
    }
}

impl Preamble for SendHookFlag {
    fn items(&self, _target: ProcessAddr) -> Vec<(Kind, Bucket, Bytes)> {
        vec![(Kind::SendHook, Bucket::default(), self.encode_item())]
    }
}

/// Tells push workers which users are bound to plugins. It is the first item that a restarted push worker gets.
#[derive(Debug)]
struct BoundUsersPreamble(Host);

impl BoundUsersPreamble {
    fn encode_items(&self) -> Vec<Bytes> {
        let bindings = self.0.bindings().get();
        let uids: Vec<&str> = bindings.keys().map(String::as_str).collect();
        let mut chunks: Vec<&[&str]> = uids.chunks(BOUND_USERS_PER_ITEM).collect();
        if chunks.is_empty() {
            chunks.push(&[]);
        }
        let mut items = Vec::with_capacity(chunks.len());
        for (index, uids) in chunks.into_iter().enumerate() {
            let (count, list) = Receivers::encode_list(uids.iter().copied());
            items.push(
                Encoder::default().encode(&UserBindings { reset: index == 0, uids: Receivers::new(count, &list) }),
            );
        }
        items
    }
}

impl Preamble for BoundUsersPreamble {
    fn items(&self, _target: ProcessAddr) -> Vec<(Kind, Bucket, Bytes)> {
        // Send nothing until the bindings are loaded. Meanwhile a push worker keeps the list from the previous run of
        // the host, or waits for one.
        if self.0.bindings().subscribe().borrow().0 == 0 {
            return Vec::new();
        }
        self.encode_items().into_iter().map(|body| (Kind::Bound, Bucket::default(), body)).collect()
    }
}

/// Links to the workers of all nodes.
#[derive(Debug, Clone)]
pub(crate) struct WorkerLinks {
    user_links: LinkSet,
    channel_links: LinkSet,
    push_links: LinkSet,
    send_hook_flag: Arc<SendHookFlag>,
    bound_users: Arc<BoundUsersPreamble>,
}

impl WorkerLinks {
    /// Starts the links and the link server. They end with `stop`.
    pub(crate) fn start(
        context: &Context,
        host: &Host,
        tasks: &TaskTracker,
        stop: &CancellationToken,
    ) -> (Self, LinkServer) {
        let send_hook_flag = Arc::<SendHookFlag>::default();
        let hook_responder = HookResponder::default();
        let bound_users = Arc::new(BoundUsersPreamble(host.clone()));
        let start_links = |pool, preamble: Arc<dyn Preamble>| {
            let mut config = LinkSetConfig::new(Daemon::Worker(pool), context.instance(), context.incarnation());
            config.window = Window::new(context.config().links.batches, context.config().links.batch_items);
            let done_responder = hook_responder.clone();
            let poison_responder = hook_responder.clone();
            let hooks = LinkHooks {
                preamble: Some(preamble),
                on_done: Arc::new(move |tokens| done_responder.on_done(tokens)),
                on_refused: None,
                on_lost: None,
                quarantine: None,
                on_poison: Arc::new(move |item| poison_responder.on_done(&[item.token])),
            };
            LinkSet::start(config, context.node_table(), hooks, tasks, stop.clone())
        };
        let user_links = start_links(Pool::User, Arc::clone(&send_hook_flag) as Arc<dyn Preamble>);
        let channel_links = start_links(Pool::Channel, Arc::clone(&send_hook_flag) as Arc<dyn Preamble>);
        let push_links = start_links(Pool::Push, Arc::clone(&bound_users) as Arc<dyn Preamble>);
        let links = Self { user_links, channel_links, push_links, send_hook_flag, bound_users };
        let send_hook = SendHookHandler::new(host.clone(), links.channel_links.clone(), hook_responder.clone());
        let server = LinkServer::new(
            context.instance(),
            context.incarnation(),
            Arc::new(ItemHandler { send_hook, receive_hook: ReceiveHookHandler::new(host.clone()) }),
        );
        server.follow_table(context.node_table());
        (links, server)
    }

    /// Tells workers whether any plugin wants to see messages. Repeats this after each change.
    pub(crate) async fn sync_send_hook(&self, host: &Host) {
        let mut changes = host.watch_changes();
        loop {
            let has_send_plugin =
                host.registry().by_priority(Method::Send).iter().any(|plugin| plugin.active_conn().is_some());
            self.set_send_hook(has_send_plugin || !host.config().required.is_empty());
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// Tells workers whether they must ask the host about each message.
    pub(crate) fn set_send_hook(&self, enabled: bool) {
        if self.send_hook_flag.0.swap(enabled, Ordering::Relaxed) == enabled {
            return;
        }
        let body = self.send_hook_flag.encode_item();
        for links in [&self.user_links, &self.channel_links] {
            for worker in links.addrs() {
                let item = Outgoing {
                    bucket: Bucket::default(),
                    kind: Kind::SendHook,
                    body: body.clone(),
                    retain_until: RetainUntil::Received,
                };
                links.push_to(worker, item, 0);
            }
        }
    }

    /// Tells push workers which users are bound to plugins. Repeats this after each change.
    pub(crate) async fn sync_bindings(&self, host: &Host) {
        let mut backoff = RECONNECT_BACKOFF;
        while let Err(err) = host.bindings().load(host.cluster()).await {
            tracing::debug!(%err, "plugin bindings are not known yet");
            tokio::time::sleep(backoff.next_delay()).await;
        }
        let mut bindings = host.bindings().subscribe();
        loop {
            let version = bindings.borrow_and_update().0;
            let mut sends = Vec::new();
            let bodies = self.bound_users.encode_items();
            let workers = self.push_links.addrs();
            for (worker, body) in workers.iter().flat_map(|worker| bodies.iter().map(move |body| (*worker, body))) {
                let item = Outgoing {
                    bucket: Bucket::default(),
                    kind: Kind::Bound,
                    body: body.clone(),
                    retain_until: RetainUntil::Received,
                };
                sends.push(self.push_links.push_to_acked(worker, item));
            }
            // Cancel-safe: the sends are cancelled only when there is a newer version, which is sent next.
            tokio::select! {
                _ = join_all(sends) => {
                    host.bindings().mark_delivered(version);
                    if bindings.changed().await.is_err() {
                        return;
                    }
                }
                _ = bindings.changed() => {}
            }
        }
    }

    /// Number of items that workers have not acknowledged (settled) yet.
    pub(crate) fn unsettled(&self) -> u64 {
        self.user_links.unsettled_count() + self.channel_links.unsettled_count() + self.push_links.unsettled_count()
    }
}
