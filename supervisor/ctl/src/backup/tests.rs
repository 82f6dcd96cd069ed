//! Tests which file a backup writes, and that a failed one leaves nothing.

use futures_util::stream::iter;
use tonic::Status;
use wk_backup::{BaseBackup, FORMAT_VERSION, Manifest, Writer};
use wk_proto::cluster::v1::BackupPart;

use super::*;

const BACKUP_TIME_MS: u64 = 1_700_000_000_123;

fn manifest() -> Manifest {
    Manifest { format: FORMAT_VERSION, cluster: "c".to_owned(), created_at_ms: BACKUP_TIME_MS, ..Manifest::default() }
}

/// A backup in pieces, as the daemon sends it.
fn backup_parts() -> Vec<Result<BackupPart, Status>> {
    backup_parts_for(manifest())
}

fn backup_parts_for(manifest: Manifest) -> Vec<Result<BackupPart, Status>> {
    let archive = Writer::new(Vec::new(), manifest).unwrap().finish().unwrap();
    let total = u64::try_from(archive.len()).unwrap();
    archive
        .chunks(700)
        .enumerate()
        .map(|(n, data)| Ok(BackupPart { total: if n == 0 { total } else { 0 }, data: data.to_vec() }))
        .collect()
}

async fn receive_into(parts: Vec<Result<BackupPart, Status>>, target: &Path) -> Result<CompletedBackup, Failure> {
    receive(Download::start(iter(parts), None).await?, &BackupTarget::from_arg(target).unwrap(), OutputFormat::Name)
        .await
}

#[tokio::test]
async fn only_a_complete_backup_replaces_the_old_file() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("node.tar");
    let partial_path = dir.path().join("node.tar.part");
    fs::write(&file, "older").unwrap();
    let mut damaged = backup_parts();
    damaged[0].as_mut().unwrap().data = vec![0; 700];
    let mut broken = backup_parts();
    broken.truncate(2);
    broken.push(Err(Status::unavailable("gone")));
    let busy = vec![Err(Status::resource_exhausted("another backup is made"))];
    for (parts, code) in [
        (Vec::new(), Exit::Incomplete),
        (backup_parts().into_iter().take(3).collect(), Exit::Incomplete),
        (damaged, Exit::Incomplete),
        (broken, Exit::Unreachable),
        (busy, Exit::Temporary),
    ] {
        assert_eq!(receive_into(parts, &file).await.unwrap_err().code, code.code());
        assert_eq!((fs::read(&file).unwrap(), partial_path.exists()), (b"older".to_vec(), false));
    }
    // The part file of a backup that was killed is replaced.
    fs::write(&partial_path, "half").unwrap();
    let completed = receive_into(backup_parts(), &file).await.unwrap();
    assert_eq!(
        (completed.manifest.created_at_ms, completed.bytes, partial_path.exists()),
        (BACKUP_TIME_MS, fs::metadata(&file).unwrap().len(), false)
    );
    assert!(dir::read_backup(&file).unwrap().is_some());

    // The part file of a backup that is still running is kept.
    let in_progress = PartialFile::create(&file).unwrap();
    assert_eq!(receive_into(backup_parts(), &file).await.unwrap_err().code, Exit::Temporary.code());
    drop(in_progress);
    assert!(!partial_path.exists());
}

#[tokio::test]
async fn folder_target_gets_generated_file_name() {
    use std::os::unix::fs::PermissionsExt;
    let dir = tempfile::tempdir().unwrap();
    let new_dir = dir.path().join("new/");
    let Location::File(path) = receive_into(backup_parts(), &new_dir).await.unwrap().location else { panic!() };
    assert_eq!(path.parent(), Some(new_dir.as_path()));
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(dir::find_full_backup(&new_dir, 0).unwrap().path, path);
}

#[tokio::test]
async fn rejects_increment_after_data_rollback() {
    let dir = tempfile::tempdir().unwrap();
    let sst_files = |bytes| vec![wk_backup::FileEntry::new("cluster/data/000007.sst", bytes)];
    let full = BackupFile {
        path: dir.path().join("full.tar"),
        bytes: 0,
        manifest: Manifest { files: sst_files(5), ..manifest() },
    };
    for (bytes, code) in [(5, None), (6, Some(Exit::Usage.code()))] {
        let base = Some(BaseBackup { created_at_ms: BACKUP_TIME_MS, files: sst_files(bytes) });
        let started = Download::start(iter(backup_parts_for(Manifest { base, ..manifest() })), Some(&full)).await;
        assert_eq!(started.err().map(|failure| failure.code), code);
    }
}

#[tokio::test]
async fn stale_partial_file_is_removed_first() {
    let dir = tempfile::tempdir().unwrap();
    let partial_path = dir.path().join(format!("{}.part", dir::file_name(7)));
    fs::write(&partial_path, "half").unwrap();
    receive_into(backup_parts(), dir.path()).await.unwrap();
    assert!(!partial_path.exists(), "the next backup removes a stale partial file");
}

#[test]
fn rejects_target_that_is_not_a_regular_file() {
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(BackupTarget::from_arg(Path::new("/dev/null")).unwrap_err().code, Exit::Usage.code());
    assert_eq!(BackupTarget::from_arg(dir.path()).unwrap(), BackupTarget::Dir(dir.path().to_owned()));
    let link = dir.path().join("latest");
    let file = dir.path().join("a.tar");
    fs::write(&file, "").unwrap();
    std::os::unix::fs::symlink(&file, &link).unwrap();
    assert_eq!(
        BackupTarget::from_arg(&link).unwrap(),
        BackupTarget::File(fs::canonicalize(file).unwrap()),
        "the link stays"
    );
}

#[test]
fn tells_urls_from_names_with_a_colon() {
    for url in ["s3://bucket/chat/", "s3:host/bucket", "HTTPS://host/a.tar", "ann@host:/backups/"] {
        assert!(is_url(url), "{url}");
    }
    for path in ["./s3://bucket/", "node-03:00.tar", "/mnt/c:/backups/", "s3"] {
        assert!(!is_url(path), "{path}");
    }
}

#[test]
fn status_line_flags_stale_backup() {
    let line = |created_at_ms| LastBackup { created_at_ms, bytes: 3 << 20 }.status_line(BACKUP_TIME_MS);
    assert_eq!(line(BACKUP_TIME_MS - 3_600_000), ("last backup 1h0m ago, 3M".to_owned(), true));
    assert!(!line(BACKUP_TIME_MS - 3 * 86_400_000).1);
    assert!(!line(0).1);
    assert!(line(0).0.contains("wkctl backup"));
    assert!(line(BACKUP_TIME_MS + 5_000).1, "a clock that was set back");
}
