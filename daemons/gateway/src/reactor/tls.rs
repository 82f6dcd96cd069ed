//! TLS of one connection, without I/O: decrypts received bytes and encrypts output.
//!
//! An idle connection has no buffers. Received bytes are decrypted in a buffer that all connections of the reactor
//! share. Only an incomplete record is kept.
//!
//! rustls handles a session until the first reexec to a new gateway program in this process. After that,
//! [`RecordLayer`] handles it.

use std::sync::Arc;

use rustls::ServerConfig;
use rustls::server::UnbufferedServerConnection;
use rustls::unbuffered::{
    ConnectionState, EncodeError, EncryptError, InsufficientSizeError, UnbufferedStatus, WriteTraffic,
};

use super::close_request::CloseRequest;
use super::tls_record::{RECORD_BYTES_MAX, RecordLayer};
use crate::limits::TLS_INPUT_BYTES_MAX;
use crate::messages::{CloseReason, HandshakeGuard, Transport};

mod handover;

/// Type of the first record that a client sends.
const RECORD_TYPE_HANDSHAKE: u8 = 22;
/// Upper bound for the bytes that a record adds to its content. Unit: bytes.
const RECORD_OVERHEAD_BYTES: usize = 64;

/// Settings of the listeners with TLS.
#[derive(Debug, Clone)]
pub struct TlsConfigs {
    tcp: Arc<ServerConfig>,
    ws: Arc<ServerConfig>,
}

impl TlsConfigs {
    /// Uses one certificate for all listeners. The WebSocket listener offers `http/1.1` by ALPN, because browsers
    /// request it.
    pub fn new(certificates: &wk_tls::Certificates) -> Self {
        Self { tcp: server_config(certificates, &[]), ws: server_config(certificates, &["http/1.1"]) }
    }
}

fn server_config(certificates: &wk_tls::Certificates, protocols: &[&str]) -> Arc<ServerConfig> {
    let mut config = Arc::unwrap_or_clone(certificates.server_config(protocols));
    // The keys must be exportable, to hand sessions over to a new gateway program.
    config.enable_secret_extraction = true;
    Arc::new(config)
}

/// True when enough bytes have arrived to start a session: either a complete handshake record, or bytes that cannot be
/// one, which the session then rejects.
pub(super) fn has_first_record(input: &[u8]) -> bool {
    match *input {
        [] => false,
        [RECORD_TYPE_HANDSHAKE, _, _, high, low, ref rest @ ..] => {
            rest.len() >= usize::from(u16::from_be_bytes([high, low])).min(RECORD_BYTES_MAX)
        }
        [kind, ..] => kind != RECORD_TYPE_HANDSHAKE,
    }
}

/// TLS state of one connection.
pub(super) struct Tls {
    session: TlsSession,
    /// Incomplete record or handshake message.
    input: Vec<u8>,
    /// Encrypted bytes for the next send.
    output: Vec<u8>,
    /// The handshake is done.
    pub(super) established: bool,
    /// Set while the handshake is in progress.
    pub(super) handshake_guard: Option<HandshakeGuard>,
    /// The `close_notify` alert still has to be sent.
    close_pending: bool,
}

/// Implementation that encrypts and decrypts.
enum TlsSession {
    Rustls(Box<UnbufferedServerConnection>),
    Detached(Box<RecordLayer>),
}

impl std::fmt::Debug for Tls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Tls")
            .field("established", &self.established)
            .field("input", &self.input.len())
            .finish_non_exhaustive()
    }
}

impl Tls {
    /// Creates the state for a new TLS session.
    pub(super) fn new(
        tls_configs: Option<&TlsConfigs>,
        transport: Transport,
        handshake: HandshakeGuard,
    ) -> Result<Self, CloseRequest> {
        let config = tls_configs.map(|tls_configs| if transport.is_ws() { &tls_configs.ws } else { &tls_configs.tcp });
        let session = config
            .and_then(|config| UnbufferedServerConnection::new(Arc::clone(config)).ok())
            .ok_or(CloseRequest::TLS)?;
        let session = TlsSession::Rustls(Box::new(session));
        Ok(Self {
            session,
            input: Vec::new(),
            output: Vec::new(),
            established: false,
            handshake_guard: Some(handshake),
            close_pending: false,
        })
    }

    /// Buffers received bytes without processing them. Fails above [`TLS_INPUT_BYTES_MAX`].
    pub(super) fn buffer_input(&mut self, bytes: &[u8]) -> Result<(), CloseRequest> {
        self.input.extend_from_slice(bytes);
        if self.input.len() > TLS_INPUT_BYTES_MAX { Err(CloseRequest::TLS) } else { Ok(()) }
    }

    /// Decrypts received bytes, and passes the plaintext of each record to `on_plaintext`.
    pub(super) fn receive(
        &mut self,
        bytes: &[u8],
        scratch: &mut Vec<u8>,
        on_plaintext: impl FnMut(&[u8]) -> Result<(), CloseRequest>,
    ) -> Result<(), CloseRequest> {
        scratch.clear();
        scratch.append(&mut self.input);
        scratch.extend_from_slice(bytes);
        let (consumed, result) = self.process_records(scratch, on_plaintext, |_, _| true);
        self.input = scratch.get(consumed..).unwrap_or_default().to_vec();
        result.and_then(|()| self.buffer_input(&[]))
    }

    /// True when TLS itself has something to send, such as handshake messages or an alert.
    pub(super) fn wants_send(&self) -> bool {
        self.close_pending || !self.output.is_empty()
    }

    /// Encrypted bytes that wait for the next send.
    pub(super) fn pending_output(&self) -> &[u8] {
        &self.output
    }

    /// Requests a `close_notify` alert after the last output. Returns false if the handshake is not finished, because
    /// the alert cannot be sent then.
    pub(super) fn request_close_notify(&mut self) -> bool {
        (self.close_pending, self.handshake_guard) = (self.established, None);
        self.established
    }

    /// Encrypts `output`. Returns the bytes for the socket, after any pending handshake bytes. `None`: the session
    /// cannot encrypt any more.
    pub(super) fn encrypt(&mut self, output: &[u8]) -> Option<Vec<u8>> {
        let close_pending = std::mem::take(&mut self.close_pending);
        if close_pending || !output.is_empty() {
            let size_hint = output.len() + (output.len() / RECORD_BYTES_MAX + 1) * RECORD_OVERHEAD_BYTES;
            if let TlsSession::Detached(record_layer) = &mut self.session {
                self.output.reserve(size_hint);
                let encrypted = record_layer.encrypt(output, &mut self.output)
                    && (!close_pending || record_layer.write_close_notify(&mut self.output));
                return if encrypted { Some(std::mem::take(&mut self.output)) } else { None };
            }
            let mut input = std::mem::take(&mut self.input);
            let mut encrypted = false;
            // Ignore decrypted input. Complete records can be left in the buffer only if the connection has ended.
            let (consumed, _) = self.process_records(
                &mut input,
                |_| Ok(()),
                |traffic, out| {
                    encrypted = append_with(out, size_hint, |buf| Ok(traffic.encrypt(output, buf)?))
                        && (!close_pending
                            || append_with(out, RECORD_OVERHEAD_BYTES, |buf| Ok(traffic.queue_close_notify(buf)?)));
                    encrypted
                },
            );
            input.drain(..consumed);
            self.input = input;
            if !encrypted {
                return None;
            }
        }
        Some(std::mem::take(&mut self.output))
    }

    /// Processes the records in `input` until more bytes are needed. Then, if the handshake is done, it calls `write`,
    /// which may encrypt output. Returns the number of bytes used.
    fn process_records(
        &mut self,
        input: &mut [u8],
        mut on_plaintext: impl FnMut(&[u8]) -> Result<(), CloseRequest>,
        mut write: impl FnMut(&mut WriteTraffic<'_, rustls::server::ServerConnectionData>, &mut Vec<u8>) -> bool,
    ) -> (usize, Result<(), CloseRequest>) {
        let mut consumed = 0;
        loop {
            let session = match &mut self.session {
                TlsSession::Rustls(session) => session,
                TlsSession::Detached(record_layer) => {
                    return record_layer.decrypt(input, &mut self.output, on_plaintext);
                }
            };
            let UnbufferedStatus { discard, state } =
                session.process_tls_records(input.get_mut(consumed..).unwrap_or_default());
            let outcome = match state {
                Ok(ConnectionState::ReadTraffic(mut traffic)) => {
                    let mut result = Ok(());
                    while result.is_ok()
                        && let Some(Ok(record)) = traffic.next_record()
                    {
                        result = on_plaintext(record.payload);
                    }
                    result.err().map(Err)
                }
                Ok(ConnectionState::EncodeTlsData(mut data)) => {
                    let fits = append_with(&mut self.output, RECORD_OVERHEAD_BYTES, |buf| Ok(data.encode(buf)?));
                    if fits { None } else { Some(Err(CloseRequest::TLS)) }
                }
                Ok(ConnectionState::TransmitTlsData(data)) => {
                    data.done();
                    None
                }
                Ok(ConnectionState::WriteTraffic(mut traffic)) => {
                    self.established = true;
                    let encrypted = write(&mut traffic, &mut self.output);
                    Some(if encrypted { Ok(()) } else { Err(CloseRequest::immediate(CloseReason::PeerClosed)) })
                }
                Ok(ConnectionState::BlockedHandshake | ConnectionState::Closed) => Some(Ok(())),
                Ok(ConnectionState::PeerClosed) => Some(Err(CloseRequest::after_flush(CloseReason::PeerClosed))),
                // The only other state is early data, which this server does not offer.
                Ok(_) => Some(Err(CloseRequest::TLS)),
                Err(_) => {
                    consumed += discard;
                    self.write_alert(input.get_mut(consumed..).unwrap_or_default());
                    return (consumed, Err(CloseRequest::TLS));
                }
            };
            consumed += discard;
            if let Some(result) = outcome {
                return (consumed, result);
            }
        }
    }

    /// After an error, appends the alert that tells the client why the session ends.
    fn write_alert(&mut self, input: &mut [u8]) {
        let TlsSession::Rustls(session) = &mut self.session else { return };
        if let Ok(ConnectionState::EncodeTlsData(mut data)) = session.process_tls_records(input).state {
            append_with(&mut self.output, RECORD_OVERHEAD_BYTES, |buf| Ok(data.encode(buf)?));
        }
    }
}

/// Reason why nothing was written.
enum WriteError {
    /// The buffer is too small, and needs this size. Unit: bytes.
    BufferTooSmall(usize),
    Fatal,
}

impl From<EncodeError> for WriteError {
    fn from(err: EncodeError) -> Self {
        match err {
            EncodeError::InsufficientSize(InsufficientSizeError { required_size }) => {
                Self::BufferTooSmall(required_size)
            }
            EncodeError::AlreadyEncoded => Self::Fatal,
        }
    }
}

impl From<EncryptError> for WriteError {
    fn from(err: EncryptError) -> Self {
        match err {
            EncryptError::InsufficientSize(InsufficientSizeError { required_size }) => {
                Self::BufferTooSmall(required_size)
            }
            EncryptError::EncryptExhausted => Self::Fatal,
        }
    }
}

/// Lets `write` append bytes to `out`. It first gets space for `size_hint` bytes, and more if it asks for more. Returns
/// false if it fails.
fn append_with(
    out: &mut Vec<u8>,
    size_hint: usize,
    mut write: impl FnMut(&mut [u8]) -> Result<usize, WriteError>,
) -> bool {
    let start = out.len();
    let mut capacity = size_hint;
    loop {
        out.resize(start + capacity, 0);
        let written = write(out.get_mut(start..).unwrap_or_default());
        match written {
            Err(WriteError::BufferTooSmall(needed)) if needed > capacity => capacity = needed,
            written => {
                out.truncate(start + written.as_ref().copied().unwrap_or(0));
                return written.is_ok();
            }
        }
    }
}

#[cfg(test)]
mod tests;
