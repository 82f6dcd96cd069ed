//! Plain TCP client of the binary protocol, versions 1 to 6. Tests use it besides the published SDKs.

use std::collections::VecDeque;
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, bail};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use wk_types::limits::FRAME_BODY_BYTES_MAX;
use wk_types::{ChannelType, DeviceFlag, Reason};
use wk_wire::crypto::{KeyPair, Salt, SessionKeys, agree};
use wk_wire::{Connack, Connect, Flags, Recvack, SendRef, ServerFrame, Setting, Version, decode_server, encode};

use crate::TEST_TIMEOUT;
use crate::cert_authority::tls_connector;
use crate::tokens::token_for;

/// The time that every client states in its CONNECT. Unit: ms since 1970.
pub const CLIENT_TIMESTAMP: i64 = 1_700_000_000_000;

/// Data of a login.
#[derive(Debug, Clone)]
pub struct Login {
    /// Uid of the user.
    pub uid: String,
    /// Token of the user, may be empty.
    pub token: String,
    /// Protocol version the client states.
    pub version: u8,
    /// Device class.
    pub device_flag: u8,
    /// Id of the device.
    pub device_id: String,
}

impl Login {
    /// Creates the login of an app with protocol version 5, a signed token, and a device id derived from the uid.
    pub fn new(uid: &str) -> Self {
        Self::with_flag(uid, 0)
    }

    /// Like [`Login::new`], for another device class. A signed token is valid for only one class.
    pub fn with_flag(uid: &str, device_flag: u8) -> Self {
        let token = token_for(uid, device_flag);
        Self { uid: uid.into(), token, version: 5, device_flag, device_id: format!("dev-{uid}") }
    }

    /// Like [`Login::new`], with an empty token.
    pub fn without_token(uid: &str) -> Self {
        Self { token: String::new(), ..Self::new(uid) }
    }
}

/// A received message, decrypted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Message {
    /// Message id.
    pub message_id: i64,
    /// Message sequence.
    pub message_seq: u64,
    /// Uid of the sender.
    pub from_uid: String,
    /// Channel id, as shown to this client.
    pub channel_id: String,
    /// Channel type.
    pub channel_type: u8,
    /// Message number that the sender chose.
    pub client_msg_no: String,
    /// Flags of the header.
    pub flags: u8,
    /// Decrypted payload.
    pub payload: Vec<u8>,
}

/// Answer to a SEND.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ack {
    /// Message id.
    pub message_id: i64,
    /// Message sequence.
    pub message_seq: u64,
    /// Client sequence of the SEND.
    pub client_seq: u32,
    /// Result of the SEND.
    pub reason: Reason,
}

/// Event from the server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// RECV. The client has already sent the RECVACK.
    Message(Message),
    /// SENDACK.
    Ack(Ack),
    /// PONG.
    Pong,
    /// DISCONNECT: reason code and text.
    Disconnect(u8, String),
    /// The server closed the connection.
    Closed,
}

/// Byte stream of a connection: TCP, or TLS on it.
trait AsyncStream: AsyncRead + AsyncWrite + Unpin + Send + fmt::Debug {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send + fmt::Debug> AsyncStream for T {}

/// A connection to the gateway.
#[derive(Debug)]
pub struct Client {
    stream: Box<dyn AsyncStream>,
    recv_buf: Vec<u8>,
    version: Version,
    keys: Option<SessionKeys>,
    client_seq: u32,
    pending_events: VecDeque<Event>,
    /// Answer to the login.
    pub connack: Connack,
    /// Whether to send RECVACK for each RECV. Default: true.
    pub auto_ack: bool,
    /// Setting byte of each SEND. Default: no bit is set.
    pub setting: Setting,
    /// Field `expire` of each SEND. Default: 0. Unit: s.
    pub expire_s: u32,
}

impl Client {
    /// Connects and logs in. If the login is refused, the error has the reason.
    ///
    /// # Errors
    /// Socket errors, a closed connection, a refused login.
    pub async fn connect(addr: SocketAddr, login: &Login) -> anyhow::Result<Self> {
        let client = Self::try_connect(addr, login).await?;
        if !client.connack.reason.is_success() {
            bail!("login of {} refused: {}", login.uid, client.connack.reason.name());
        }
        Ok(client)
    }

    /// Connects and logs in. The result is in [`Client::connack`], also if the login is refused.
    ///
    /// # Errors
    /// Socket errors, a closed connection.
    pub async fn try_connect(addr: SocketAddr, login: &Login) -> anyhow::Result<Self> {
        let stream = tokio::time::timeout(TEST_TIMEOUT, TcpStream::connect(addr)).await??;
        stream.set_nodelay(true)?;
        Self::handshake(Box::new(stream), login).await
    }

    /// Connects with TLS and logs in. `ca_pem`: certificate of the authority that the client trusts, PEM.
    ///
    /// # Errors
    /// See [`Client::connect`]. Also fails if the server's certificate is from another authority.
    pub async fn connect_tls(addr: SocketAddr, login: &Login, ca_pem: &str) -> anyhow::Result<Self> {
        let stream = tokio::time::timeout(TEST_TIMEOUT, TcpStream::connect(addr)).await??;
        stream.set_nodelay(true)?;
        let stream = tls_connector(ca_pem)?.connect(ServerName::from(addr.ip()), stream).await?;
        let client = Self::handshake(Box::new(stream), login).await?;
        anyhow::ensure!(
            client.connack.reason.is_success(),
            "login of {} refused: {}",
            login.uid,
            client.connack.reason.name()
        );
        Ok(client)
    }

    async fn handshake(mut stream: Box<dyn AsyncStream>, login: &Login) -> anyhow::Result<Self> {
        let key_pair = KeyPair::generate()?;
        let connect = Connect {
            version: login.version,
            device_flag: DeviceFlag(login.device_flag),
            device_id: login.device_id.clone(),
            uid: login.uid.clone(),
            token: login.token.clone(),
            client_timestamp: CLIENT_TIMESTAMP,
            client_key: key_pair.public_b64(),
        };
        let version = Version::negotiate(login.version);
        let mut out = Vec::new();
        encode::connect(&mut out, &connect, version)?;
        stream.write_all(&out).await?;
        stream.flush().await?;
        let connack = Connack {
            server_version: 0,
            time_diff: 0,
            reason: Reason::UNKNOWN,
            server_key: String::new(),
            salt: String::new(),
            node_id: 0,
        };
        let mut client = Self {
            stream,
            recv_buf: Vec::new(),
            version,
            keys: None,
            client_seq: 0,
            pending_events: VecDeque::new(),
            connack,
            auto_ack: true,
            setting: Setting::NONE,
            expire_s: 0,
        };
        client.connack = client.read_connack().await?;
        if client.connack.reason.is_success() && !client.connack.server_key.is_empty() {
            let salt = Salt::parse(&client.connack.salt).context("salt is not 16 characters")?;
            client.keys = Some(agree(&key_pair, &client.connack.server_key, salt)?);
        }
        Ok(client)
    }

    async fn read_connack(&mut self) -> anyhow::Result<Connack> {
        let read = async {
            loop {
                if let Some(frame) = wk_wire::Frame::next(&self.recv_buf, FRAME_BODY_BYTES_MAX)? {
                    let frame_len = frame.head.head_len + frame.head.body_len;
                    let ServerFrame::Connack(connack) = decode_server(&frame.head, frame.body, self.version)? else {
                        bail!("the first frame is {:?}", frame.head.kind);
                    };
                    self.recv_buf.drain(..frame_len);
                    return Ok(connack);
                }
                if self.stream.read_buf(&mut self.recv_buf).await? == 0 {
                    bail!("closed before CONNACK");
                }
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, read).await.context("no CONNACK")?
    }

    /// Sends a message and returns its `client_seq`.
    ///
    /// # Errors
    /// Socket errors.
    pub async fn send(
        &mut self,
        channel_id: &str,
        channel_type: u8,
        client_msg_no: &str,
        payload: &[u8],
    ) -> anyhow::Result<u32> {
        self.send_with_flags(Flags::RED_DOT, channel_id, channel_type, client_msg_no, payload).await
    }

    /// Like [`Client::send`], with header flags.
    ///
    /// # Errors
    /// Socket errors.
    pub async fn send_with_flags(
        &mut self,
        flags: Flags,
        channel_id: &str,
        channel_type: u8,
        client_msg_no: &str,
        payload: &[u8],
    ) -> anyhow::Result<u32> {
        self.client_seq += 1;
        let frame = self.encode_send(flags, (channel_id, channel_type), client_msg_no, payload)?;
        self.stream.write_all(&frame).await?;
        self.stream.flush().await?;
        Ok(self.client_seq)
    }

    /// Encodes a SEND without sending it, for tests that send only a part of it.
    ///
    /// # Errors
    /// A field is too long.
    pub fn encode_next_send(
        &mut self,
        channel_id: &str,
        channel_type: u8,
        client_msg_no: &str,
        payload: &[u8],
    ) -> anyhow::Result<Vec<u8>> {
        self.client_seq += 1;
        self.encode_send(Flags::RED_DOT, (channel_id, channel_type), client_msg_no, payload)
    }

    fn encode_send(
        &self,
        flags: Flags,
        channel: (&str, u8),
        client_msg_no: &str,
        payload: &[u8],
    ) -> anyhow::Result<Vec<u8>> {
        let send = SendRef {
            flags,
            setting: self.setting,
            client_seq: self.client_seq,
            client_msg_no,
            stream_no: "",
            channel_id: channel.0,
            channel_type: ChannelType(channel.1),
            expire: self.expire_s,
            msg_key: "",
            topic: "",
            payload,
        };
        let mut out = Vec::new();
        match &self.keys {
            Some(keys) => encode::send_sealed(&mut out, &send, self.version, keys)?,
            None => encode::send(&mut out, &send, self.version)?,
        }
        Ok(out)
    }

    /// Writes raw bytes, for tests of bad input.
    ///
    /// # Errors
    /// Socket errors.
    pub async fn write_raw(&mut self, bytes: &[u8]) -> anyhow::Result<()> {
        self.stream.write_all(bytes).await?;
        Ok(self.stream.flush().await?)
    }

    /// Sends PING.
    ///
    /// # Errors
    /// Socket errors.
    pub async fn ping(&mut self) -> anyhow::Result<()> {
        let mut out = Vec::new();
        encode::ping(&mut out);
        self.write_raw(&out).await
    }

    /// Returns the next event, in order of arrival.
    ///
    /// # Errors
    /// A frame cannot be decoded, or there was no event within [`TEST_TIMEOUT`].
    pub async fn next_event(&mut self) -> anyhow::Result<Event> {
        match self.pending_events.pop_front() {
            Some(event) => Ok(event),
            None => self.read_event(TEST_TIMEOUT).await?.context("nothing came in time"),
        }
    }

    /// Returns the next event, or `None` if there was none within `timeout`.
    ///
    /// # Errors
    /// A frame cannot be decoded.
    pub async fn next_event_within(&mut self, timeout: Duration) -> anyhow::Result<Option<Event>> {
        match self.pending_events.pop_front() {
            Some(event) => Ok(Some(event)),
            None => self.read_event(timeout).await,
        }
    }

    /// Waits for the answer to a SEND. Other events are kept for later calls.
    ///
    /// # Errors
    /// The connection ended, or there was no answer within [`TEST_TIMEOUT`].
    pub async fn wait_ack(&mut self, client_seq: u32) -> anyhow::Result<Ack> {
        self.wait_event(|e| matches!(e, Event::Ack(ack) if ack.client_seq == client_seq)).await.map(|e| match e {
            Event::Ack(ack) => ack,
            _ => unreachable!("the filter passes acks only"),
        })
    }

    /// Waits for the next message. Other events are kept for later calls.
    ///
    /// # Errors
    /// The connection ended, or there was no message within [`TEST_TIMEOUT`].
    pub async fn next_message(&mut self) -> anyhow::Result<Message> {
        self.wait_event(|e| matches!(e, Event::Message(_))).await.map(|e| match e {
            Event::Message(message) => message,
            _ => unreachable!("the filter passes messages only"),
        })
    }

    /// Waits until the server has closed the connection, and returns the events before that.
    ///
    /// # Errors
    /// The connection is still open after [`TEST_TIMEOUT`].
    pub async fn wait_closed(&mut self) -> anyhow::Result<Vec<Event>> {
        let mut events = Vec::new();
        loop {
            match self.next_event().await? {
                Event::Closed => return Ok(events),
                event => events.push(event),
            }
        }
    }

    async fn wait_event(&mut self, predicate: impl Fn(&Event) -> bool) -> anyhow::Result<Event> {
        if let Some(index) = self.pending_events.iter().position(&predicate) {
            return self.pending_events.remove(index).context("the position was just found");
        }
        loop {
            let event = self.read_event(TEST_TIMEOUT).await?.context("nothing came in time")?;
            if predicate(&event) {
                return Ok(event);
            }
            if event == Event::Closed {
                bail!("the server closed the connection");
            }
            self.pending_events.push_back(event);
        }
    }

    async fn read_event(&mut self, timeout: Duration) -> anyhow::Result<Option<Event>> {
        let deadline = tokio::time::Instant::now() + timeout;
        loop {
            if let Some(event) = self.take_frame().await? {
                return Ok(Some(event));
            }
            match tokio::time::timeout_at(deadline, self.stream.read_buf(&mut self.recv_buf)).await {
                Err(_) => return Ok(None),
                Ok(Ok(0)) => return Ok(Some(Event::Closed)),
                Ok(Ok(_)) => {}
                Ok(Err(err)) if err.kind() == std::io::ErrorKind::ConnectionReset => return Ok(Some(Event::Closed)),
                Ok(Err(err)) => return Err(err.into()),
            }
        }
    }

    async fn take_frame(&mut self) -> anyhow::Result<Option<Event>> {
        let Some(frame) = wk_wire::Frame::next(&self.recv_buf, FRAME_BODY_BYTES_MAX * 2)? else { return Ok(None) };
        let frame_len = frame.head.head_len + frame.head.body_len;
        let mut recvack = None;
        let event = match decode_server(&frame.head, frame.body, self.version)? {
            ServerFrame::Sendack(ack) => Event::Ack(Ack {
                message_id: ack.message_id,
                message_seq: ack.message_seq,
                client_seq: ack.client_seq,
                reason: ack.reason,
            }),
            ServerFrame::Recv(recv) => {
                let mut payload = Vec::new();
                match &self.keys {
                    Some(keys) => keys.open_recv(&recv, &mut payload)?,
                    None => payload.extend_from_slice(recv.payload),
                }
                recvack =
                    Some(Recvack { flags: recv.flags, message_id: recv.message_id, message_seq: recv.message_seq });
                Event::Message(Message {
                    message_id: recv.message_id,
                    message_seq: recv.message_seq,
                    from_uid: recv.from_uid.into(),
                    channel_id: recv.channel_id.into(),
                    channel_type: recv.channel_type.0,
                    client_msg_no: recv.client_msg_no.into(),
                    flags: recv.flags.get(),
                    payload,
                })
            }
            ServerFrame::Pong => Event::Pong,
            ServerFrame::Disconnect(disconnect) => Event::Disconnect(disconnect.reason.0, disconnect.text),
            other => bail!("unexpected frame {other:?}"),
        };
        self.recv_buf.drain(..frame_len);
        if let Some(recvack) = recvack.filter(|_| self.auto_ack) {
            let mut out = Vec::new();
            encode::recvack(&mut out, &recvack, self.version);
            // If the server has closed the connection, the next read reports it after the events that came before.
            drop(self.write_raw(&out).await);
        }
        Ok(Some(event))
    }
}
