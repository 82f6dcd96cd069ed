//! Session registry: connections that are logging in or authenticated, with their keys.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasherDefault, Hasher};

use bytes::Bytes;
use wk_link::item::{self, ClientProtocol};
use wk_proto::gateway::v1 as pb;
use wk_types::{Bucket, ConnId, DeviceFlag, DeviceLevel, JsonDialect};
use wk_wire::Version;
use wk_wire::crypto::SessionKeys;
use wk_wire::jsonrpc::Id;

use crate::messages::{ConnLocation, Login};

/// Progress of a login.
#[derive(Debug)]
pub enum LoginState {
    /// The CONNECT waits until its user worker has capacity.
    Queued {
        /// JSON-RPC: id of the request.
        id: Option<Id>,
    },
    /// The user worker has the CONNECT.
    Authenticating {
        /// JSON-RPC: id of the request.
        id: Option<Id>,
    },
    /// The user worker has accepted the login. The CONNACK waits until the push worker has received the session.
    Registering {
        /// Encoded CONNACK.
        connack: Bytes,
    },
    /// Authenticated. The CONNACK is written, or on its way.
    Open,
    /// The CONNECT was refused, and the connection is about to end.
    Refused,
}

/// Session of one connection.
#[derive(Debug)]
pub struct Session {
    /// Location of the connection.
    pub location: ConnLocation,
    pub state: LoginState,
    pub uid: Box<str>,
    /// Bucket of the uid.
    pub bucket: Bucket,
    pub device_id: Box<str>,
    /// Kind of device, such as app, web or PC.
    pub device_flag: DeviceFlag,
    /// Master or slave device. Set when the login is accepted.
    pub device_level: DeviceLevel,
    /// Protocol of the client. Encryption is set when the login is accepted.
    pub protocol: ClientProtocol<Version>,
    /// AES-128 key; zero without encryption.
    pub aes_key: [u8; 16],
    /// AES-CBC initialization vector.
    pub aes_iv: [u8; 16],
    /// The user has logged in with a valid token.
    pub has_valid_token: bool,
    /// Time of the login. Unit: monotonic ms.
    pub login_ms: u64,
    /// Time of the last SENDACK. Unit: monotonic ms.
    pub last_sendack_ms: Option<u64>,
    /// Data channels to which the connection has subscribed.
    pub subscribed_channels: Option<Box<HashSet<Box<str>>>>,
}

impl Session {
    /// Creates a session for a CONNECT that has just arrived.
    #[must_use]
    pub fn from_login(login: &mut Login) -> Self {
        Self {
            location: login.location,
            state: LoginState::Queued { id: login.id.take() },
            uid: login.connect.uid.as_str().into(),
            bucket: login.bucket,
            device_id: login.connect.device_id.as_str().into(),
            device_flag: login.connect.device_flag,
            device_level: DeviceLevel::SLAVE,
            protocol: login.protocol,
            aes_key: [0; 16],
            aes_iv: [0; 16],
            has_valid_token: false,
            login_ms: 0,
            last_sendack_ms: None,
            subscribed_channels: None,
        }
    }

    /// True when the user worker has accepted the login.
    pub fn is_authenticated(&self) -> bool {
        matches!(self.state, LoginState::Registering { .. } | LoginState::Open)
    }

    /// Returns the keys for encrypting payloads; `None`: this connection uses no payload encryption.
    #[must_use]
    pub fn keys(&self) -> Option<SessionKeys> {
        if !self.protocol.is_encrypted() {
            return None;
        }
        SessionKeys::from_bytes([self.aes_key, self.aes_iv].as_flattened())
    }

    /// Item that tells push and user workers about the session.
    pub fn to_item(&self) -> item::Session<'_> {
        item::Session {
            conn: self.location.conn,
            protocol: self.protocol.with_version(self.protocol.version().get()),
            has_valid_token: self.has_valid_token,
            device_flag: self.device_flag,
            device_level: self.device_level,
            aes_key: self.aes_key,
            aes_iv: self.aes_iv,
            login_ms: self.login_ms,
            uid: &self.uid,
            device_id: &self.device_id,
        }
    }
}

impl Session {
    /// Serializes the session for the program that replaces this one in the same process.
    pub fn pack(&self) -> pb::SessionState {
        let Self {
            location,
            state,
            uid,
            bucket: _,
            device_id,
            device_flag,
            device_level,
            protocol,
            aes_key,
            aes_iv,
            has_valid_token,
            login_ms,
            last_sendack_ms: _,
            subscribed_channels,
        } = self;
        let (state, id, connack) = match state {
            LoginState::Authenticating { id } => (0, id.as_ref(), Bytes::new()),
            LoginState::Registering { connack } => (1, None, connack.clone()),
            LoginState::Open => (2, None, Bytes::new()),
            // Queued logins are closed before a reexec.
            LoginState::Queued { .. } | LoginState::Refused => (3, None, Bytes::new()),
        };
        pb::SessionState {
            conn: location.conn.0,
            state,
            id: id.map(|id| id.as_json().to_owned()),
            connack,
            uid: uid.to_string(),
            device_id: device_id.to_string(),
            device_flag: device_flag.0.into(),
            device_level: device_level.0.into(),
            version: protocol.version().get().into(),
            json: protocol.is_json(),
            both_spellings: protocol.dialect().has_snake_case(),
            v3_dialect: protocol.dialect() == JsonDialect::V3,
            encrypted: protocol.is_encrypted(),
            aes_key: Bytes::copy_from_slice(aes_key),
            aes_iv: Bytes::copy_from_slice(aes_iv),
            has_token: *has_valid_token,
            since_ms: *login_ms,
            channels: subscribed_channels.iter().flat_map(|all| all.iter()).map(ToString::to_string).collect(),
        }
    }

    /// Restores a session. `location` is the new location of its connection. `None`: the state is invalid.
    pub fn unpack(session: pb::SessionState, location: ConnLocation) -> Option<Self> {
        let pb::SessionState {
            conn: _,
            state,
            id,
            connack,
            uid,
            device_id,
            device_flag,
            device_level,
            version,
            json,
            both_spellings,
            v3_dialect,
            encrypted,
            aes_key,
            aes_iv,
            has_token: has_valid_token,
            since_ms: login_ms,
            channels,
        } = session;
        let state = match (state, id) {
            (0, Some(id)) => LoginState::Authenticating { id: Some(Id::from_json(&id)?) },
            (0, None) => LoginState::Authenticating { id: None },
            (1, _) => LoginState::Registering { connack },
            (2, _) => LoginState::Open,
            (3, _) => LoginState::Refused,
            _ => return None,
        };
        let version = Version::negotiate(u8::try_from(version).ok()?);
        let dialect = JsonDialect::new(both_spellings, v3_dialect);
        let protocol = if json {
            ClientProtocol::JsonRpc { version, dialect }
        } else {
            ClientProtocol::Binary { version, encrypted, requested_dialect: dialect }
        };
        let channels: HashSet<Box<str>> = channels.into_iter().map(Into::into).collect();
        Some(Self {
            location,
            state,
            bucket: Bucket::for_key(&uid),
            uid: uid.into(),
            device_id: device_id.into(),
            device_flag: DeviceFlag(u8::try_from(device_flag).ok()?),
            device_level: DeviceLevel(u8::try_from(device_level).ok()?),
            protocol,
            aes_key: aes_key.as_ref().try_into().ok()?,
            aes_iv: aes_iv.as_ref().try_into().ok()?,
            has_valid_token,
            login_ms,
            last_sendack_ms: None,
            subscribed_channels: if channels.is_empty() { None } else { Some(Box::new(channels)) },
        })
    }
}

/// Sessions by connection id.
pub type SessionMap = HashMap<ConnId, Session, BuildHasherDefault<IdHasher>>;

/// New locations of the connections that were taken over from the previous gateway program.
pub type ConnLocations = HashMap<ConnId, ConnLocation, BuildHasherDefault<IdHasher>>;

/// Fast hasher for connection ids and message ids, with one multiplication. Clients cannot choose these ids, so they
/// cannot provoke collisions.
#[derive(Debug, Default, Clone, Copy)]
pub struct IdHasher(u64);

impl Hasher for IdHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u64(u64::from(*byte));
        }
    }

    fn write_u64(&mut self, value: u64) {
        // `HashMap` uses the low bits of a hash for the position and the high bits for a tag, so both must depend on
        // every input bit.
        let mixed = (self.0 ^ value).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        self.0 = mixed ^ (mixed >> 32);
    }

    fn write_i64(&mut self, value: i64) {
        self.write_u64(value.cast_unsigned());
    }
}
