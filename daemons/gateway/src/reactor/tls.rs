//! TLS of one connection, without I/O: decrypts received bytes and encrypts output.
//!
//! An idle connection has no buffers. Received bytes are decrypted in a buffer that all connections of the reactor share. Only an incomplete
//! record is kept.
//!
//! rustls handles a session until the first handover to a new gateway program in this process. After that, [`Records`] handles it.

use std::sync::Arc;

use rustls::ServerConfig;
use rustls::server::UnbufferedServerConnection;
use rustls::unbuffered::{ConnectionState, EncodeError, EncryptError, InsufficientSizeError, UnbufferedStatus, WriteTraffic};

use super::conn::End;
use super::record::{RECORD_BYTES_MAX, Records};
use crate::exchange::{CloseReason, Handshake, Transport};
use crate::limits::TLS_INPUT_BYTES_MAX;

mod handover;

/// Type of the first record that a client sends.
const HANDSHAKE: u8 = 22;
/// Upper bound for the bytes that a record adds to its content. Unit: bytes.
const RECORD_MORE: usize = 64;

/// Settings of the listeners with TLS.
#[derive(Debug, Clone)]
pub struct Secure {
    tcp: Arc<ServerConfig>,
    ws: Arc<ServerConfig>,
}

impl Secure {
    /// Uses one certificate for all listeners. The WebSocket listener offers `http/1.1` by ALPN, because browsers request it.
    pub fn new(certificates: &wk_tls::Certificates) -> Self {
        let config = |protocols: &[&str]| {
            let mut config = Arc::unwrap_or_clone(certificates.server(protocols));
            // The keys must be exportable, to hand sessions over to a new gateway program.
            config.enable_secret_extraction = true;
            Arc::new(config)
        };
        Self { tcp: config(&[]), ws: config(&["http/1.1"]) }
    }
}

/// True when enough bytes have arrived to start a session: either a complete handshake record, or bytes that cannot be one, which the session then
/// rejects.
pub(super) fn is_record(input: &[u8]) -> bool {
    match *input {
        [] => false,
        [HANDSHAKE, _, _, high, low, ref rest @ ..] => rest.len() >= usize::from(u16::from_be_bytes([high, low])).min(RECORD_BYTES_MAX),
        [kind, ..] => kind != HANDSHAKE,
    }
}

/// TLS state of one connection.
pub(super) struct Tls {
    session: Session,
    /// Incomplete record or handshake message.
    input: Vec<u8>,
    /// Encrypted bytes for the next send.
    output: Vec<u8>,
    /// The handshake is done.
    pub(super) open: bool,
    /// Set while the handshake is in progress.
    pub(super) handshake: Option<Handshake>,
    /// The `close_notify` alert still has to be sent.
    ends: bool,
}

/// Implementation that encrypts and decrypts.
enum Session {
    Rustls(Box<UnbufferedServerConnection>),
    Ours(Box<Records>),
}

impl std::fmt::Debug for Tls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Tls").field("open", &self.open).field("input", &self.input.len()).finish_non_exhaustive()
    }
}

impl Tls {
    /// Creates the state for a new TLS session.
    pub(super) fn new(secure: Option<&Secure>, listener: Transport, handshake: Handshake) -> Result<Self, End> {
        let config = secure.map(|secure| if listener.is_ws() { &secure.ws } else { &secure.tcp });
        let session = config.and_then(|config| UnbufferedServerConnection::new(Arc::clone(config)).ok()).ok_or(End::TLS)?;
        let session = Session::Rustls(Box::new(session));
        Ok(Self { session, input: Vec::new(), output: Vec::new(), open: false, handshake: Some(handshake), ends: false })
    }

    /// Buffers received bytes without processing them. Fails above [`TLS_INPUT_BYTES_MAX`].
    pub(super) fn hold(&mut self, bytes: &[u8]) -> Result<(), End> {
        self.input.extend_from_slice(bytes);
        if self.input.len() > TLS_INPUT_BYTES_MAX { Err(End::TLS) } else { Ok(()) }
    }

    /// Decrypts received bytes, and passes the plaintext of each record to `take`. `shared` is a scratch buffer.
    pub(super) fn receive(&mut self, bytes: &[u8], shared: &mut Vec<u8>, take: impl FnMut(&[u8]) -> Result<(), End>) -> Result<(), End> {
        shared.clear();
        shared.append(&mut self.input);
        shared.extend_from_slice(bytes);
        let (used, result) = self.run(shared, take, |_, _| true);
        self.input = shared.get(used..).unwrap_or_default().to_vec();
        result.and_then(|()| self.hold(&[]))
    }

    /// True when TLS itself has something to send, such as handshake messages or an alert.
    pub(super) fn wants_send(&self) -> bool {
        self.ends || !self.output.is_empty()
    }

    /// Encrypted bytes that wait for the next send.
    pub(super) fn waiting(&self) -> &[u8] {
        &self.output
    }

    /// Requests a `close_notify` alert after the last output. Returns false if the handshake is not finished, because the alert cannot be sent then.
    pub(super) fn end(&mut self) -> bool {
        (self.ends, self.handshake) = (self.open, None);
        self.open
    }

    /// Encrypts `output`. Returns the bytes for the socket, after any pending handshake bytes. `None`: the session cannot encrypt any more.
    pub(super) fn seal(&mut self, output: &[u8]) -> Option<Vec<u8>> {
        let ends = std::mem::take(&mut self.ends);
        if ends || !output.is_empty() {
            let room = output.len() + (output.len() / RECORD_BYTES_MAX + 1) * RECORD_MORE;
            if let Session::Ours(records) = &mut self.session {
                self.output.reserve(room);
                let sealed = records.seal(output, &mut self.output) && (!ends || records.close(&mut self.output));
                return sealed.then(|| std::mem::take(&mut self.output));
            }
            let mut input = std::mem::take(&mut self.input);
            let mut sealed = false;
            // Ignore decrypted input. Complete records can be left in the buffer only if the connection has ended.
            let (used, _) = self.run(
                &mut input,
                |_| Ok(()),
                |traffic, out| {
                    sealed = put(out, room, |room| Ok(traffic.encrypt(output, room)?))
                        && (!ends || put(out, RECORD_MORE, |room| Ok(traffic.queue_close_notify(room)?)));
                    sealed
                },
            );
            input.drain(..used);
            self.input = input;
            if !sealed {
                return None;
            }
        }
        Some(std::mem::take(&mut self.output))
    }

    /// Processes the records in `input` until more bytes are needed. Then, if the handshake is done, it calls `write`, which may encrypt output.
    /// Returns the number of bytes used.
    fn run(
        &mut self,
        input: &mut [u8],
        mut take: impl FnMut(&[u8]) -> Result<(), End>,
        mut write: impl FnMut(&mut WriteTraffic<'_, rustls::server::ServerConnectionData>, &mut Vec<u8>) -> bool,
    ) -> (usize, Result<(), End>) {
        let mut used = 0;
        loop {
            let session = match &mut self.session {
                Session::Rustls(session) => session,
                Session::Ours(records) => return records.open(input, &mut self.output, take),
            };
            let UnbufferedStatus { discard, state } = session.process_tls_records(input.get_mut(used..).unwrap_or_default());
            let done = match state {
                Ok(ConnectionState::ReadTraffic(mut traffic)) => {
                    let mut result = Ok(());
                    while let (Ok(()), Some(Ok(record))) = (result, traffic.next_record()) {
                        result = take(record.payload);
                    }
                    result.err().map(Err)
                }
                Ok(ConnectionState::EncodeTlsData(mut data)) => {
                    let fits = put(&mut self.output, RECORD_MORE, |room| Ok(data.encode(room)?));
                    (!fits).then_some(Err(End::TLS))
                }
                Ok(ConnectionState::TransmitTlsData(data)) => {
                    data.done();
                    None
                }
                Ok(ConnectionState::WriteTraffic(mut traffic)) => {
                    self.open = true;
                    let sealed = write(&mut traffic, &mut self.output);
                    Some(if sealed { Ok(()) } else { Err(End::at_once(CloseReason::Peer)) })
                }
                Ok(ConnectionState::BlockedHandshake | ConnectionState::Closed) => Some(Ok(())),
                Ok(ConnectionState::PeerClosed) => Some(Err(End::after_flush(CloseReason::Peer))),
                // The only other state is early data, which this server does not offer.
                Ok(_) => Some(Err(End::TLS)),
                Err(_) => {
                    used += discard;
                    self.alert(input.get_mut(used..).unwrap_or_default());
                    return (used, Err(End::TLS));
                }
            };
            used += discard;
            if let Some(result) = done {
                return (used, result);
            }
        }
    }

    /// After an error, appends the alert that tells the client why the session ends.
    fn alert(&mut self, input: &mut [u8]) {
        let Session::Rustls(session) = &mut self.session else { return };
        if let Ok(ConnectionState::EncodeTlsData(mut data)) = session.process_tls_records(input).state {
            put(&mut self.output, RECORD_MORE, |room| Ok(data.encode(room)?));
        }
    }
}

/// Reason why nothing was written.
enum Unwritten {
    /// The buffer is too small, and needs this size. Unit: bytes.
    Room(usize),
    Never,
}

impl From<EncodeError> for Unwritten {
    fn from(err: EncodeError) -> Self {
        match err {
            EncodeError::InsufficientSize(InsufficientSizeError { required_size }) => Self::Room(required_size),
            EncodeError::AlreadyEncoded => Self::Never,
        }
    }
}

impl From<EncryptError> for Unwritten {
    fn from(err: EncryptError) -> Self {
        match err {
            EncryptError::InsufficientSize(InsufficientSizeError { required_size }) => Self::Room(required_size),
            EncryptError::EncryptExhausted => Self::Never,
        }
    }
}

/// Lets `write` append bytes to `out`. It first gets room for `guess` bytes, and more if it asks for more. Returns false if it fails.
fn put(out: &mut Vec<u8>, guess: usize, mut write: impl FnMut(&mut [u8]) -> Result<usize, Unwritten>) -> bool {
    let (start, mut room) = (out.len(), guess);
    loop {
        out.resize(start + room, 0);
        let written = write(out.get_mut(start..).unwrap_or_default());
        match written {
            Err(Unwritten::Room(needed)) if needed > room => room = needed,
            written => {
                out.truncate(start + written.as_ref().copied().unwrap_or(0));
                return written.is_ok();
            }
        }
    }
}

#[cfg(test)]
mod tests;
