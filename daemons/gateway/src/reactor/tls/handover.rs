//! Hands TLS sessions over to a new gateway program in the same process. rustls exports their keys, and from then on
//! [`RecordLayer`] encrypts and decrypts their records.

use bytes::Bytes;
use wk_proto::gateway::v1 as pb;

use super::{Tls, TlsSession};
use crate::reactor::tls_record::RecordLayer;

impl Tls {
    /// Encrypts the output, and keeps it for the next send. Returns false if the session cannot encrypt any more.
    pub(in crate::reactor) fn encrypt_pending(&mut self, output: &[u8]) -> bool {
        let ciphertext = self.encrypt(output);
        let succeeded = ciphertext.is_some();
        self.output = ciphertext.unwrap_or_default();
        succeeded
    }

    /// Converts the session to [`RecordLayer`], so that another program can continue with it. `None`: its handshake is
    /// not done, or its keys are being changed.
    pub(in crate::reactor) fn detach_from_rustls(self) -> Option<Self> {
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
    pub(in crate::reactor) fn pack(&self, close_frame: &[u8], output: &mut Vec<u8>) -> Option<pb::TlsState> {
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
    pub(in crate::reactor) fn unpack(state: &pb::TlsState, output: &mut Vec<u8>) -> Option<Self> {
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
