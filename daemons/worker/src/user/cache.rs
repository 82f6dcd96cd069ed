//! Presence and rows of the uids that a user worker owns.

use std::sync::Arc;

use hashbrown::HashMap;
use prost::Message as _;
use smallvec::SmallVec;
use wk_link::item;
use wk_proto::cluster::v1 as pb;
use wk_types::{ConnId, DeviceFlag, DeviceLevel};
use wk_wire::crypto::SessionKeys;

use crate::cache::TwoGen;
use crate::gateways::{self, Life, Void};
use crate::limits::USER_ROWS_MAX;
use crate::row_versions::RowVersions;

/// Authenticated connection.
#[derive(Debug, Clone)]
pub struct Session {
    pub conn: ConnId,
    /// Gateway that holds the connection.
    pub gateway: Life,
    pub uid: Arc<str>,
    pub device_id: Box<str>,
    /// Device class.
    pub flag: DeviceFlag,
    pub level: DeviceLevel,
    /// Session keys; `None` if payloads are not encrypted.
    pub keys: Option<SessionKeys>,
    /// The user has shown a valid token.
    pub proven: bool,
    /// A kick is in progress, so the connection is not kicked again.
    pub kicked: bool,
}

impl Session {
    /// Session of a connection about which this worker knows only that it has closed.
    pub fn gone(closed: &item::Closed<'_>, gateway: Life) -> Self {
        Self {
            conn: closed.conn,
            gateway,
            uid: closed.uid.into(),
            device_id: Box::default(),
            flag: closed.device_flag,
            level: DeviceLevel::SLAVE,
            keys: None,
            proven: false,
            kicked: false,
        }
    }
}

/// Connections by uid.
#[derive(Debug, Default)]
pub struct Presence {
    conns: HashMap<ConnId, Session>,
    users: HashMap<Arc<str>, SmallVec<[ConnId; 2]>>,
}

impl Presence {
    pub fn get(&self, conn: ConnId) -> Option<&Session> {
        self.conns.get(&conn)
    }

    /// Connections of a uid.
    pub fn of<'a>(&'a self, uid: &str) -> impl Iterator<Item = &'a Session> {
        let conns = self.users.get(uid).map_or(&[][..], |c| c);
        conns.iter().filter_map(|c| self.conns.get(c))
    }

    /// Marks a connection as kicked.
    pub fn kicked(&mut self, conn: ConnId) {
        if let Some(session) = self.conns.get_mut(&conn) {
            session.kicked = true;
        }
    }

    /// Adds a connection. Replaces one with the same id.
    pub fn insert(&mut self, mut session: Session) {
        self.remove(session.conn);
        let conn = session.conn;
        if let Some((uid, conns)) = self.users.get_key_value_mut(&*session.uid) {
            session.uid = Arc::clone(uid);
            conns.push(conn);
        } else {
            self.users.insert(Arc::clone(&session.uid), SmallVec::from_slice(&[conn]));
        }
        self.conns.insert(conn, session);
    }

    pub fn remove(&mut self, conn: ConnId) -> Option<Session> {
        let session = self.conns.remove(&conn)?;
        if let Some(conns) = self.users.get_mut(&*session.uid) {
            conns.retain(|c| *c != conn);
            if conns.is_empty() {
                self.users.remove(&*session.uid);
            }
        }
        Some(session)
    }

    /// Removes and returns the sessions of the gateway processes that `void` selects.
    pub fn void(&mut self, void: Void) -> Vec<Session> {
        let hit = self.conns.values().filter(|s| void.hits(s.gateway));
        let conns: Vec<ConnId> = hit.map(|s| s.conn).collect();
        conns.into_iter().filter_map(|conn| self.remove(conn)).collect()
    }

    /// Removes the sessions of users for whom `owned` is false, and returns them.
    pub fn keep(&mut self, owned: impl Fn(&str) -> bool) -> Vec<Session> {
        let gone = self.users.iter().filter(|(uid, _)| !owned(uid)).flat_map(|(_, conns)| conns.iter().copied());
        gone.collect::<Vec<_>>().into_iter().filter_map(|conn| self.remove(conn)).collect()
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
        self.users.len()
    }

    /// Checks that the two maps agree.
    ///
    /// # Panics
    /// They do not agree.
    #[cfg(test)]
    pub fn check(&self) {
        assert_eq!(self.conns.len(), self.users.values().map(SmallVec::len).sum::<usize>());
        for (uid, conns) in &self.users {
            assert!(!conns.is_empty());
            assert!(conns.iter().all(|c| self.conns[c].uid == *uid));
        }
    }
}

/// Session from an item of a gateway.
pub fn session(item: &item::Session<'_>, gateway: Life) -> Session {
    Session {
        conn: item.conn,
        gateway,
        uid: item.uid.into(),
        device_id: item.device_id.into(),
        flag: item.device_flag,
        level: item.device_level,
        keys: gateways::keys(item),
        proven: item.proven,
        kicked: false,
    }
}

/// Part of a user's `ChannelInfoRow` (uid, 1) that decisions need.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Info {
    /// The user may not connect.
    pub ban: bool,
    /// The user may not get a token.
    pub disband: bool,
    /// The user may not send to any channel.
    pub send_ban: bool,
}

/// [`Info`] as it is stored, with the ends of temporary bans. Unit: ms since 1970.
#[derive(Debug, Clone, Copy)]
struct StoredInfo {
    info: Info,
    ban_until_ms: i64,
    send_ban_until_ms: i64,
}

impl StoredInfo {
    fn of(row: &pb::ChannelInfoRow) -> Self {
        let until = |bar: &Option<pb::Bar>| bar.as_ref().map(|bar| bar.until_ms).filter(|until| *until != 0).unwrap_or(i64::MAX);
        Self {
            info: Info { ban: row.ban, disband: row.disband, send_ban: row.send_ban },
            ban_until_ms: until(&row.banned),
            send_ban_until_ms: until(&row.muted),
        }
    }

    fn at(self, now_ms: i64) -> Info {
        let Self { info, ban_until_ms, send_ban_until_ms } = self;
        Info { ban: info.ban && now_ms < ban_until_ms, send_ban: info.send_ban && now_ms < send_ban_until_ms, ..info }
    }
}

/// Stored device row.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Device {
    /// Token; may be empty. Never logged.
    pub token: Box<str>,
    pub level: DeviceLevel,
    /// Time of the last `/user/device_quit`; 0: there was none. Unit: ms since 1970.
    pub quit_ms: i64,
}

impl std::fmt::Debug for Device {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Device").field("level", &self.level).finish_non_exhaustive()
    }
}

/// Row that a decision needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Want {
    /// Info of (uid, 1).
    Info,
    /// Device row.
    Device(DeviceFlag),
    /// Whether the user row exists. It is created with the first token.
    User,
}

/// Cached rows of owned uids. Only this process changes these rows, so a cached row is valid until this process replaces it.
#[derive(Debug)]
pub struct Rows {
    infos: TwoGen<Box<str>, StoredInfo>,
    devices: TwoGen<(Box<str>, u8), Option<Device>>,
    /// Whether a token was ever set, by visitor.
    visitors: TwoGen<Box<str>, bool>,
    /// Versions of the rows. A row that was queried before a change is not cached.
    versions: RowVersions,
}

impl Default for Rows {
    fn default() -> Self {
        Self {
            infos: TwoGen::new(USER_ROWS_MAX),
            devices: TwoGen::new(USER_ROWS_MAX),
            visitors: TwoGen::new(USER_ROWS_MAX),
            versions: RowVersions::default(),
        }
    }
}

impl Rows {
    /// Cached info of a user, without bans that have expired at `now_ms`. Unit: ms since 1970.
    pub fn info(&mut self, uid: &str, now_ms: i64) -> Option<Info> {
        self.infos.get(uid).map(|stored| stored.at(now_ms))
    }

    /// Device row, if it is cached; `Some(None)`: there is no such row.
    pub fn device(&mut self, uid: &str, flag: DeviceFlag) -> Option<Option<Device>> {
        self.devices.get(&(Box::from(uid), flag.0))
    }

    /// Whether a token was ever set for a visitor, if that is cached.
    pub fn has_token(&mut self, visitor: &str) -> Option<bool> {
        self.visitors.get(visitor)
    }

    /// Version to pass to [`Rows::learn`] with the answer to a query.
    pub fn version(&self, uid: &str) -> u32 {
        self.versions.of(uid)
    }

    /// Caches a queried row, unless it has changed since the query. In that case it returns false, and the row must be queried again.
    ///
    /// # Errors
    /// The stored bytes are not a valid row.
    pub fn learn(&mut self, uid: &str, want: Want, value: Option<&[u8]>, version: u32) -> Result<bool, prost::DecodeError> {
        if version != self.version(uid) {
            return Ok(false);
        }
        match want {
            Want::Info => {
                let row = value.map(pb::ChannelInfoRow::decode).transpose()?.unwrap_or_default();
                self.infos.insert(uid.into(), StoredInfo::of(&row));
            }
            Want::Device(flag) => {
                let row = value.map(pb::DeviceRow::decode).transpose()?;
                let row = row.map(|r| {
                    let level = DeviceLevel(u8::try_from(r.level).unwrap_or(0));
                    Device { token: r.token.into(), level, quit_ms: r.quit_ms }
                });
                self.devices.insert((uid.into(), flag.0), row);
            }
            Want::User => self.visitors.insert(uid.into(), value.is_some()),
        }
        Ok(true)
    }

    /// Drops cached rows of a uid after a change. Answers to queries in flight will not be cached.
    pub fn changed(&mut self, uid: &str, flags: impl IntoIterator<Item = DeviceFlag>) {
        self.versions.raise(uid);
        self.infos.remove(uid);
        self.visitors.remove(uid);
        for flag in flags {
            self.devices.remove(&(Box::from(uid), flag.0));
        }
    }

    /// Drops all rows, because their owner or content may have changed.
    pub fn clear(&mut self) {
        self.infos.clear();
        self.devices.clear();
        self.visitors.clear();
        self.versions.raise_all();
    }

    /// Number of cached rows.
    pub fn len(&self) -> usize {
        self.infos.len() + self.devices.len() + self.visitors.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// The query for a row.
pub fn query(uid: &str, want: Want) -> pb::Query {
    let (table, sub) = match want {
        Want::Info => (pb::Table::ChannelInfo, u32::from(wk_types::ChannelType::PERSON.0)),
        Want::Device(flag) => (pb::Table::Device, u32::from(flag.0)),
        Want::User => (pb::Table::User, 0),
    };
    let key = pb::RowKey { table: table.into(), id: uid.to_owned(), sub };
    pb::Query { of: Some(pb::query::Of::Row(key)) }
}
