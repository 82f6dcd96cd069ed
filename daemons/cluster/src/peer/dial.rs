//! Keeps a connection to every other node. Tries all its known addresses.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet, spawn_blocking};
use tokio::time::sleep;
use wk_proto::peer::v1::Purpose;
use wk_rpc::backoff::Backoff;
use wk_types::NodeId;

use super::hello::HelloError;
use super::links::{Race, Settings, Shared};
use super::places::{self, Places, own_address};
use super::raft;
use super::secure::Wire;
use crate::files::replace;
use crate::limits::NEXT_ADDRESS_AFTER;

/// Starts dialling new members, and stops dialling removed ones. Never returns.
pub(super) async fn run(shared: &Arc<Shared>) {
    let mut neighbours = shared.neighbours.subscribe();
    let (mut tasks, mut dialled) = (JoinSet::new(), HashMap::<NodeId, AbortHandle>::new());
    loop {
        let wanted: Vec<NodeId> = neighbours.borrow_and_update().iter().flatten().map(|known| known.node).collect();
        dialled.retain(|node, task| {
            let stays = wanted.contains(node);
            if !stays {
                task.abort();
                shared.callers.lock().remove(node);
            }
            stays
        });
        for node in wanted {
            dialled.entry(node).or_insert_with(|| tasks.spawn(keep_dialling(Arc::clone(shared), node)));
        }
        // This never fails, because the sender lives in `shared`.
        if neighbours.changed().await.is_err() {
            return;
        }
        while tasks.try_join_next().is_some() {}
    }
}

/// Keeps one node connected. Never returns.
async fn keep_dialling(shared: Arc<Shared>, node: NodeId) {
    let (mut backoff, mut news) = (Backoff::default(), shared.places.subscribe());
    loop {
        let addresses = shared.addresses_of(node);
        // Cancel-safe: an interrupted attempt is repeated.
        let found = tokio::select! {
            found = shared.find(node, Purpose::Peer, &addresses) => found,
            () = moved(&shared, node, &addresses, &mut news) => continue,
        };
        match found {
            Ok((address, wire)) => {
                backoff.reset();
                shared.places.send_if_modified(|places| places.reach(node, &address));
                if shared.state.lock().reach(node, None) {
                    tracing::info!(%node, address, "node is reached again");
                }
                let ended = raft::run(&shared, node, wire).await;
                tracing::info!(%node, address, ?ended, "connection to a node has ended");
            }
            Err(failed) => {
                let address = shared.listed(node).unwrap_or_default();
                let err = places::why_away(node, &address, failed);
                if shared.state.lock().reach(node, Some(err.clone())) {
                    tracing::warn!(%node, address, err, "node is not reached");
                }
            }
        }
        sleep(backoff.pause()).await;
    }
}

/// Returns when the known addresses of a node have changed.
async fn moved(shared: &Shared, node: NodeId, addresses: &[String], news: &mut watch::Receiver<Places>) {
    // This never fails, because the sender lives in `shared`.
    while news.changed().await.is_ok() && shared.addresses_of(node) == addresses {}
}

impl Shared {
    /// Best known address of a node.
    pub(super) fn address_of(&self, node: NodeId) -> Option<String> {
        self.addresses_of(node).into_iter().next()
    }

    /// All possible addresses of a node, the best one first.
    pub(super) fn addresses_of(&self, node: NodeId) -> Vec<String> {
        let Settings { seeds, list, .. } = &self.settings;
        let named = seeds.iter().chain(list).filter(|named| named.id == node.0).map(|named| named.addr.to_string());
        let known: Vec<String> = self.listed(node).into_iter().chain(named).collect();
        self.places.borrow().all(node, known)
    }

    /// Address of a node in the list of members.
    pub(super) fn listed(&self, node: NodeId) -> Option<String> {
        self.neighbours.borrow().iter().flatten().find(|known| known.node == node).map(|known| known.address.clone())
    }

    /// Address of this node, as the node at the other end of a connection can reach it.
    pub(super) fn own_address(&self, wire: &mut Box<dyn Wire>) -> String {
        let way = wire.socket().local_addr().map_or_else(|_| wk_config::machine_ip(), |address| address.ip());
        own_address(&self.settings, self.address, way)
    }

    /// Records an address that was reported for a node. Does nothing if `cluster.token` is not set, because then anybody could report an address.
    pub(super) fn hear_place(&self, node: NodeId, address: String) {
        if !self.settings.token.is_empty() {
            self.places.send_if_modified(|places| places.hear(node, address));
        }
    }

    /// Dials all addresses of a node in parallel, each a little later than the one before. Returns the first connection, or the errors of all
    /// addresses.
    pub(super) async fn find(
        &self,
        node: NodeId,
        purpose: Purpose,
        addresses: &[String],
    ) -> Result<(String, Box<dyn Wire>), Vec<(String, HelloError)>> {
        let race = &Race::default();
        let dial = |(place, address): (u32, &String)| {
            let address = address.clone();
            async move {
                sleep(NEXT_ADDRESS_AFTER * place).await;
                match self.open(&address, Some(node), (purpose, ""), race).await {
                    Ok((wire, _)) => Ok((address, wire)),
                    Err(err) => Err((address, err)),
                }
            }
        };
        let (mut dialled, mut failed) = ((0..).zip(addresses).map(dial).collect::<FuturesUnordered<_>>(), Vec::new());
        while let Some(answer) = dialled.next().await {
            match answer {
                Ok(found) => return Ok(found),
                Err(why) => failed.push(why),
            }
        }
        Err(failed)
    }
}

/// Reads the addresses that an earlier process has saved.
pub(super) fn remembered(file: Option<&Path>) -> Places {
    // The error is ignored: the other known addresses are tried.
    file.and_then(|file| std::fs::read_to_string(file).ok()).map_or_else(Places::default, |text| Places::read(&text))
}

/// Saves the addresses of other nodes for the next process. Never returns.
pub(super) async fn remember(shared: &Shared) {
    let Some(file) = &shared.settings.places else { return std::future::pending().await };
    let mut places = shared.places.subscribe();
    let mut written = places.borrow_and_update().text();
    // This never fails, because the sender lives in `shared`.
    while places.changed().await.is_ok() {
        let text = places.borrow_and_update().text();
        if text == written {
            continue;
        }
        let (path, next) = (file.clone(), text.clone());
        match spawn_blocking(move || replace(&path, &next)).await {
            Ok(Ok(())) => written = text,
            failed => tracing::debug!(?failed, "addresses of other nodes are not kept"),
        }
    }
}
