//! One benchmark client: logs in, then reads frames without an allocation per message.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use crate::{Options, TlsClient, route, ws};
use anyhow::{Context, bail};
use ring::hmac::{HMAC_SHA256, Key};
use rustls::pki_types::ServerName;
use serde_json::json;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpSocket;
use wk_types::limits::FRAME_BODY_BYTES_MAX;
use wk_types::{ChannelType, DeviceFlag};
use wk_wire::crypto::{KeyPair, Salt, SessionKeys, agree};
use wk_wire::{Connack, Connect, Flags, Frame, SendRef, ServerFrame, Setting, Version, decode_server, encode};

/// Number of connections from each source address. Above 14,000 the kernel's search for a free port gets slow.
const CONNS_PER_SOURCE_IP: usize = 10_000;

fn login_token(options: &Options, uid: &str) -> String {
    match &options.secret {
        Some(secret) if options.token.is_empty() => {
            let claims = json!({"sub": uid, "flag": DeviceFlag::APP.0, "exp": u32::MAX});
            wk_token::sign(&Key::new(HMAC_SHA256, secret.as_bytes()), &claims)
        }
        _ => options.token.clone(),
    }
}

async fn read_more(stream: &mut dyn AsyncStream, read_buf: &mut Vec<u8>, uid: &str) -> anyhow::Result<()> {
    if stream.read_buf(read_buf).await? == 0 {
        bail!("{uid}: closed before CONNACK");
    }
    Ok(())
}

/// Number of possible first source addresses. Each process chooses one by its process id.
const SOURCE_IP_BASES: usize = 200;

/// Connection of a client: TCP, or TLS over it.
pub(crate) trait AsyncStream: AsyncRead + AsyncWrite + Unpin + fmt::Debug {}
impl<T: AsyncRead + AsyncWrite + Unpin + fmt::Debug> AsyncStream for T {}

/// A connection after its CONNACK. It has no session keys, so it cannot send messages.
#[derive(Debug)]
pub(crate) struct Login {
    stream: Box<dyn AsyncStream>,
    read_buf: Vec<u8>,
    connack: Connack,
}

/// A logged-in connection. WebSocket connections are only used to log in, and send or read nothing afterwards.
#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) stream: Box<dyn AsyncStream>,
    pub(crate) read_buf: Vec<u8>,
    pub(crate) write_buf: Vec<u8>,
    keys: Option<SessionKeys>,
    client_seq: u32,
    send_flags: Flags,
}

/// Protocol version of the clients, the same as in current SDKs.
pub(crate) const VERSION: Version = Version::V5;

impl Login {
    /// Connects as user `index`, and waits for a successful CONNACK. `source_ip` is used only for a loopback gateway.
    pub(crate) async fn perform(
        options: &Options,
        index: usize,
        web_socket: bool,
        source_ip: Ipv4Addr,
        client_key: String,
    ) -> anyhow::Result<Self> {
        let user = if options.one_user { index.min(options.light_users) } else { index };
        let uid = format!("{}{user}", options.prefix);
        let addr = route::gateway_addr(options, index, &uid).await?;
        let socket = TcpSocket::new_v4()?;
        if addr.ip().is_loopback() {
            socket.set_reuseaddr(true)?;
            socket.bind(SocketAddr::new(IpAddr::V4(source_ip), 0))?;
        }
        let stream = socket.connect(addr).await.with_context(|| format!("connect {uid}"))?;
        stream.set_nodelay(true)?;
        let mut stream: Box<dyn AsyncStream> = match &options.tls {
            Some(TlsClient(connector)) => Box::new(connector.connect(ServerName::from(addr.ip()), stream).await?),
            None => Box::new(stream),
        };
        let connect = Connect {
            version: VERSION.get(),
            device_flag: DeviceFlag::APP,
            device_id: format!("load-{}{index}", options.prefix),
            uid: uid.clone(),
            token: login_token(options, &uid),
            client_timestamp: 0,
            client_key,
        };
        let mut out = Vec::new();
        encode::connect(&mut out, &connect, VERSION)?;
        let mut read_buf = Vec::new();
        if web_socket {
            ws::upgrade(&mut *stream, addr, &mut read_buf).await?;
            out = ws::encode_frame(&out)?;
        }
        stream.write_all(&out).await?;
        stream.flush().await?;
        loop {
            if web_socket && !ws::strip_header(&mut read_buf) {
                read_more(&mut *stream, &mut read_buf, &uid).await?;
                continue;
            }
            if let Some(frame) = Frame::next(&read_buf, FRAME_BODY_BYTES_MAX)? {
                let frame_len = frame.head.head_len + frame.head.body_len;
                let ServerFrame::Connack(connack) = decode_server(&frame.head, frame.body, VERSION)? else {
                    bail!("no CONNACK first")
                };
                if !connack.reason.is_success() {
                    bail!("login of {uid} refused: {}", connack.reason.name());
                }
                read_buf.drain(..frame_len);
                read_buf.shrink_to_fit();
                return Ok(Self { stream, read_buf, connack });
            }
            read_more(&mut *stream, &mut read_buf, &uid).await?;
        }
    }
}

impl Client {
    /// Connects as user `index`. The index also selects the gateway, and the source address 127.0.0.x.
    pub(crate) async fn connect(options: &Options, index: usize, web_socket: bool) -> anyhow::Result<Self> {
        // Ports of earlier runs are still in TIME_WAIT. So each process uses other source addresses, and ports may be
        // reused.
        let base = usize::try_from(std::process::id())? % SOURCE_IP_BASES;
        let host = u8::try_from(2 + base + index / CONNS_PER_SOURCE_IP).context("too many connections for one /24")?;
        let source_ip = Ipv4Addr::new(127, 0, 0, host);
        let key_pair = KeyPair::generate()?;
        let Login { stream, read_buf, connack } =
            Login::perform(options, index, web_socket, source_ip, key_pair.public_b64()).await?;
        let keys = match Salt::parse(&connack.salt) {
            Some(salt) => Some(agree(&key_pair, &connack.server_key, salt)?),
            None => None,
        };
        let send_flags = Flags::RED_DOT.with_if(Flags::NO_PERSIST, options.no_persist);
        Ok(Self { stream, read_buf, write_buf: Vec::new(), keys, client_seq: 0, send_flags })
    }

    /// Puts a SEND into the write buffer and returns its sequence.
    pub(crate) fn queue_send(
        &mut self,
        channel_id: &str,
        channel_type: ChannelType,
        client_msg_no: &str,
        payload: &[u8],
    ) -> anyhow::Result<u32> {
        self.client_seq += 1;
        let send = SendRef {
            flags: self.send_flags,
            setting: Setting::default(),
            client_seq: self.client_seq,
            client_msg_no,
            stream_no: "",
            channel_id,
            channel_type,
            expire: 0,
            msg_key: "",
            topic: "",
            payload,
        };
        match &self.keys {
            Some(keys) => encode::send_sealed(&mut self.write_buf, &send, VERSION, keys)?,
            None => encode::send(&mut self.write_buf, &send, VERSION)?,
        }
        Ok(self.client_seq)
    }

    /// Sends the write buffer.
    pub(crate) async fn flush(&mut self) -> anyhow::Result<()> {
        if !self.write_buf.is_empty() {
            self.stream.write_all(&self.write_buf).await?;
            self.stream.flush().await?;
            self.write_buf.clear();
        }
        Ok(())
    }

    /// Reads once, then passes each complete frame to `on_frame`, with the write buffer for responses.
    pub(crate) async fn read_frames(
        &mut self,
        mut on_frame: impl FnMut(ServerFrame<'_>, &mut Vec<u8>) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        if self.stream.read_buf(&mut self.read_buf).await? == 0 {
            bail!("the server closed the connection");
        }
        let mut offset = 0;
        while let Some(frame) = Frame::next(self.read_buf.get(offset..).unwrap_or_default(), FRAME_BODY_BYTES_MAX * 2)?
        {
            offset += frame.head.head_len + frame.head.body_len;
            on_frame(decode_server(&frame.head, frame.body, VERSION)?, &mut self.write_buf)?;
        }
        self.read_buf.drain(..offset);
        Ok(())
    }
}
