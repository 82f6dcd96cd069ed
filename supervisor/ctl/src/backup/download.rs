//! Receives a backup from the cluster daemon, and checks it on the way, whatever its target is.

use futures_util::stream::BoxStream;
use futures_util::{Stream, StreamExt, TryStreamExt};
use tonic::{Code, Status};
use wk_backup::{Manifest, Reader};
use wk_proto::cluster::v1::BackupPart;
use wk_types::Exit;

use super::base::BaseCheck;
use super::dir::BackupFile;
use crate::failure::Failure;

/// Backup whose manifest has arrived.
pub(super) struct Download {
    pub(super) manifest: Manifest,
    pub(super) total_bytes: u64,
    /// Bytes that [`Self::next`] has returned.
    pub(super) done_bytes: u64,
    /// Data that arrived with the manifest.
    head: Option<Vec<u8>>,
    parts: BoxStream<'static, Result<BackupPart, Status>>,
    base_check: Option<BaseCheck>,
}

impl Download {
    /// Waits for the manifest. `base`: full backup to which an increment belongs.
    pub(super) async fn start(
        parts: impl Stream<Item = Result<BackupPart, Status>> + Send + 'static,
        base: Option<&BackupFile>,
    ) -> Result<Self, Failure> {
        let mut parts = parts.boxed();
        let mut head = Vec::new();
        let mut total_bytes = 0;
        let manifest = loop {
            let part = parts.try_next().await.map_err(|status| status_failure(&status))?;
            let part = part.ok_or_else(truncated_failure)?;
            total_bytes = part.total.max(total_bytes);
            head.extend_from_slice(&part.data);
            if let Ok(reader) = Reader::new(head.as_slice()) {
                break reader.manifest().clone();
            }
        };
        let base_check = base.map(|base| BaseCheck::new(base, &manifest)).transpose()?;
        Ok(Self { manifest, total_bytes, done_bytes: 0, head: Some(head), parts, base_check })
    }

    /// Returns the next data. `None`: the backup is complete. Cancel-safe.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<u8>>, Failure> {
        let data = match self.head.take() {
            Some(head) => head,
            None => match self.parts.try_next().await.map_err(|status| status_failure(&status))? {
                Some(part) => part.data,
                None if self.done_bytes == self.total_bytes => return Ok(None),
                None => return Err(truncated_failure()),
            },
        };
        self.base_check.iter().try_for_each(|check| check.compare(self.done_bytes, &data))?;
        self.done_bytes += u64::try_from(data.len()).unwrap_or(0);
        Ok(Some(data))
    }
}

pub(super) fn truncated_failure() -> Failure {
    Failure::new(Exit::Incomplete, "the node sent only a part of the backup: nothing of it is kept")
}

pub(super) fn status_failure(status: &Status) -> Failure {
    let message = status.message();
    match status.code() {
        Code::ResourceExhausted => Failure::new(Exit::Temporary, message),
        Code::FailedPrecondition | Code::InvalidArgument => Failure::new(Exit::Usage, message),
        Code::PermissionDenied => Failure::new(Exit::Denied, message),
        Code::Unimplemented => {
            let text =
                "the running cluster daemon is older than this wkctl and cannot make backups: run `wkctl roll cluster`";
            Failure::new(Exit::Bug, text)
        }
        Code::Unavailable | Code::Cancelled | Code::Unknown => {
            let text = format!(
                "the cluster daemon does not answer ({message}), and nothing is kept: look at `wkctl why cluster`"
            );
            Failure::new(Exit::Unreachable, text)
        }
        _ => Failure::new(Exit::Incomplete, message),
    }
}
