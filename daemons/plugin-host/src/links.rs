//! Links between the plugin host and the workers. Workers ask whether a message may be stored, and pass on messages for users who are bound to
//! plugins. The host sends the answers, and tells the workers which messages the plugins need.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures_util::future::join_all;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use wk_lifecycle::Context;
use wk_link::item::{Bound, Encoder, Receivers, SendHook};
use wk_link::ring::Window;
use wk_link::sender::Preamble;
use wk_link::verdicts::Verdicts;
use wk_link::{Delivery, Handler, Keep, Kind, LinkHooks, LinkServer, LinkSet, LinkSetConfig, Outgoing, Peer, PeerEvent};
use wk_rpc::backoff::Backoff;
use wk_types::{Bucket, Daemon, Place, Pool};

use crate::ask::Questions;
use crate::host::Host;
use crate::limits::BOUND_USERS;
use crate::receive::Replies;
use crate::registry::Method;

/// Handler of the items from workers.
#[derive(Debug)]
struct Incoming {
    questions: Questions,
    replies: Replies,
}

impl Handler for Incoming {
    fn deliver(&self, peer: &Peer, items: Vec<Delivery>) {
        for item in items {
            let taken = match item.kind {
                // The question is acknowledged (settled) later, when its worker has received the answer.
                Kind::Ask if self.questions.take(peer, &item) => continue,
                Kind::Receive => self.replies.take(&item.body),
                _ => false,
            };
            if !taken {
                tracing::error!(sender = peer.name(), kind = ?item.kind, "item is not for a plugin host");
            }
            peer.settle(item.position);
        }
    }

    fn peer(&self, peer: &Peer, event: PeerEvent) {
        tracing::debug!(peer = peer.name(), incarnation = peer.incarnation(), ?event, "worker link");
    }
}

/// Tells workers whether any plugin wants to see messages before they are stored. It is the first item that a restarted worker gets.
#[derive(Debug, Default)]
struct Wanted(AtomicBool);

impl Wanted {
    fn item(&self) -> Bytes {
        Encoder::default().encode(&SendHook { wanted: self.0.load(Ordering::Relaxed) })
    }
}

impl Preamble for Wanted {
    fn items(&self, _to: Place) -> Vec<(Kind, Bucket, Bytes)> {
        vec![(Kind::SendHook, Bucket::default(), self.item())]
    }
}

/// Tells push workers which users are bound to plugins. It is the first item that a restarted push worker gets.
#[derive(Debug)]
struct BoundUsers(Host);

impl BoundUsers {
    fn items(&self) -> Vec<Bytes> {
        let bound = self.0.bindings().get();
        let uids: Vec<&str> = bound.keys().map(String::as_str).collect();
        let mut parts: Vec<&[&str]> = uids.chunks(BOUND_USERS).collect();
        if parts.is_empty() {
            parts.push(&[]);
        }
        let item = |(part, uids): (usize, &[&str])| {
            let (count, list) = Receivers::encode_list(uids.iter().copied());
            Encoder::default().encode(&Bound { anew: part == 0, uids: Receivers::new(count, &list) })
        };
        parts.into_iter().enumerate().map(item).collect()
    }
}

impl Preamble for BoundUsers {
    fn items(&self, _to: Place) -> Vec<(Kind, Bucket, Bytes)> {
        // Send nothing until the bindings are loaded. Meanwhile a push worker keeps the list from the previous run of the host, or waits for one.
        if self.0.bindings().follow().borrow().0 == 0 {
            return Vec::new();
        }
        self.items().into_iter().map(|body| (Kind::Bound, Bucket::default(), body)).collect()
    }
}

/// Links to all workers.
#[derive(Debug, Clone)]
pub(crate) struct Links {
    users: LinkSet,
    channels: LinkSet,
    pushes: LinkSet,
    wanted: Arc<Wanted>,
    bound: Arc<BoundUsers>,
}

impl Links {
    /// Starts the links and the link server. They end with `stop`.
    pub(crate) fn start(context: &Context, host: &Host, tasks: &TaskTracker, stop: &CancellationToken) -> (Self, LinkServer) {
        let (wanted, verdicts) = (Arc::<Wanted>::default(), Verdicts::default());
        let bound = Arc::new(BoundUsers(host.clone()));
        let link = |pool, preamble: Arc<dyn Preamble>| {
            let mut config = LinkSetConfig::new(Daemon::Worker(pool), context.instance(), context.incarnation());
            config.window = Window::new(context.config().links.batches, context.config().links.batch_items);
            let (done, poisoned) = (verdicts.clone(), verdicts.clone());
            let hooks = LinkHooks {
                preamble: Some(preamble),
                on_done: Arc::new(move |tokens| done.done(tokens)),
                on_lost: None,
                quarantine: None,
                on_poison: Arc::new(move |item| poisoned.done(&[item.token])),
            };
            LinkSet::start(config, context.table(), hooks, tasks, stop.clone())
        };
        let users = link(Pool::User, Arc::clone(&wanted) as Arc<dyn Preamble>);
        let channels = link(Pool::Channel, Arc::clone(&wanted) as Arc<dyn Preamble>);
        let pushes = link(Pool::Push, Arc::clone(&bound) as Arc<dyn Preamble>);
        let links = Self { users, channels, pushes, wanted, bound };
        let questions = Questions::new(host.clone(), links.channels.clone(), verdicts.clone());
        let server = LinkServer::new(
            context.instance(),
            context.incarnation(),
            Arc::new(Incoming { questions, replies: Replies::new(host.clone()) }),
        );
        (links, server)
    }

    /// Tells workers whether any plugin wants to see messages. Repeats this after each change.
    pub(crate) async fn keep_telling(&self, host: &Host) {
        let mut changes = host.changes();
        loop {
            let sees = host.registry().in_order(Method::Send).iter().any(|plugin| plugin.connected().is_some());
            self.tell(sees || !host.config().required.is_empty());
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// Tells workers whether they must ask the host about each message.
    pub(crate) fn tell(&self, wanted: bool) {
        if self.wanted.0.swap(wanted, Ordering::Relaxed) == wanted {
            return;
        }
        let body = self.wanted.item();
        for links in [&self.users, &self.channels] {
            for slot in links.slots() {
                let item = Outgoing { bucket: Bucket::default(), kind: Kind::SendHook, body: body.clone(), keep: Keep::UntilReceived };
                links.push_slot(slot, item, 0);
            }
        }
    }

    /// Tells push workers which users are bound to plugins. Repeats this after each change.
    pub(crate) async fn keep_binding(&self, host: &Host) {
        let mut pause = Backoff::default();
        while let Err(err) = host.bindings().load(host.cluster()).await {
            tracing::debug!(%err, "users of plugins are not known yet");
            tokio::time::sleep(pause.pause()).await;
        }
        let mut bindings = host.bindings().follow();
        loop {
            let version = bindings.borrow_and_update().0;
            let mut told = Vec::new();
            for (slot, body) in
                self.pushes.slots().into_iter().flat_map(|slot| self.bound.items().into_iter().map(move |body| (slot, body)))
            {
                let item = Outgoing { bucket: Bucket::default(), kind: Kind::Bound, body, keep: Keep::UntilReceived };
                told.push(self.pushes.push_wait(Place::here(slot), item));
            }
            // Cancel-safe: the sends are cancelled only when there is a newer version, which is sent next.
            tokio::select! {
                _ = join_all(told) => {
                    host.bindings().told(version);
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
        self.users.unsettled() + self.channels.unsettled() + self.pushes.unsettled()
    }
}
