//! Sessions of the receivers that a push worker owns.

use std::sync::Arc;

use hashbrown::HashMap;
use slab::Slab;
use smallvec::SmallVec;
use wk_link::item::{self, ClientProtocol};
use wk_telemetry::report_broken_invariant;
use wk_types::channel::EDITS_CHANNEL;
use wk_types::{ConnId, DeviceLevel, MessageId};
use wk_wire::Version;

use super::command_acks::SentCommands;
use super::retry::UnackedFrames;
use crate::gateways::{self, GatewayIncarnation, SessionFilter};
use crate::limits::RECENT_IDS_MAX;

const INDEX_IS_VALID: &str = "a listed index refers to a connection";

/// Connection that gets RECVs.
#[derive(Debug)]
pub struct Conn {
    pub id: ConnId,
    /// Gateway that holds the connection.
    pub gateway: GatewayIncarnation,
    /// Protocol of the client. The gateway encrypts the payloads.
    pub protocol: ClientProtocol<Version>,
    pub device_level: DeviceLevel,
    /// The app is suspended: the connection is open, but does not acknowledge messages. Ends with the next RECVACK.
    pub suspended: bool,
    pub uid: Arc<str>,
    /// Frames that wait for their RECVACK.
    pub unacked: UnackedFrames,
    /// Last commands that were sent to the connection. Only kept for devices of level master.
    pub sent_commands: SentCommands,
    /// The client has subscribed to notices about edited messages.
    pub wants_edits: bool,
    /// True while the connection is in `PushWorker::unacked_conns`, the connections with frames that wait for a
    /// RECVACK.
    pub in_unacked_conns: bool,
    /// Data channels to which the connection has subscribed.
    subscriptions: Vec<Box<str>>,
    /// Index in [`Sessions::recent_ids`], from the first message on.
    recent_ids_index: Option<usize>,
}

impl Conn {
    /// Creates a connection from a session that the gateway reports.
    pub fn new(session: &item::Session<'_>, gateway: GatewayIncarnation) -> Self {
        Self {
            id: session.conn,
            gateway,
            protocol: session.protocol.with_version(Version::negotiate(session.protocol.version())),
            device_level: session.device_level,
            suspended: false,
            uid: session.uid.into(),
            unacked: UnackedFrames::default(),
            sent_commands: SentCommands::default(),
            wants_edits: false,
            in_unacked_conns: false,
            subscriptions: Vec::new(),
            recent_ids_index: None,
        }
    }

    /// True for a device of level master whose app runs.
    pub fn is_active_master(&self) -> bool {
        self.device_level == DeviceLevel::MASTER && !self.suspended
    }

    /// See [`gateways::supports_events`].
    #[must_use]
    pub fn supports_events(&self) -> bool {
        gateways::supports_events(self.protocol.is_json(), self.protocol.version())
    }
}

/// Last message ids that a connection got.
#[derive(Debug, Default)]
struct RecentIds {
    ids: SmallVec<MessageId, RECENT_IDS_MAX>,
    next_index: usize,
    newest: MessageId,
}

impl RecentIds {
    fn insert(&mut self, id: MessageId) -> bool {
        // Ids contain their time, so an id above all others is new.
        if id <= self.newest && self.ids.contains(&id) {
            return false;
        }
        self.newest = self.newest.max(id);
        if self.ids.len() < RECENT_IDS_MAX {
            self.ids.push(id);
        } else if let Some(entry) = self.ids.get_mut(self.next_index) {
            *entry = id;
            self.next_index = (self.next_index + 1) % RECENT_IDS_MAX;
        }
        true
    }
}

/// Presence of a receiver, as its connections show it (`docs/reference/semantics.md` §6).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Presence {
    /// No connection.
    Offline,
    /// Connections, but none of level master whose app runs. For the backend, the user counts as offline.
    OnlineSlave,
    /// At least one connection of level master whose app runs.
    OnlineMaster,
}

/// Sessions by connection and by uid.
#[derive(Debug, Default)]
pub struct Sessions {
    conns: Slab<Conn>,
    by_id: HashMap<ConnId, usize>,
    by_uid: HashMap<Arc<str>, SmallVec<usize, 2>>,
    /// Connections that have subscribed to a data channel, by channel id.
    by_channel: HashMap<String, Vec<usize>>,
    /// One block for all connections. Separate allocations would be made during a burst and outlive it, and so keep
    /// the allocator from returning the pages around them.
    recent_ids: Slab<RecentIds>,
    /// Number of connections with [`Conn::wants_edits`].
    edit_subscribers: usize,
}

impl Sessions {
    /// Adds a connection. If it replaces one with the same id, the unacknowledged frames, subscriptions and remembered
    /// message ids are kept.
    pub fn insert(&mut self, mut conn: Conn) {
        let mut subscriptions = Vec::new();
        conn.recent_ids_index = self.get_mut(conn.id).and_then(|old| old.recent_ids_index.take());
        if let Some(old) = self.remove(conn.id) {
            subscriptions = old.subscriptions;
            conn.suspended = old.suspended;
            conn.unacked = old.unacked;
            conn.in_unacked_conns = old.in_unacked_conns;
            conn.sent_commands = old.sent_commands;
            conn.wants_edits = old.wants_edits;
        }
        let uid = Arc::clone(&conn.uid);
        let id = conn.id;
        self.edit_subscribers += usize::from(conn.wants_edits);
        let index = self.conns.insert(conn);
        self.by_id.insert(id, index);
        self.by_uid.entry(uid).or_default().push(index);
        for channel_id in subscriptions {
            self.subscribe(id, &channel_id);
        }
    }

    /// Records a message id for the connection at an index. Returns false if it has got the message before.
    pub fn mark_sent(&mut self, index: usize, id: MessageId) -> bool {
        let Some(conn) = self.conns.get_mut(index) else {
            report_broken_invariant(INDEX_IS_VALID);
            return false;
        };
        let recent_ids_index =
            *conn.recent_ids_index.get_or_insert_with(|| self.recent_ids.insert(RecentIds::default()));
        self.recent_ids[recent_ids_index].insert(id)
    }

    /// Frees the memory that bursts have left in the queues of the connections.
    pub fn shrink(&mut self) {
        for (_, conn) in &mut self.conns {
            conn.unacked.shrink();
            conn.sent_commands.shrink();
        }
    }

    #[cfg(test)]
    pub(super) fn recent_ids_count(&self) -> usize {
        self.recent_ids.len()
    }

    /// Subscribes a connection to a data channel.
    pub fn subscribe(&mut self, id: ConnId, channel_id: &str) {
        let Some(index) = self.index_of(id) else { return };
        let Some(conn) = self.conn_mut(index) else { return };
        // Most connections may subscribe to this channel, so use a flag instead of a list. Removing a connection from
        // such a long list would be slow.
        if channel_id == EDITS_CHANNEL {
            if !conn.wants_edits {
                conn.wants_edits = true;
                self.edit_subscribers += 1;
            }
            return;
        }
        if !conn.subscriptions.iter().any(|subscribed_id| **subscribed_id == *channel_id) {
            conn.subscriptions.push(channel_id.into());
            self.by_channel.entry_ref(channel_id).or_default().push(index);
        }
    }

    /// Ends a subscription.
    pub fn unsubscribe(&mut self, id: ConnId, channel_id: &str) {
        let Some(index) = self.index_of(id) else { return };
        if let Some(conn) = self.conn_mut(index) {
            conn.subscriptions.retain(|subscribed_id| **subscribed_id != *channel_id);
        }
        self.remove_subscriber(index, channel_id);
    }

    fn remove_subscriber(&mut self, index: usize, channel_id: &str) {
        let Some(list) = self.by_channel.get_mut(channel_id) else { return };
        list.retain(|i| *i != index);
        if list.is_empty() {
            self.by_channel.remove(channel_id);
        }
    }

    /// Indexes in `conns` of the connections that have subscribed to a data channel.
    pub fn subscribers(&self, channel_id: &str) -> Vec<usize> {
        self.by_channel.get(channel_id).cloned().unwrap_or_default()
    }

    /// Removes a connection. Returns it with its unacknowledged frames.
    pub fn remove(&mut self, id: ConnId) -> Option<Conn> {
        let index = self.by_id.remove(&id)?;
        let Some(mut conn) = self.conns.try_remove(index) else {
            report_broken_invariant(INDEX_IS_VALID);
            return None;
        };
        if let Some(recent_ids_index) = conn.recent_ids_index.take() {
            self.recent_ids.remove(recent_ids_index);
        }
        self.edit_subscribers -= usize::from(conn.wants_edits);
        if let Some(list) = self.by_uid.get_mut(&*conn.uid) {
            list.retain(|i| *i != index);
            if list.is_empty() {
                self.by_uid.remove(&*conn.uid);
            }
        } else {
            report_broken_invariant("a connection is listed under its uid");
        }
        for channel_id in &conn.subscriptions {
            self.remove_subscriber(index, channel_id);
        }
        Some(conn)
    }

    /// Removes and returns sessions that are no longer valid, for example because their gateway has ended. `filter`
    /// selects them.
    pub fn remove_stale(&mut self, filter: SessionFilter) -> Vec<Conn> {
        let matching = self.conns.iter().filter(|(_, conn)| filter.matches(conn.gateway));
        let ids: Vec<ConnId> = matching.map(|(_, conn)| conn.id).collect();
        ids.into_iter().filter_map(|id| self.remove(id)).collect()
    }

    /// Removes and returns the sessions of users for whom `is_owned` is false.
    pub fn remove_unowned(&mut self, is_owned: impl Fn(&str) -> bool) -> Vec<Conn> {
        let unowned: Vec<ConnId> =
            self.conns.iter().filter(|(_, conn)| !is_owned(&conn.uid)).map(|(_, conn)| conn.id).collect();
        unowned.into_iter().filter_map(|id| self.remove(id)).collect()
    }

    /// Indexes in `conns` of a user's connections. Empty for an unknown uid.
    pub fn user_conns(&self, uid: &str) -> SmallVec<usize, 2> {
        self.by_uid.get(uid).cloned().unwrap_or_default()
    }

    /// Connection at an index that this table has returned since the last removal. Any other index is a bug.
    pub fn conn_mut(&mut self, index: usize) -> Option<&mut Conn> {
        let conn = self.conns.get_mut(index);
        if conn.is_none() {
            report_broken_invariant(INDEX_IS_VALID);
        }
        conn
    }

    /// `None`: the connection has ended, or belongs to another worker.
    pub fn get_mut(&mut self, id: ConnId) -> Option<&mut Conn> {
        self.conn_mut(self.index_of(id)?)
    }

    pub fn get(&self, id: ConnId) -> Option<&Conn> {
        self.conns.get(*self.by_id.get(&id)?)
    }

    pub fn index_of(&self, id: ConnId) -> Option<usize> {
        self.by_id.get(&id).copied()
    }

    /// True when any client has asked for notices about edited messages.
    #[must_use]
    pub fn has_edit_subscribers(&self) -> bool {
        self.edit_subscribers > 0
    }

    /// Presence of the user with these connections, as the backend sees it.
    pub fn presence(&self, conns: &[usize]) -> Presence {
        let is_master = |i: &usize| self.conns.get(*i).is_some_and(Conn::is_active_master);
        match conns {
            [] => Presence::Offline,
            conns if conns.iter().any(is_master) => Presence::OnlineMaster,
            _ => Presence::OnlineSlave,
        }
    }

    /// Number of connections.
    pub fn len(&self) -> usize {
        self.conns.len()
    }

    pub fn is_empty(&self) -> bool {
        self.conns.is_empty()
    }

    /// Number of users with a connection.
    pub fn user_count(&self) -> usize {
        self.by_uid.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recent_ids_detect_duplicates_within_window() {
        let mut recent_ids = RecentIds::default();
        assert!(recent_ids.insert(10));
        assert!(recent_ids.insert(11));
        assert!(recent_ids.insert(5));
        assert!(!recent_ids.insert(10));
        assert!(!recent_ids.insert(5));
        assert!(!recent_ids.insert(11));
        for id in 100..100 + i64::try_from(RECENT_IDS_MAX).expect("small") {
            assert!(recent_ids.insert(id));
        }
        assert!(recent_ids.insert(10), "forgotten after {RECENT_IDS_MAX} others");
        assert!(!recent_ids.ids.spilled(), "the ids need no allocation of their own");
    }
}
