//! Connection over which one node sends its database for the backup that another node makes.

use std::io;

use prost::Message;
use tokio::io::AsyncWriteExt;
use wk_raft::GroupId;

use crate::frame::{self, Frame, KIND_BACKUP};
use crate::limits::PEER_FRAME_BYTES_MAX;
use crate::tls::PeerStream;

/// Both sides send in turns, beginning with the node that makes the backup. No call is cancel-safe.
pub struct BackupConn(pub(crate) Box<dyn PeerStream>);

impl BackupConn {
    pub async fn send(&mut self, message: &impl Message) -> io::Result<()> {
        let frame = Frame { kind: KIND_BACKUP, stream_id: 0, group: GroupId(0), body: message.encode_to_vec().into() };
        frame::write(&mut self.0, &frame).await?;
        self.0.flush().await
    }

    /// Waits without a timeout. The connection ends if the other machine stops responding.
    pub async fn receive<M: Message + Default>(&mut self) -> io::Result<M> {
        M::decode(frame::read(&mut self.0, PEER_FRAME_BYTES_MAX).await?.body).map_err(io::Error::other)
    }
}

impl std::fmt::Debug for BackupConn {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BackupConn").finish_non_exhaustive()
    }
}
