//! Stores items that have crashed a receiver twice, for later analysis: one JSON line for each in
//! `<data>/quarantine/<instance>.jsonl`.
//!
//! The line is on disk before the owner of the item is informed, and so before the item is refused. It is written on a
//! separate thread, so that a slow disk delays only the refusal.

use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use wk_types::InstanceName;

use crate::sender::PoisonedItem;

/// Maximum size of the file. Later items are only logged and counted. Unit: bytes.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// Quarantine file of one instance. It is created at the first write and reopened for each line, because writes are
/// rare. Clones share it.
#[derive(Debug, Clone)]
pub struct Quarantine {
    path: Arc<PathBuf>,
    /// Held while a line is written.
    write_lock: Arc<Mutex<()>>,
}

impl Quarantine {
    /// Creates the handle of the file for the instance `instance` in the data folder.
    pub fn new(data_dir: &Path, instance: InstanceName) -> Self {
        Self {
            path: Arc::new(data_dir.join("quarantine").join(format!("{instance}.jsonl"))),
            write_lock: Arc::default(),
        }
    }

    /// Appends a line and returns when it is on disk. A failure is logged, and the item is refused in any case.
    pub(crate) async fn store(&self, item: PoisonedItem) -> PoisonedItem {
        let this = self.clone();
        let line = format_line(&item, wk_os::clock::unix_ms());
        let written = tokio::task::spawn_blocking(move || this.append(&line)).await;
        if let Err(err) = written.map_err(io::Error::other).flatten() {
            tracing::error!(%err, path = %self.path.display(), kind = ?item.kind,
                "poisoned item was not written to quarantine");
        }
        item
    }

    fn append(&self, line: &str) -> io::Result<()> {
        let _guard = self.write_lock.lock();
        if let Some(dir) = self.path.parent() {
            std::fs::create_dir_all(dir)?;
        }
        let mut file = OpenOptions::new().create(true).append(true).open(&*self.path)?;
        if file.metadata()?.len() >= FILE_BYTES_MAX {
            return Err(io::Error::other("quarantine is full"));
        }
        file.write_all(line.as_bytes())?;
        file.sync_data()
    }
}

/// Formats the line. Kinds are identifiers and the body is hexadecimal, so nothing needs escaping.
fn format_line(item: &PoisonedItem, unix_ms: i64) -> String {
    let PoisonedItem { slot, kind, bucket, body, token } = item;
    let bucket = bucket.index();
    let head = format!(
        r#"{{"unix_ms":{unix_ms},"kind":"{kind:?}","receiver_slot":{slot},"bucket":{bucket},"token":{token},"body":""#
    );
    let digits =
        body.iter().flat_map(|byte| [byte >> 4, byte & 15]).filter_map(|digit| char::from_digit(u32::from(digit), 16));
    let mut line = String::with_capacity(head.len() + 2 * body.len() + 3);
    line.push_str(&head);
    line.extend(digits);
    line.push_str("\"}\n");
    line
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use wk_types::{Bucket, Daemon};

    use super::*;
    use crate::item::Kind;

    #[tokio::test]
    async fn concurrent_stores_write_one_line_per_item() {
        let dir = tempfile::tempdir().expect("a folder");
        let quarantine = Quarantine::new(dir.path(), InstanceName { daemon: Daemon::Api, slot: 2 });
        let item = |token| PoisonedItem {
            slot: 1,
            kind: Kind::Deliver,
            bucket: Bucket::for_key("x"),
            body: Bytes::from_static(b"\x00\xffhi"),
            token,
        };
        let stored = tokio::join!(quarantine.store(item(7)), quarantine.store(item(8)));
        assert_eq!((stored.0.token, stored.1.token), (7, 8));
        let text = std::fs::read_to_string(dir.path().join("quarantine/api@2.jsonl")).expect("the file");
        let mut lines: Vec<_> =
            text.lines().map(|line| line.split_once(",").expect("the line begins with a timestamp").1).collect();
        lines.sort_unstable();
        let line = |token: u64| {
            let bucket = Bucket::for_key("x").index();
            format!(r#""kind":"Deliver","receiver_slot":1,"bucket":{bucket},"token":{token},"body":"00ff6869"}}"#)
        };
        assert_eq!(lines, [line(7), line(8)]);
    }

    #[tokio::test]
    async fn store_returns_the_item_when_the_write_fails() {
        let dir = tempfile::tempdir().expect("a folder");
        std::fs::write(dir.path().join("quarantine"), b"a file where the folder should be").expect("a file");
        let quarantine = Quarantine::new(dir.path(), InstanceName { daemon: Daemon::Api, slot: 0 });
        let item =
            PoisonedItem { slot: 0, kind: Kind::Send, bucket: Bucket::for_key("x"), body: Bytes::new(), token: 3 };
        assert_eq!(quarantine.store(item).await.token, 3);
    }
}
