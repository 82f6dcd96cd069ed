//! Presence and rows of the uids that a user worker owns.

use std::sync::Arc;

use hashbrown::HashMap;
use prost::Message as _;
use smallvec::SmallVec;
use wk_link::item;
use wk_proto::cluster::v1 as pb;
use wk_telemetry::{Damaged, report_broken_invariant};
use wk_types::{ConnId, DeviceFlag, DeviceLevel};
use wk_wire::Version;
use wk_wire::crypto::SessionKeys;

use crate::cache::TwoGenCache;
use crate::gateways::{self, GatewayIncarnation, SessionFilter};
use crate::limits::USER_ROWS_MAX;
use crate::row_versions::RowVersions;

/// Authenticated connection.
#[derive(Debug, Clone)]
pub struct Session {
    pub conn: ConnId,
    /// Gateway that holds the connection.
    pub gateway: GatewayIncarnation,
    pub uid: Arc<str>,
    pub device_id: Box<str>,
    /// Device class.
    pub device_flag: DeviceFlag,
    pub device_level: DeviceLevel,
    /// Session keys; `None` if payloads are not encrypted.
    pub keys: Option<SessionKeys>,
    pub has_valid_token: bool,
    /// See [`crate::gateways::supports_events`].
    pub supports_events: bool,
    /// Unit: monotonic ms.
    pub login_ms: u64,
    /// A kick is in progress, so the connection is not kicked again.
    pub kicked: bool,
}

impl Session {
    /// Session of a connection about which this worker knows only that it has closed.
    pub fn from_closed(conn_closed: &item::ConnClosed<'_>, gateway: GatewayIncarnation) -> Self {
        Self {
            conn: conn_closed.conn,
            gateway,
            uid: conn_closed.uid.into(),
            device_id: Box::default(),
            device_flag: conn_closed.device_flag,
            device_level: DeviceLevel::SLAVE,
            keys: None,
            has_valid_token: false,
            supports_events: false,
            login_ms: 0,
            kicked: false,
        }
    }
}

/// Connections by uid.
#[derive(Debug, Default)]
pub struct Presence {
    conns: HashMap<ConnId, Session>,
    users: HashMap<Arc<str>, SmallVec<ConnId, 2>>,
}

impl Presence {
    pub fn get(&self, conn: ConnId) -> Option<&Session> {
        self.conns.get(&conn)
    }

    /// Connections of a uid.
    pub fn user_sessions<'a>(&'a self, uid: &str) -> impl Iterator<Item = &'a Session> {
        let conns = self.users.get(uid).map_or(&[][..], |conns| conns);
        conns.iter().filter_map(|conn| self.conns.get(conn))
    }

    /// Number of a user's connections with this device class, and of all of them.
    pub fn conn_counts(&self, uid: &str, device_flag: DeviceFlag) -> (u32, u32) {
        let mut same_class = 0;
        let mut all = 0;
        for session in self.user_sessions(uid) {
            same_class += u32::from(session.device_flag == device_flag);
            all += 1;
        }
        (same_class, all)
    }

    /// Marks a connection as kicked.
    pub fn mark_kicked(&mut self, conn: ConnId) {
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
            self.users.insert(Arc::clone(&session.uid), SmallVec::from([conn]));
        }
        self.conns.insert(conn, session);
    }

    pub fn remove(&mut self, conn: ConnId) -> Option<Session> {
        let session = self.conns.remove(&conn)?;
        if let Some(conns) = self.users.get_mut(&*session.uid) {
            conns.retain(|other| *other != conn);
            if conns.is_empty() {
                self.users.remove(&*session.uid);
            }
        } else {
            report_broken_invariant("a session is listed under its uid");
        }
        Some(session)
    }

    /// Removes and returns the sessions of the gateway processes that `filter` selects.
    pub fn remove_stale(&mut self, filter: SessionFilter) -> Vec<Session> {
        let matching = self.conns.values().filter(|session| filter.matches(session.gateway));
        let conns: Vec<ConnId> = matching.map(|session| session.conn).collect();
        conns.into_iter().filter_map(|conn| self.remove(conn)).collect()
    }

    /// Removes the sessions of users for whom `is_owned` is false, and returns them.
    pub fn remove_unowned(&mut self, is_owned: impl Fn(&str) -> bool) -> Vec<Session> {
        let unowned = self.users.iter().filter(|(uid, _)| !is_owned(uid)).flat_map(|(_, conns)| conns.iter().copied());
        unowned.collect::<Vec<_>>().into_iter().filter_map(|conn| self.remove(conn)).collect()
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
        self.users.len()
    }

    /// Checks that the two maps agree.
    ///
    /// # Panics
    /// They do not agree.
    #[cfg(test)]
    pub fn assert_consistent(&self) {
        assert_eq!(self.conns.len(), self.users.values().map(SmallVec::len).sum::<usize>());
        for (uid, conns) in &self.users {
            assert!(!conns.is_empty());
            assert!(conns.iter().all(|conn| self.conns[conn].uid == *uid));
        }
    }
}

/// Session from an item of a gateway.
pub fn parse_session(item: &item::Session<'_>, gateway: GatewayIncarnation) -> Session {
    Session {
        conn: item.conn,
        gateway,
        uid: item.uid.into(),
        device_id: item.device_id.into(),
        device_flag: item.device_flag,
        device_level: item.device_level,
        keys: gateways::session_keys(item),
        has_valid_token: item.has_valid_token,
        supports_events: gateways::supports_events(
            item.protocol.is_json(),
            Version::negotiate(item.protocol.version()),
        ),
        login_ms: item.login_ms,
        kicked: false,
    }
}

/// Part of a user's `ChannelInfoRow` (uid, 1) that decisions need.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Restrictions {
    /// The user may not connect.
    pub ban: bool,
    /// The user may not get a token.
    pub disband: bool,
    /// The user may not send to any channel.
    pub send_ban: bool,
}

/// [`Restrictions`] as it is stored, with the ends of temporary bans. Unit: ms since 1970.
#[derive(Debug, Clone, Copy)]
struct StoredRestrictions {
    restrictions: Restrictions,
    ban_until_ms: i64,
    send_ban_until_ms: i64,
}

impl StoredRestrictions {
    fn from_row(row: &pb::ChannelInfoRow) -> Self {
        Self {
            restrictions: Restrictions { ban: row.ban, disband: row.disband, send_ban: row.send_ban },
            ban_until_ms: expiry_ms(row.banned.as_ref()),
            send_ban_until_ms: expiry_ms(row.muted.as_ref()),
        }
    }

    fn effective_at(self, now_ms: i64) -> Restrictions {
        let Self { restrictions, ban_until_ms, send_ban_until_ms } = self;
        Restrictions {
            ban: restrictions.ban && now_ms < ban_until_ms,
            send_ban: restrictions.send_ban && now_ms < send_ban_until_ms,
            ..restrictions
        }
    }
}

/// End of a restriction; `i64::MAX` if it has none. Unit: ms since 1970.
fn expiry_ms(details: Option<&pb::RestrictionDetails>) -> i64 {
    match details {
        Some(details) if details.until_ms != 0 => details.until_ms,
        _ => i64::MAX,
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
pub enum RowKind {
    /// Info of (uid, 1).
    Restrictions,
    /// Device row.
    Device(DeviceFlag),
    /// Whether the user row exists. It is created with the first token.
    User,
}

/// Cached rows of owned uids. Only this process changes these rows, so a cached row is valid until this process
/// replaces it.
#[derive(Debug)]
pub struct RowCache {
    restrictions: TwoGenCache<Box<str>, StoredRestrictions>,
    devices: TwoGenCache<(Box<str>, u8), Option<Device>>,
    /// Whether a token was ever set, by visitor.
    visitors: TwoGenCache<Box<str>, bool>,
    /// Versions of the rows. A row that was queried before a change is not cached.
    versions: RowVersions,
}

impl Default for RowCache {
    fn default() -> Self {
        Self {
            restrictions: TwoGenCache::new(USER_ROWS_MAX.get()),
            devices: TwoGenCache::new(USER_ROWS_MAX.get()),
            visitors: TwoGenCache::new(USER_ROWS_MAX.get()),
            versions: RowVersions::default(),
        }
    }
}

impl RowCache {
    /// Cached restrictions of a user, without bans that have expired at `now_ms`. Unit: ms since 1970.
    pub fn restrictions(&mut self, uid: &str, now_ms: i64) -> Option<Restrictions> {
        self.restrictions.get(uid).map(|stored| stored.effective_at(now_ms))
    }

    /// Device row, if it is cached; `Some(None)`: there is no such row.
    pub fn device(&mut self, uid: &str, flag: DeviceFlag) -> Option<Option<Device>> {
        self.devices.get(&(Box::from(uid), flag.0))
    }

    /// Whether a token was ever set for a visitor, if that is cached.
    pub fn has_token(&mut self, visitor: &str) -> Option<bool> {
        self.visitors.get(visitor)
    }

    /// Version to pass to [`RowCache::insert_if_current`] with the response to a query.
    pub fn version(&self, uid: &str) -> u32 {
        self.versions.get(uid)
    }

    /// Caches a queried row, unless it has changed since the query. In that case it returns false, and the row must be
    /// queried again.
    ///
    /// # Errors
    /// The stored bytes are not a valid row.
    pub fn insert_if_current(
        &mut self,
        uid: &str,
        kind: RowKind,
        value: Option<&[u8]>,
        version: u32,
    ) -> Result<bool, prost::DecodeError> {
        if version != self.version(uid) {
            return Ok(false);
        }
        match kind {
            RowKind::Restrictions => {
                let row = value.map(pb::ChannelInfoRow::decode).transpose();
                let row = row.inspect_err(|err| Damaged::report_row("channel row", uid, err))?.unwrap_or_default();
                self.restrictions.insert(uid.into(), StoredRestrictions::from_row(&row));
            }
            RowKind::Device(flag) => {
                let row = value.map(pb::DeviceRow::decode).transpose();
                let row = row.inspect_err(|err| Damaged::report_row("device row", uid, err))?.map(|stored| {
                    let level = DeviceLevel(u8::try_from(stored.level).unwrap_or(0));
                    Device { token: stored.token.into(), level, quit_ms: stored.quit_ms }
                });
                self.devices.insert((uid.into(), flag.0), row);
            }
            RowKind::User => self.visitors.insert(uid.into(), value.is_some()),
        }
        Ok(true)
    }

    /// Drops cached rows of a uid after a change. Responses to queries in flight will not be cached.
    pub fn invalidate(&mut self, uid: &str, flags: impl IntoIterator<Item = DeviceFlag>) {
        self.versions.bump(uid);
        self.restrictions.remove(uid);
        self.visitors.remove(uid);
        for flag in flags {
            self.devices.remove(&(Box::from(uid), flag.0));
        }
    }

    /// Drops all rows, because their owner or content may have changed.
    pub fn clear(&mut self) {
        self.restrictions.clear();
        self.devices.clear();
        self.visitors.clear();
        self.versions.bump_all();
    }

    /// Number of cached rows.
    pub fn len(&self) -> usize {
        self.restrictions.len() + self.devices.len() + self.visitors.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// The query for a row.
pub fn row_query(uid: &str, kind: RowKind) -> pb::Query {
    let (table, sub) = match kind {
        RowKind::Restrictions => (pb::Table::ChannelInfo, u32::from(wk_types::ChannelType::PERSON.0)),
        RowKind::Device(flag) => (pb::Table::Device, u32::from(flag.0)),
        RowKind::User => (pb::Table::User, 0),
    };
    let key = pb::RowKey { table: table.into(), id: uid.to_owned(), sub };
    pb::Query { kind: Some(pb::query::Kind::Row(key)) }
}
