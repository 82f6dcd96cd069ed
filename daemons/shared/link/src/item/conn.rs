//! Items about connections: login, session, disconnect.

use bytes::{BufMut, BytesMut};
use wk_types::{ConnId, DeviceFlag, DeviceLevel, JsonDialect, Reason};

use super::{Body, ClientProtocol};
use crate::codec::{DecodeError, Reader, put_text};
use crate::{TokenRequirement, impl_body};

/// Parsed CONNECT of a client. Settled when the user worker has updated the presence.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Connect<'a> {
    /// Connection id.
    pub conn: ConnId,
    /// Time at which the socket was accepted, in monotonic ms of the node.
    pub accepted_ms: u64,
    /// Protocol version of the client.
    pub version: u8,
    /// True for JSON-RPC.
    pub json: bool,
    /// Device class.
    pub device_flag: DeviceFlag,
    /// Clock of the client. Unit: ms since 1970.
    pub client_timestamp_ms: i64,
    /// Device id.
    pub device_id: &'a str,
    /// User id.
    pub uid: &'a str,
    /// Token, may be empty. Never logged.
    pub token: &'a str,
    /// Public key of the client in base64; may be empty.
    pub client_key: &'a str,
    /// Address of the client for display: `192.0.2.1:5000`.
    pub peer_addr: &'a str,
    /// Whether the settings of the gateway require a token for this login.
    pub token_requirement: TokenRequirement,
}

impl_body!(
    Connect<'a>: conn, accepted_ms, version, json, device_flag, client_timestamp_ms, device_id, uid, token, client_key,
    peer_addr, ..token_requirement
);

/// An authenticated connection, as the registry of the gateway stores it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Session<'a> {
    /// Connection id.
    pub conn: ConnId,
    /// Protocol of the client, with a version from 0 to 6. Encrypted payloads use the keys below.
    pub protocol: ClientProtocol<u8>,
    /// True when the user logged in with a valid token.
    pub has_valid_token: bool,
    /// Device class.
    pub device_flag: DeviceFlag,
    /// Device level.
    pub device_level: DeviceLevel,
    /// AES-128 key.
    pub aes_key: [u8; 16],
    /// AES-CBC initialisation vector (the salt).
    pub aes_iv: [u8; 16],
    /// Time of the login, in monotonic ms of the node.
    pub login_ms: u64,
    /// User id.
    pub uid: &'a str,
    /// Device id.
    pub device_id: &'a str,
}

impl std::fmt::Debug for Session<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Session")
            .field("conn", &self.conn)
            .field("uid", &self.uid)
            .field("version", &self.protocol.version())
            .finish_non_exhaustive()
    }
}

impl<'a> Body<'a> for Session<'a> {
    fn encode(&self, out: &mut BytesMut) {
        out.put_u64_le(self.conn.0);
        let dialect = self.protocol.dialect();
        out.put_u8(self.protocol.version());
        out.put_u8(
            u8::from(self.protocol.is_json())
                | u8::from(self.protocol.is_encrypted()) << 1
                | u8::from(dialect.has_snake_case()) << 2
                | u8::from(self.has_valid_token) << 3
                | u8::from(dialect == JsonDialect::V3) << 4,
        );
        out.put_u8(self.device_flag.0);
        out.put_u8(self.device_level.0);
        out.put_slice(&self.aes_key);
        out.put_slice(&self.aes_iv);
        out.put_u64_le(self.login_ms);
        put_text(out, self.uid);
        put_text(out, self.device_id);
    }

    fn read(r: &mut Reader<'a>, _field: &'static str) -> Result<Self, DecodeError> {
        let conn = ConnId(r.u64("conn")?);
        let version = r.u8("version")?;
        let bits = r.u8("bits")?;
        let dialect = JsonDialect::new(bits & 4 != 0, bits & 16 != 0);
        let protocol = if bits & 1 != 0 {
            ClientProtocol::JsonRpc { version, dialect }
        } else {
            ClientProtocol::Binary { version, encrypted: bits & 2 != 0, requested_dialect: dialect }
        };
        Ok(Self {
            conn,
            protocol,
            has_valid_token: bits & 8 != 0,
            device_flag: DeviceFlag(r.u8("device_flag")?),
            device_level: DeviceLevel(r.u8("device_level")?),
            aes_key: r.array("aes_key")?,
            aes_iv: r.array("aes_iv")?,
            login_ms: r.u64("since_ms")?,
            uid: r.text("uid")?,
            device_id: r.text("device_id")?,
        })
    }
}

/// A connection that has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnClosed<'a> {
    /// Connection id.
    pub conn: ConnId,
    /// User id.
    pub uid: &'a str,
    /// Device class.
    pub device_flag: DeviceFlag,
}

impl_body!(ConnClosed<'a>: conn, uid, device_flag);

/// A data channel that a connection has subscribed to, or unsubscribed from. It is sent after the session of the
/// connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Subscription<'a> {
    /// Connection id.
    pub conn: ConnId,
    /// Id of the data channel.
    pub channel_id: &'a str,
}

impl_body!(Subscription<'a>: conn, channel_id);

/// Response of the user worker to a CONNECT.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Connack<'a> {
    /// Connection id.
    pub conn: ConnId,
    /// Success, or the reason for the refusal. After a refusal the gateway writes the CONNACK and closes the
    /// connection.
    pub reason: Reason,
    /// Device level, on success.
    pub device_level: DeviceLevel,
    /// True when encryption keys were negotiated.
    pub encrypted: bool,
    /// Server time minus client time. Unit: ms.
    pub time_diff_ms: i64,
    /// AES-128 key; zero without encryption.
    pub aes_key: [u8; 16],
    /// AES-CBC initialisation vector; zero without encryption.
    pub aes_iv: [u8; 16],
    /// Public key of the server in base64, or empty.
    pub server_key: &'a str,
    /// Salt of 16 characters, or empty.
    pub salt: &'a str,
    /// True when the user logged in with a valid token.
    pub has_valid_token: bool,
}

impl std::fmt::Debug for Connack<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Connack").field("conn", &self.conn).field("reason", &self.reason).finish_non_exhaustive()
    }
}

impl<'a> Body<'a> for Connack<'a> {
    fn encode(&self, out: &mut BytesMut) {
        out.put_u64_le(self.conn.0);
        out.put_u8(self.reason.0);
        out.put_u8(self.device_level.0);
        out.put_u8(u8::from(self.encrypted));
        out.put_i64_le(self.time_diff_ms);
        out.put_slice(&self.aes_key);
        out.put_slice(&self.aes_iv);
        put_text(out, self.server_key);
        put_text(out, self.salt);
        out.put_u8(u8::from(self.has_valid_token));
    }

    fn read(r: &mut Reader<'a>, _field: &'static str) -> Result<Self, DecodeError> {
        Ok(Self {
            conn: ConnId(r.u64("conn")?),
            reason: Reason(r.u8("reason")?),
            device_level: DeviceLevel(r.u8("device_level")?),
            encrypted: r.u8("encrypted")? != 0,
            time_diff_ms: r.i64("time_diff_ms")?,
            aes_key: r.array("aes_key")?,
            aes_iv: r.array("aes_iv")?,
            server_key: r.text("server_key")?,
            salt: r.text("salt")?,
            has_valid_token: r.u8("has_valid_token")? != 0,
        })
    }
}

/// Ends the session of a connection at once, possibly with a DISCONNECT. Its socket may be closed after a delay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Kick<'a> {
    /// Connection id.
    pub conn: ConnId,
    /// Reason of a DISCONNECT that is sent first. `None`: none is sent.
    pub disconnect_reason: Option<Reason>,
    /// Text of the DISCONNECT.
    pub text: &'a str,
    /// Delay before the gateway closes the socket. Unit: ms; 0: at once.
    pub close_after_ms: u32,
}

impl<'a> Body<'a> for Kick<'a> {
    fn encode(&self, out: &mut BytesMut) {
        out.put_u64_le(self.conn.0);
        out.put_u8(self.disconnect_reason.map_or(0, |r| r.0));
        out.put_u32_le(self.close_after_ms);
        put_text(out, self.text);
    }

    fn read(r: &mut Reader<'a>, _field: &'static str) -> Result<Self, DecodeError> {
        let conn = ConnId(r.u64("conn")?);
        let reason = r.u8("reason")?;
        Ok(Self {
            conn,
            disconnect_reason: (reason != 0).then_some(Reason(reason)),
            close_after_ms: r.u32("close_after_ms")?,
            text: r.text("text")?,
        })
    }
}
