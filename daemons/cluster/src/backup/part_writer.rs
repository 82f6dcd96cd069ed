//! Sends a backup in parts, with a rate limit, as long as the [`DiskGuard`] allows it.

use std::io::{self, Write};
use std::time::{Duration, Instant};

use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use wk_proto::cluster::v1 as pb;

use super::disk_guard::DiskGuard;

/// Minimum size of a part. Unit: bytes.
const PART_BYTES_MIN: usize = 256 << 10;
/// Default rate. Unit: bytes per second.
const BYTES_PER_S_DEFAULT: u64 = 64 << 20;
/// Interval at which a waiting thread checks whether it may continue.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Part of the backup that is sent to the caller.
pub type PartResult = Result<pb::BackupPart, Status>;

/// Channel over which the parts are sent.
#[derive(Debug, Clone)]
pub(super) struct PartSink {
    pub(super) tx: mpsc::Sender<PartResult>,
    /// Cancelled when the node stops.
    pub(super) stop: CancellationToken,
}

impl PartSink {
    /// Sends a part, and waits for space in the queue. Returns false if the caller is gone or the node stops.
    pub(super) fn send(&self, mut part: PartResult) -> bool {
        loop {
            match self.tx.try_send(part) {
                Ok(()) => return true,
                Err(TrySendError::Full(unsent)) if !self.stop.is_cancelled() => part = unsent,
                Err(_) => return false,
            }
            blocking_sleep(POLL_INTERVAL);
        }
    }

    fn is_cancelled(&self) -> bool {
        self.tx.is_closed() || self.stop.is_cancelled()
    }
}

#[expect(clippy::disallowed_methods, reason = "a thread that does nothing else")]
fn blocking_sleep(duration: Duration) {
    std::thread::sleep(duration);
}

/// Writer that sends the bytes of a backup.
pub(super) struct PartWriter<'a> {
    sink: &'a PartSink,
    disk_guard: &'a DiskGuard,
    /// Size of the whole backup. Sent with the first part, and 0 afterwards.
    total_bytes: u64,
    buffer: Vec<u8>,
    sent_bytes: u64,
    started: Instant,
    bytes_per_s: u64,
}

impl<'a> PartWriter<'a> {
    /// `bytes_per_s`: 0 means the default rate.
    pub(super) fn new(sink: &'a PartSink, total_bytes: u64, bytes_per_s: u64, disk_guard: &'a DiskGuard) -> Self {
        let bytes_per_s = if bytes_per_s == 0 { BYTES_PER_S_DEFAULT } else { bytes_per_s };
        Self { sink, disk_guard, total_bytes, buffer: Vec::new(), sent_bytes: 0, started: Instant::now(), bytes_per_s }
    }

    fn send_part(&mut self) -> io::Result<()> {
        self.disk_guard.check()?;
        self.throttle()?;
        let data = std::mem::take(&mut self.buffer);
        self.sent_bytes += data.len() as u64;
        let part = pb::BackupPart { total: std::mem::take(&mut self.total_bytes), data };
        if self.sink.send(Ok(part)) { Ok(()) } else { Err(io::ErrorKind::BrokenPipe.into()) }
    }

    /// Waits until the rate limit and the queue allow the next part. Meanwhile it checks the free space, because a slow
    /// caller also keeps removed files on disk.
    fn throttle(&self) -> io::Result<()> {
        let due = Duration::from_millis(self.sent_bytes.saturating_mul(1_000) / self.bytes_per_s);
        while self.started.elapsed() < due || self.sink.tx.capacity() == 0 {
            if self.sink.is_cancelled() {
                return Err(io::ErrorKind::BrokenPipe.into());
            }
            blocking_sleep(POLL_INTERVAL);
            self.disk_guard.check()?;
        }
        Ok(())
    }
}

impl Write for PartWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.buffer.extend_from_slice(bytes);
        if self.buffer.len() >= PART_BYTES_MIN {
            self.send_part()?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() { Ok(()) } else { self.send_part() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn new_sink() -> (PartSink, mpsc::Receiver<PartResult>) {
        let (tx, parts) = mpsc::channel(9);
        (PartSink { tx, stop: CancellationToken::new() }, parts)
    }

    #[test]
    fn parts_are_rate_limited_and_first_has_total_size() {
        let dir = tempfile::tempdir().unwrap();
        let (sink, mut parts) = new_sink();
        let disk_guard = DiskGuard::with_floor(dir.path(), 0);
        let started = Instant::now();
        let bytes = vec![7; PART_BYTES_MIN];
        let mut writer = PartWriter::new(&sink, 600_000, 4 << 20, &disk_guard);
        for _ in 0..2 {
            writer.write_all(&bytes).unwrap();
        }
        writer.write_all(b"end").unwrap();
        writer.flush().unwrap();
        let mut next = || parts.try_recv().unwrap().map(|part| (part.total, part.data.len())).unwrap();
        assert_eq!([next(), next(), next()], [(600_000, PART_BYTES_MIN), (0, PART_BYTES_MIN), (0, 3)]);
        assert!(started.elapsed() >= Duration::from_millis(125), "512 KiB of 4 MiB a second");
    }

    #[test]
    fn stops_on_disconnect_shutdown_or_full_disk() {
        let dir = tempfile::tempdir().unwrap();
        let disk_guard = |floor_bytes| DiskGuard::with_floor(dir.path(), floor_bytes);
        let write_error_kind = |sink: &PartSink, disk_guard: &DiskGuard| {
            // Slow: the second part would have to wait for an hour.
            let mut writer = PartWriter::new(sink, 1, 100, disk_guard);
            let bytes = vec![7; PART_BYTES_MIN];
            writer.write_all(&bytes).and_then(|()| writer.write_all(&bytes)).unwrap_err().kind()
        };
        let (sink, parts) = new_sink();
        drop(parts);
        assert_eq!(write_error_kind(&sink, &disk_guard(0)), io::ErrorKind::BrokenPipe);
        let (sink, _parts) = new_sink();
        sink.stop.cancel();
        assert_eq!(write_error_kind(&sink, &disk_guard(0)), io::ErrorKind::BrokenPipe);
        let (sink, _parts) = new_sink();
        assert_eq!(write_error_kind(&sink, &disk_guard(u64::MAX)), io::ErrorKind::StorageFull);
    }

    #[test]
    fn disk_space_is_checked_while_the_caller_stalls() {
        let dir = tempfile::tempdir().unwrap();
        let (tx, _parts) = mpsc::channel(1);
        let sink = PartSink { tx, stop: CancellationToken::new() };
        let full_disk = DiskGuard::with_floor(dir.path(), u64::MAX);
        let writer = PartWriter::new(&sink, 1, 0, &full_disk);
        assert!(writer.throttle().is_ok());
        assert!(sink.send(Ok(pb::BackupPart::default())));
        assert_eq!(writer.throttle().unwrap_err().kind(), io::ErrorKind::StorageFull);
    }
}
