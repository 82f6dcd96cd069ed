//! Hands TLS sessions over to a new gateway program in the same process. rustls exports their keys, and from then on
//! [`RecordLayer`] encrypts and decrypts their records.

use bytes::Bytes;
use wk_proto::gateway::v1 as pb;

use super::{Tls, TlsSession};
use crate::messages::{CloseReason, Transport};
use crate::reactor::conn::{CloseRequest, Conn};
use crate::reactor::event_loop::Reactor;
use crate::reactor::slot::Slot;
use crate::reactor::tls_record::RecordLayer;
use crate::reactor::ws;

impl Reactor {
    /// Encrypts the pending output of all TLS connections, so that the new program can send it without the session.
    /// Then detaches the sessions from rustls. If that is impossible, for example during a handshake, the connection is
    /// closed. Returns the number of closed connections.
    pub(in crate::reactor) fn detach_tls_sessions(&mut self) -> usize {
        let tls_slots = self.slots.iter().filter(|(_, slot)| slot.conn.tls.is_some());
        let tls_slots: Vec<(usize, bool)> = tls_slots.map(|(index, slot)| (index, slot.closing.is_none())).collect();
        let mut closed = 0;
        for (index, is_open) in tls_slots {
            let Some(slot) = self.slots.get_mut(index) else { continue };
            slot.encrypt_pending();
            if is_open && !slot.detach_tls_session() {
                closed += 1;
                self.close_conn(index, CloseRequest::after_flush(CloseReason::Stopping));
                if let Some(slot) = self.slots.get_mut(index) {
                    slot.encrypt_pending();
                }
            }
        }
        closed
    }
}

impl Slot {
    /// Encrypts the output, and keeps it for the next send. If encryption fails, the session is dropped.
    fn encrypt_pending(&mut self) {
        let plaintext = std::mem::take(&mut self.out);
        self.conn.tls.take_if(|tls| !wk_lifecycle::catch_panic(|| tls.encrypt_pending(&plaintext)).unwrap_or(false));
    }

    /// Detaches the session from rustls. Returns false if that fails; the session is then dropped.
    fn detach_tls_session(&mut self) -> bool {
        let tls = self.conn.tls.take();
        self.conn.tls = wk_lifecycle::catch_panic(|| tls?.detach_from_rustls()).ok().flatten().map(Box::new);
        self.conn.tls.is_some()
    }

    /// Serializes the TLS session, unless the connection is ending. Also appends encrypted records to `output` that
    /// close the connection. They are a fallback: the new program sends them only if it cannot restore the session.
    pub(in crate::reactor) fn pack_tls_session(&self, output: &mut Vec<u8>) -> Option<pb::TlsState> {
        if self.closing.is_some() {
            return None;
        }
        let tls = self.conn.tls.as_ref()?;
        let mut close_frame = Vec::new();
        if self.conn.is_ws {
            ws::write_close(&mut close_frame, true);
        }
        tls.pack(&close_frame, output)
    }
}

impl Conn {
    /// Restores the TLS session and moves `output` into it. Returns false if there is no session, or if this program
    /// does not support its cipher.
    pub(in crate::reactor) fn restore_tls(&mut self, session: Option<&pb::TlsState>, output: &mut Vec<u8>) -> bool {
        let Some(tls) = session.and_then(|session| Tls::unpack(session, output)) else { return false };
        self.transport = if self.transport.is_ws() { Transport::Wss } else { Transport::Tls };
        self.tls = Some(Box::new(tls));
        true
    }
}

impl Tls {
    /// Encrypts the output, and keeps it for the next send. Returns false if the session cannot encrypt any more.
    pub(super) fn encrypt_pending(&mut self, output: &[u8]) -> bool {
        let ciphertext = self.encrypt(output);
        let succeeded = ciphertext.is_some();
        self.output = ciphertext.unwrap_or_default();
        succeeded
    }

    /// Converts the session to [`RecordLayer`], so that another program can continue with it. `None`: its handshake is
    /// not done, or its keys are being changed.
    pub(super) fn detach_from_rustls(self) -> Option<Self> {
        let record_layer = match self.session {
            TlsSession::Rustls(session) => {
                let (secrets, state) = session.dangerous_into_kernel_connection().ok()?;
                Box::new(RecordLayer::from_secrets(state.protocol_version(), secrets)?)
            }
            TlsSession::Detached(record_layer) => record_layer,
        };
        Some(Self { session: TlsSession::Detached(record_layer), ..self })
    }

    /// Serializes the session, without its pending output. Also appends `close_frame` and a `close_notify` alert to
    /// `output`, encrypted. If the new program can restore the session, it discards these closing records. Otherwise it
    /// sends them. In both cases no record number is sent twice.
    pub(super) fn pack(&self, close_frame: &[u8], output: &mut Vec<u8>) -> Option<pb::TlsState> {
        let TlsSession::Detached(record_layer) = &self.session else { return None };
        let len_before = output.len();
        let mut fallback = record_layer.clone();
        if fallback.encrypt(close_frame, output) {
            fallback.write_close_notify(output);
        }
        let closing_bytes = u32::try_from(output.len() - len_before).ok()?;
        Some(pb::TlsState { input: Bytes::copy_from_slice(&self.input), closing_bytes, ..record_layer.pack() })
    }

    /// Restores a session from the previous program, and moves `output` into it without the closing records. Returns
    /// `None` if this program does not support the session. Then `output` is unchanged.
    pub(super) fn unpack(state: &pb::TlsState, output: &mut Vec<u8>) -> Option<Self> {
        let session = TlsSession::Detached(Box::new(RecordLayer::unpack(state)?));
        output.truncate(output.len().checked_sub(usize::try_from(state.closing_bytes).ok()?)?);
        output.shrink_to_fit();
        Some(Self {
            session,
            input: state.input.to_vec(),
            output: std::mem::take(output),
            established: true,
            handshake_guard: None,
            close_pending: false,
        })
    }
}
