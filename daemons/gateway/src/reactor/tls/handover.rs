//! Hands TLS sessions over to a new gateway program in the same process. rustls exports their keys, and from then on [`Records`] encrypts and
//! decrypts their records.

use bytes::Bytes;
use wk_proto::gateway::v1 as pb;

use super::{Session, Tls};
use crate::exchange::{CloseReason, Transport};
use crate::reactor::conn::{Conn, End};
use crate::reactor::record::Records;
use crate::reactor::run::Reactor;
use crate::reactor::slot::Slot;
use crate::reactor::ws;

impl Reactor {
    /// Encrypts the pending output of all TLS connections, so that the new program can send it without the session. Then detaches the sessions from
    /// rustls. If that is impossible, for example during a handshake, the connection is closed. Returns the number of closed connections.
    pub(in crate::reactor) fn end_sealed(&mut self) -> usize {
        let sealed = self.slots.iter().filter(|(_, slot)| slot.conn.tls.is_some());
        let sealed: Vec<(usize, bool)> = sealed.map(|(index, slot)| (index, slot.ending.is_none())).collect();
        let mut ended = 0;
        for (index, lives) in sealed {
            let Some(slot) = self.slots.get_mut(index) else { continue };
            slot.seal_ahead();
            if lives && !slot.let_session_go() {
                ended += 1;
                self.end(index, End::after_flush(CloseReason::Stopping));
                if let Some(slot) = self.slots.get_mut(index) {
                    slot.seal_ahead();
                }
            }
        }
        ended
    }
}

impl Slot {
    /// Encrypts the output, and keeps it for the next send. If encryption fails, the session is dropped.
    fn seal_ahead(&mut self) {
        let clear = std::mem::take(&mut self.out);
        self.conn.tls.take_if(|tls| !wk_lifecycle::guarded(|| tls.seal_ahead(&clear)).unwrap_or(false));
    }

    /// Detaches the session from rustls. Returns false if that fails; the session is then dropped.
    fn let_session_go(&mut self) -> bool {
        let tls = self.conn.tls.take();
        self.conn.tls = wk_lifecycle::guarded(|| tls?.without_rustls()).ok().flatten().map(Box::new);
        self.conn.tls.is_some()
    }

    /// Serializes the TLS session, unless the connection is ending. Also appends encrypted records to `output` that close the connection. They are a
    /// fallback: the new program sends them only if it cannot restore the session.
    pub(in crate::reactor) fn pack_session(&self, output: &mut Vec<u8>) -> Option<pb::TlsState> {
        let tls = self.conn.tls.as_ref().filter(|_| self.ending.is_none())?;
        let mut last_words = Vec::new();
        if self.conn.is_ws {
            ws::put_close(&mut last_words, true);
        }
        tls.pack(&last_words, output)
    }
}

impl Conn {
    /// Restores the TLS session and moves `output` into it. Returns false if there is no session, or if this program does not support its cipher.
    pub(in crate::reactor) fn resume(&mut self, session: Option<&pb::TlsState>, output: &mut Vec<u8>) -> bool {
        let Some(tls) = session.and_then(|session| Tls::unpack(session, output)) else { return false };
        self.listener = if self.listener.is_ws() { Transport::Wss } else { Transport::Tls };
        self.tls = Some(Box::new(tls));
        true
    }
}

impl Tls {
    /// Encrypts the output, and keeps it for the next send. Returns false if the session cannot encrypt any more.
    pub(super) fn seal_ahead(&mut self, output: &[u8]) -> bool {
        let sealed = self.seal(output);
        let done = sealed.is_some();
        self.output = sealed.unwrap_or_default();
        done
    }

    /// Converts the session to [`Records`], so that another program can continue with it. `None`: its handshake is not done, or its keys are
    /// being changed.
    pub(super) fn without_rustls(self) -> Option<Self> {
        let records = match self.session {
            Session::Rustls(session) => {
                let (secrets, state) = session.dangerous_into_kernel_connection().ok()?;
                Box::new(Records::of(state.protocol_version(), secrets)?)
            }
            Session::Ours(records) => records,
        };
        Some(Self { session: Session::Ours(records), ..self })
    }

    /// Serializes the session, without its pending output. Also appends `last_words` and a `close_notify` alert to `output`, encrypted. If the new
    /// program can restore the session, it discards these closing records. Otherwise it sends them. In both cases no record number is sent twice.
    pub(super) fn pack(&self, last_words: &[u8], output: &mut Vec<u8>) -> Option<pb::TlsState> {
        let Session::Ours(records) = &self.session else { return None };
        let (before, mut closing) = (output.len(), records.clone());
        if closing.seal(last_words, output) {
            closing.close(output);
        }
        let closing_bytes = u32::try_from(output.len() - before).ok()?;
        Some(pb::TlsState { input: Bytes::copy_from_slice(&self.input), closing_bytes, ..records.pack() })
    }

    /// Restores a session from the previous program, and moves `output` into it without the closing records. Returns `None` if this program does not
    /// support the session. Then `output` is unchanged.
    pub(super) fn unpack(state: &pb::TlsState, output: &mut Vec<u8>) -> Option<Self> {
        let session = Session::Ours(Box::new(Records::unpack(state)?));
        output.truncate(output.len().checked_sub(usize::try_from(state.closing_bytes).ok()?)?);
        output.shrink_to_fit();
        Some(Self { session, input: state.input.to_vec(), output: std::mem::take(output), open: true, handshake: None, ends: false })
    }
}
