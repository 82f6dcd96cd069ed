//! Sends a backup in pieces, with a rate limit. Files that the node removes during a backup stay on disk until its end. So the backup stops when the
//! disk gets too full.

use std::io::{self, Write};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use wk_config::Disk;
use wk_proto::cluster::v1 as pb;

/// Minimum size of a piece. Unit: bytes.
const PIECE_BYTES: usize = 256 << 10;
/// Default rate. Unit: bytes per second.
const BYTES_PER_S: u64 = 64 << 20;
/// Interval at which a waiting thread checks whether it may continue.
const LOOK_EVERY: Duration = Duration::from_millis(5);

/// Piece of the backup that is sent to the caller.
pub type Part = Result<pb::BackupPart, Status>;

/// Channel over which the pieces are sent.
#[derive(Debug, Clone)]
pub(super) struct Out {
    pub(super) to: mpsc::Sender<Part>,
    /// Cancelled when the node stops.
    pub(super) stop: CancellationToken,
}

impl Out {
    /// Sends a part, and waits for room in the queue. Returns false if the caller is gone or the node stops.
    pub(super) fn send(&self, mut part: Part) -> bool {
        loop {
            match self.to.try_send(part) {
                Ok(()) => return true,
                Err(TrySendError::Full(back)) if !self.stop.is_cancelled() => part = back,
                Err(_) => return false,
            }
            rest(LOOK_EVERY);
        }
    }

    fn is_over(&self) -> bool {
        self.to.is_closed() || self.stop.is_cancelled()
    }
}

#[expect(clippy::disallowed_methods, reason = "a thread that does nothing else")]
fn rest(time: Duration) {
    std::thread::sleep(time);
}

/// Checks the free space on the disk of the database.
#[derive(Debug, Clone)]
pub(super) struct Room {
    pub(super) folder: PathBuf,
    /// Messages are refused when less disk space is free. Unit: bytes.
    pub(super) reserve_bytes: u64,
}

impl Room {
    /// Checks that enough disk space is free to continue. The limit is higher than the one for refusing messages.
    ///
    /// # Errors
    /// [`io::ErrorKind::StorageFull`], with a text for the operator.
    pub(super) fn check(&self) -> io::Result<()> {
        match Disk::of(&self.folder) {
            Ok(disk) if disk.free < self.needed() => {
                let folder = self.folder.display();
                let free = disk.free >> 20;
                let reserve = self.reserve_bytes >> 20;
                let text = format!(
                    "the disk of {folder} has {free} MB left. Deleted files keep using space during a backup, so the \
                     backup stops early: below {reserve} MB (storage.diskReserve) messages would be refused. Free some disk space"
                );
                Err(io::Error::new(io::ErrorKind::StorageFull, text))
            }
            // If the free space cannot be read, the backup continues. The upkeep task also monitors the disk.
            _ => Ok(()),
        }
    }

    /// Like [`Self::check`], but also requires space for a copy of the database. `bytes`: size of the database.
    ///
    /// # Errors
    /// See [`Self::check`].
    pub(super) fn check_copy(&self, bytes: u64) -> io::Result<()> {
        let needed = self.needed().saturating_add(bytes);
        match Disk::of(&self.folder) {
            Ok(disk) if disk.free < needed => {
                let folder = self.folder.display();
                let free = disk.free >> 20;
                let needed = needed >> 20;
                let text = format!(
                    "the disk of {folder} has {free} MB left, and a backup needs {needed} MB: the state has to be copied first, because its files cannot be linked here. Make room, or set supervisor.sandbox to false (on Linux 5.13 to 5.18 it forbids links)"
                );
                Err(io::Error::new(io::ErrorKind::StorageFull, text))
            }
            _ => Ok(()),
        }
    }

    /// Free disk space below which a backup stops. Unit: bytes.
    fn needed(&self) -> u64 {
        self.reserve_bytes.saturating_add(self.reserve_bytes / 4)
    }
}

/// Writer that sends the bytes of a backup.
pub(super) struct PartWriter<'a> {
    out: &'a Out,
    room: &'a Room,
    /// Size of the whole backup. Sent with the first part, and 0 afterwards.
    total: u64,
    piece: Vec<u8>,
    sent: u64,
    began: Instant,
    bytes_per_s: u64,
}

impl<'a> PartWriter<'a> {
    /// `bytes_per_s`: 0 means the default rate.
    pub(super) fn new(out: &'a Out, total: u64, bytes_per_s: u64, room: &'a Room) -> Self {
        let bytes_per_s = if bytes_per_s == 0 { BYTES_PER_S } else { bytes_per_s };
        Self { out, room, total, piece: Vec::new(), sent: 0, began: Instant::now(), bytes_per_s }
    }

    fn send(&mut self) -> io::Result<()> {
        self.room.check()?;
        self.wait()?;
        let data = std::mem::take(&mut self.piece);
        self.sent += u64::try_from(data.len()).unwrap_or(0);
        let part = pb::BackupPart { total: std::mem::take(&mut self.total), data };
        if self.out.send(Ok(part)) { Ok(()) } else { Err(io::ErrorKind::BrokenPipe.into()) }
    }

    /// Waits until the rate limit and the queue allow the next piece. Meanwhile it checks the free space, because a slow caller also keeps removed
    /// files on disk.
    fn wait(&self) -> io::Result<()> {
        let due = Duration::from_millis(self.sent.saturating_mul(1_000) / self.bytes_per_s);
        while self.began.elapsed() < due || self.out.to.capacity() == 0 {
            if self.out.is_over() {
                return Err(io::ErrorKind::BrokenPipe.into());
            }
            rest(LOOK_EVERY);
            self.room.check()?;
        }
        Ok(())
    }
}

impl Write for PartWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.piece.extend_from_slice(bytes);
        if self.piece.len() >= PIECE_BYTES {
            self.send()?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.piece.is_empty() { Ok(()) } else { self.send() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn out() -> (Out, mpsc::Receiver<Part>) {
        let (to, parts) = mpsc::channel(9);
        (Out { to, stop: CancellationToken::new() }, parts)
    }

    #[test]
    fn pieces_come_at_their_speed_and_the_first_says_the_size() {
        let (folder, (out, mut parts)) = (tempfile::tempdir().unwrap(), out());
        let room = Room { folder: folder.path().to_owned(), reserve_bytes: 0 };
        let (began, bytes) = (Instant::now(), vec![7; PIECE_BYTES]);
        let mut writer = PartWriter::new(&out, 600_000, 4 << 20, &room);
        for _ in 0..2 {
            writer.write_all(&bytes).unwrap();
        }
        writer.write_all(b"end").unwrap();
        writer.flush().unwrap();
        let mut next = || parts.try_recv().unwrap().map(|part| (part.total, part.data.len())).unwrap();
        assert_eq!([next(), next(), next()], [(600_000, PIECE_BYTES), (0, PIECE_BYTES), (0, 3)]);
        assert!(began.elapsed() >= Duration::from_millis(125), "512 KiB of 4 MiB a second");
    }

    #[test]
    fn it_ends_with_its_caller_with_the_node_and_with_the_room() {
        let folder = tempfile::tempdir().unwrap();
        let room = |reserve_bytes| Room { folder: folder.path().to_owned(), reserve_bytes };
        let kind = |out: &Out, room: &Room| {
            // Slow: the second piece would have to wait for an hour.
            let mut writer = PartWriter::new(out, 1, 100, room);
            let bytes = vec![7; PIECE_BYTES];
            writer.write_all(&bytes).and_then(|()| writer.write_all(&bytes)).unwrap_err().kind()
        };
        let (one, parts) = out();
        drop(parts);
        assert_eq!(kind(&one, &room(0)), io::ErrorKind::BrokenPipe);
        let (one, _parts) = out();
        one.stop.cancel();
        assert_eq!(kind(&one, &room(0)), io::ErrorKind::BrokenPipe);
        let (one, _parts) = out();
        assert_eq!(kind(&one, &room(u64::MAX)), io::ErrorKind::StorageFull);
    }

    #[test]
    fn a_caller_that_hangs_does_not_fill_the_disk() {
        let folder = tempfile::tempdir().unwrap();
        let (to, _parts) = mpsc::channel(1);
        let out = Out { to, stop: CancellationToken::new() };
        let full = Room { folder: folder.path().to_owned(), reserve_bytes: u64::MAX };
        let writer = PartWriter::new(&out, 1, 0, &full);
        assert!(writer.wait().is_ok() && out.send(Ok(pb::BackupPart::default())));
        assert_eq!(writer.wait().unwrap_err().kind(), io::ErrorKind::StorageFull);
    }

    #[test]
    fn a_copy_of_the_state_needs_room_of_its_own() {
        let folder = tempfile::tempdir().unwrap();
        let room = Room { folder: folder.path().to_owned(), reserve_bytes: 0 };
        assert!(room.check().is_ok() && room.check_copy(0).is_ok());
        assert_eq!(room.check_copy(u64::MAX).unwrap_err().kind(), io::ErrorKind::StorageFull);
    }
}
