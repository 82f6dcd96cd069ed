//! Merges the databases of other nodes in a restored backup into the main one.

use std::fs;
use std::path::Path;
use std::sync::mpsc;
use std::thread;

use wk_backup::{BackupPart, RestoreMarker};
use wk_cluster_state::group::{GroupPlacement, channel_group_id};
use wk_cluster_state::snapshot::GroupKind;
use wk_store::{DataDb, GroupRows, Options, StoreError};

use super::{io_error, open_restored};
use crate::salvage;
use crate::startup::engine::OpenError;

/// Number of frames that wait between the two databases.
const FRAMES_BUFFERED: usize = 4;

/// Copies the channel groups of each part into `db`, and deletes the part. It can be repeated after a crash. Blocking.
pub(super) fn merge(
    db: &DataDb,
    shard_count: u16,
    (data_dir, marker): (&Path, &RestoreMarker),
    options: &Options,
) -> Result<(), OpenError> {
    let merged_dir = data_dir.join(BackupPart::PARENT).join("merged");
    for part in &marker.parts {
        let dir = data_dir.join(part.dir());
        if !dir.exists() && !salvage::is_interrupted(&dir) {
            continue;
        }
        tracing::info!(node = part.node, shards = part.shards.len(), "merging the messages of another node");
        let source = open_restored(&dir, marker, options)?;
        for shard in &part.shards {
            let placement = GroupPlacement { group: channel_group_id(*shard), shard: *shard, shard_count };
            let [from, to] = [&source, db].map(|db| GroupKind::Channel.rows(db, placement));
            copy_group(&from, &to).map_err(OpenError::Read)?;
        }
        drop(source);
        // The folder is renamed first, so that a half-deleted part is never merged again.
        let discarded = remove_if_present(&merged_dir)
            .and_then(|()| fs::rename(&dir, &merged_dir))
            .and_then(|()| fs::File::open(data_dir.join(BackupPart::PARENT))?.sync_all())
            .and_then(|()| fs::remove_dir_all(&merged_dir));
        discarded.map_err(io_error("remove", &dir))?;
    }
    let parent = data_dir.join(BackupPart::PARENT);
    Ok(remove_if_present(&parent).map_err(io_error("remove", &parent))?)
}

fn remove_if_present(dir: &Path) -> std::io::Result<()> {
    if dir.exists() { fs::remove_dir_all(dir) } else { Ok(()) }
}

/// Replaces the rows of a group in the same way as a snapshot from another node does.
fn copy_group(from: &GroupRows, to: &GroupRows) -> Result<(), StoreError> {
    to.resume_install()?;
    let (frame_tx, frame_rx) = mpsc::sync_channel(FRAMES_BUFFERED);
    let (record, staged) = thread::scope(|scope| {
        let export = scope.spawn(move || from.export_frames(|frame| frame_tx.send(frame).is_ok()));
        let staged = to.stage_frames(move || frame_rx.recv().ok());
        (export.join().unwrap_or(Err(StoreError::Stopped)), staged)
    });
    // Only a repaired database can lack the record.
    match (staged?, record?) {
        (staged, Some(record)) => to.install(staged, &record),
        (_, None) => Ok(()),
    }
}
