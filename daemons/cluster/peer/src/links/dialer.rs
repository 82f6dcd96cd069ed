//! Keeps a connection to every other node. Tries all its known addresses.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;

use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet, spawn_blocking};
use tokio::time::sleep;
use wk_os::backoff::Backoff;
use wk_os::file::{self, MODE_DEFAULT};
use wk_proto::peer::v1::Purpose;
use wk_rpc::limits::RECONNECT_BACKOFF;
use wk_telemetry::read_text_or_report;
use wk_types::NodeId;

use super::address_book::{self, AddressBook, advertised_address};
use super::parallel_dial::first_connection;
use super::{HandshakeLock, LinkSettings, SharedLinkState, client};
use crate::handshake::HandshakeError;
use crate::tls::PeerStream;

/// Starts dialling new members, and stops dialling removed ones. Never returns.
pub(super) async fn run(shared: &Arc<SharedLinkState>) {
    let mut peers = shared.peers.subscribe();
    let mut tasks = JoinSet::new();
    let mut dial_tasks = HashMap::<NodeId, AbortHandle>::new();
    loop {
        let nodes: Vec<NodeId> = peers.borrow_and_update().iter().flatten().map(|peer| peer.node).collect();
        dial_tasks.retain(|node, task| {
            let is_member = nodes.contains(node);
            if !is_member {
                task.abort();
                shared.clients.lock().remove(node);
            }
            is_member
        });
        for node in nodes {
            dial_tasks.entry(node).or_insert_with(|| tasks.spawn(dial_loop(Arc::clone(shared), node)));
        }
        // This never fails, because the sender lives in `shared`.
        if peers.changed().await.is_err() {
            return;
        }
        while tasks.try_join_next().is_some() {}
    }
}

/// Keeps one node connected. Never returns.
async fn dial_loop(shared: Arc<SharedLinkState>, node: NodeId) {
    let mut backoff = RECONNECT_BACKOFF;
    let mut book_rx = shared.address_book.subscribe();
    loop {
        let addresses = shared.addresses_of(node);
        // Cancel-safe: an interrupted attempt is repeated.
        let attempt = tokio::select! {
            attempt = shared.dial_any(node, Purpose::Peer, &addresses, &backoff) => attempt,
            () = wait_for_address_change(&shared, node, &addresses, &mut book_rx) => continue,
        };
        match attempt {
            Ok((address, mut conn)) => {
                backoff.reset();
                if let Ok(resolved) = conn.socket().peer_addr() {
                    shared.tunnel_dialer.set_address(node, resolved);
                }
                shared.address_book.send_if_modified(|address_book| address_book.record_success(node, &address));
                if shared.tracker.lock().set_connect_error(node, None) {
                    tracing::info!(%node, address, "node is reachable again");
                }
                let result = client::run(&shared, node, conn).await;
                tracing::info!(%node, address, outcome = ?result, "connection to a node has ended");
            }
            Err(failures) => {
                let address = shared.member_address(node).unwrap_or_default();
                let err = address_book::explain_unreachable(node, &address, failures);
                if shared.tracker.lock().set_connect_error(node, Some(err.clone())) {
                    tracing::warn!(%node, address, err = err.as_str(), "node is unreachable");
                }
            }
        }
        sleep(backoff.next_delay()).await;
    }
}

/// Returns when the known addresses of a node have changed.
async fn wait_for_address_change(
    shared: &SharedLinkState,
    node: NodeId,
    addresses: &[String],
    book_rx: &mut watch::Receiver<AddressBook>,
) {
    // This never fails, because the sender lives in `shared`.
    while book_rx.changed().await.is_ok() && shared.addresses_of(node) == addresses {}
}

impl SharedLinkState {
    /// Best known address of a node.
    pub(super) fn address_of(&self, node: NodeId) -> Option<String> {
        self.addresses_of(node).into_iter().next()
    }

    /// All possible addresses of a node, the best one first.
    pub(super) fn addresses_of(&self, node: NodeId) -> Vec<String> {
        let LinkSettings { seeds, init_nodes, .. } = &self.settings;
        let configured = seeds
            .iter()
            .chain(init_nodes)
            .filter(|configured| configured.id == node.0)
            .map(|configured| configured.addr.to_string());
        let known: Vec<String> = self.member_address(node).into_iter().chain(configured).collect();
        self.address_book.borrow().candidates(node, known)
    }

    /// Address of a node in the list of members.
    pub(super) fn member_address(&self, node: NodeId) -> Option<String> {
        self.peers.borrow().iter().flatten().find(|peer| peer.node == node).map(|peer| peer.address.clone())
    }

    /// Address of this node, as the node at the other end of a connection can reach it.
    pub(super) fn advertised_address(&self, conn: &mut Box<dyn PeerStream>) -> String {
        let local_ip = conn.socket().local_addr().map_or_else(|_| wk_config::machine_ip(), |address| address.ip());
        advertised_address(&self.settings, self.listen_addr, local_ip)
    }

    /// Records an address that was reported for a node.
    pub(super) fn record_reported_address(&self, node: NodeId, address: String) {
        self.address_book.send_if_modified(|address_book| address_book.record_reported(node, address));
    }

    /// Dials all addresses of a node. See [`first_connection`].
    pub(super) async fn dial_any(
        &self,
        node: NodeId,
        purpose: Purpose,
        addresses: &[String],
        backoff: &Backoff,
    ) -> Result<(String, Box<dyn PeerStream>), Vec<(String, HandshakeError)>> {
        let handshake_lock = &HandshakeLock::default();
        first_connection(addresses, backoff, |address| async move {
            self.dial(address, Some(node), (purpose, ""), handshake_lock).await.map(|(conn, _)| conn)
        })
        .await
    }
}

/// Reads the addresses that an earlier process has saved.
pub(super) fn load_address_book(file: Option<&Path>) -> AddressBook {
    // Without the file, the other known addresses are tried.
    file.and_then(read_text_or_report).map_or_else(AddressBook::default, |text| AddressBook::parse(&text))
}

/// Saves the addresses of other nodes for the next process. Never returns.
pub(super) async fn persist_address_book(shared: &SharedLinkState) {
    let Some(file) = &shared.settings.address_file else { return std::future::pending().await };
    let mut book_rx = shared.address_book.subscribe();
    let mut saved_text = book_rx.borrow_and_update().to_text();
    // This never fails, because the sender lives in `shared`.
    while book_rx.changed().await.is_ok() {
        let text = book_rx.borrow_and_update().to_text();
        if text == saved_text {
            continue;
        }
        let path = file.clone();
        let content = text.clone();
        match spawn_blocking(move || file::replace(&path, MODE_DEFAULT, content)).await {
            Ok(Ok(())) => saved_text = text,
            failure => tracing::debug!(?failure, "cannot save the addresses of other nodes"),
        }
    }
}
