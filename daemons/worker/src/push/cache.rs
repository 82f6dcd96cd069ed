//! Sessions of the receivers that a push worker owns.

use std::sync::Arc;

use hashbrown::HashMap;
use slab::Slab;
use smallvec::SmallVec;
use wk_link::item;
use wk_types::channel::EDITS_CHANNEL;
use wk_types::{ConnId, DeviceLevel, MessageId};
use wk_wire::Version;
use wk_wire::crypto::SessionKeys;

use super::commands::Given;
use super::retry::Unacked;
use crate::gateways::{self, Life, Void};
use crate::limits::RECENT_IDS;

/// Connection that gets RECVs.
#[derive(Debug)]
pub struct Conn {
    pub id: ConnId,
    /// Gateway that holds the connection.
    pub gateway: Life,
    /// Negotiated protocol version.
    pub version: Version,
    /// The client uses JSON-RPC.
    pub json: bool,
    /// The client uses JSON-RPC and gets each key in camelCase and in snake_case.
    pub snake_case: bool,
    /// Payloads must be encrypted. Without keys, nothing is sent.
    pub encrypted: bool,
    pub keys: Option<SessionKeys>,
    pub level: DeviceLevel,
    /// The app is suspended: the connection is open, but does not acknowledge messages. Ends with the next RECVACK.
    pub asleep: bool,
    pub uid: Arc<str>,
    /// Frames that wait for their RECVACK.
    pub unacked: Unacked,
    /// Last commands that were sent to the connection. Only kept for devices of level master.
    pub commands: Given,
    /// The client has subscribed to notices about edited messages.
    pub hears_edits: bool,
    /// True while the connection is in `Push::scan`, the connections with frames that wait for a RECVACK.
    pub listed: bool,
    /// Data channels to which the connection has subscribed.
    channels: Vec<Box<str>>,
    recent: Recent,
}

impl Conn {
    /// Creates a connection from a session that the gateway reports.
    pub fn new(s: &item::Session<'_>, gateway: Life) -> Self {
        Self {
            id: s.conn,
            gateway,
            version: Version::negotiate(s.version),
            json: s.json,
            snake_case: s.snake_case,
            encrypted: s.encrypted,
            keys: gateways::keys(s),
            level: s.device_level,
            asleep: false,
            uid: s.uid.into(),
            unacked: Unacked::default(),
            commands: Given::default(),
            hears_edits: false,
            listed: false,
            channels: Vec::new(),
            recent: Recent::default(),
        }
    }

    /// True for a device of level master whose app runs.
    pub fn is_master(&self) -> bool {
        self.level == DeviceLevel::MASTER && !self.asleep
    }

    /// True when the client supports EVENTs, and so gets the text of a stream while it is written.
    #[must_use]
    pub fn knows_events(&self) -> bool {
        self.json || self.version.has_event()
    }

    /// Notes a message id. Returns false if this connection has got the message before.
    pub fn first_time(&mut self, id: MessageId) -> bool {
        self.recent.insert(id)
    }
}

/// Last message ids that a connection got.
#[derive(Debug, Default)]
struct Recent {
    ids: Vec<MessageId>,
    next: usize,
    newest: MessageId,
}

impl Recent {
    fn insert(&mut self, id: MessageId) -> bool {
        // Ids contain their time, so an id above all others is new.
        if id <= self.newest && self.ids.contains(&id) {
            return false;
        }
        self.newest = self.newest.max(id);
        if self.ids.len() < RECENT_IDS {
            self.ids.push(id);
        } else if let Some(place) = self.ids.get_mut(self.next) {
            *place = id;
            self.next = (self.next + 1) % RECENT_IDS;
        }
        true
    }
}

/// Presence of a receiver, as its connections show it (`docs/protocol/semantics.md` §6).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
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
    by_uid: HashMap<Arc<str>, SmallVec<[usize; 2]>>,
    /// Connections that have subscribed to a data channel, by channel id.
    by_channel: HashMap<Box<str>, Vec<usize>>,
    /// Number of connections with [`Conn::hears_edits`].
    hearing_edits: usize,
}

impl Sessions {
    /// Adds a connection. If it replaces one with the same id, the unacknowledged frames, subscriptions and remembered message ids are kept.
    pub fn insert(&mut self, mut conn: Conn) {
        let mut channels = Vec::new();
        if let Some(old) = self.remove(conn.id) {
            channels = old.channels;
            conn.asleep = old.asleep;
            conn.unacked = old.unacked;
            conn.listed = old.listed;
            conn.commands = old.commands;
            conn.recent = old.recent;
            conn.hears_edits = old.hears_edits;
        }
        let uid = Arc::clone(&conn.uid);
        let id = conn.id;
        self.hearing_edits += usize::from(conn.hears_edits);
        let index = self.conns.insert(conn);
        self.by_id.insert(id, index);
        self.by_uid.entry(uid).or_default().push(index);
        for channel_id in channels {
            self.subscribe(id, &channel_id);
        }
    }

    /// Subscribes a connection to a data channel.
    pub fn subscribe(&mut self, id: ConnId, channel_id: &str) {
        let Some(index) = self.index(id) else { return };
        let Some(conn) = self.conns.get_mut(index) else { return };
        // Most connections may subscribe to this channel, so use a flag instead of a list. Removing a connection from such a long list would be slow.
        if channel_id == EDITS_CHANNEL {
            self.hearing_edits += usize::from(!std::mem::replace(&mut conn.hears_edits, true));
            return;
        }
        if !conn.channels.iter().any(|known| **known == *channel_id) {
            conn.channels.push(channel_id.into());
            self.by_channel.entry_ref(channel_id).or_default().push(index);
        }
    }

    /// Ends a subscription.
    pub fn unsubscribe(&mut self, id: ConnId, channel_id: &str) {
        let Some(index) = self.index(id) else { return };
        if let Some(conn) = self.conns.get_mut(index) {
            conn.channels.retain(|known| **known != *channel_id);
        }
        self.leave(index, channel_id);
    }

    fn leave(&mut self, index: usize, channel_id: &str) {
        let Some(list) = self.by_channel.get_mut(channel_id) else { return };
        list.retain(|i| *i != index);
        if list.is_empty() {
            self.by_channel.remove(channel_id);
        }
    }

    /// Indexes in `conns` of the connections that have subscribed to a data channel.
    pub fn subscribed(&self, channel_id: &str) -> Vec<usize> {
        self.by_channel.get(channel_id).cloned().unwrap_or_default()
    }

    /// Removes a connection. Returns it with its unacknowledged frames.
    pub fn remove(&mut self, id: ConnId) -> Option<Conn> {
        let index = self.by_id.remove(&id)?;
        let conn = self.conns.try_remove(index)?;
        self.hearing_edits -= usize::from(conn.hears_edits);
        if let Some(list) = self.by_uid.get_mut(&*conn.uid) {
            list.retain(|i| *i != index);
            if list.is_empty() {
                self.by_uid.remove(&*conn.uid);
            }
        }
        for channel_id in &conn.channels {
            self.leave(index, channel_id);
        }
        Some(conn)
    }

    /// Removes and returns sessions that are no longer valid, for example because their gateway has ended. `void` selects them.
    pub fn void(&mut self, void: Void) -> Vec<Conn> {
        let hit = self.conns.iter().filter(|(_, c)| void.hits(c.gateway));
        let ids: Vec<ConnId> = hit.map(|(_, c)| c.id).collect();
        ids.into_iter().filter_map(|id| self.remove(id)).collect()
    }

    /// Removes and returns the sessions of users for whom `owned` is false.
    pub fn keep(&mut self, owned: impl Fn(&str) -> bool) -> Vec<Conn> {
        let gone: Vec<ConnId> = self.conns.iter().filter(|(_, c)| !owned(&c.uid)).map(|(_, c)| c.id).collect();
        gone.into_iter().filter_map(|id| self.remove(id)).collect()
    }

    /// Indexes in `conns` of a user's connections. Empty for an unknown uid.
    pub fn of(&self, uid: &str) -> SmallVec<[usize; 2]> {
        self.by_uid.get(uid).cloned().unwrap_or_default()
    }

    pub fn at(&mut self, index: usize) -> Option<&mut Conn> {
        self.conns.get_mut(index)
    }

    pub fn get(&self, id: ConnId) -> Option<&Conn> {
        self.conns.get(*self.by_id.get(&id)?)
    }

    pub fn index(&self, id: ConnId) -> Option<usize> {
        self.by_id.get(&id).copied()
    }

    /// True when any client has asked for notices about edited messages.
    #[must_use]
    pub fn hear_edits(&self) -> bool {
        self.hearing_edits > 0
    }

    /// Presence of the user with these connections, as the backend sees it.
    pub fn standing(&self, conns: &[usize]) -> Standing {
        let master = |i: &usize| self.conns.get(*i).is_some_and(Conn::is_master);
        match conns {
            [] => Standing::Offline,
            some if some.iter().any(master) => Standing::OnlineMaster,
            _ => Standing::OnlineSlave,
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
    pub fn users(&self) -> usize {
        self.by_uid.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_new_once() {
        let mut recent = Recent::default();
        assert!(recent.insert(10) && recent.insert(11) && recent.insert(5));
        assert!(!recent.insert(10) && !recent.insert(5) && !recent.insert(11));
        for id in 100..100 + i64::try_from(RECENT_IDS).expect("small") {
            assert!(recent.insert(id));
        }
        assert!(recent.insert(10), "forgotten after {RECENT_IDS} others");
    }
}
