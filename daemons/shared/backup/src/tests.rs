//! Tests that backups are written correctly, and that every kind of damage is detected.

use std::fs;
use std::io::Cursor;

use super::*;

const CREATED_AT_MS: u64 = 1_700_000_000_123;

fn sample_files() -> Vec<(FileEntry, Vec<u8>)> {
    let long_name = format!("plugins/plugindata/{}/a", "long".repeat(30));
    let files = [
        (FileEntry::new("cluster/data/000123.sst", 0), vec![7; 700]),
        (FileEntry::new("cluster/data/CURRENT", 0), b"MANIFEST-000005\n".to_vec()),
        (FileEntry::new("api/empty", 0), Vec::new()),
        (FileEntry { executable: true, ..FileEntry::new("plugins/robot.wkp", 0) }, b"#!/bin/sh\n".to_vec()),
        (FileEntry::new(long_name, 0), vec![1; 512]),
    ];
    files
        .map(|(file_entry, content)| (FileEntry { bytes: content.len().try_into().unwrap(), ..file_entry }, content))
        .into()
}

fn manifest(files: Vec<FileEntry>) -> Manifest {
    let version = "0.2.0".to_owned();
    let cluster = "c1".to_owned();
    Manifest {
        format: FORMAT_VERSION,
        version,
        cluster,
        node: 1,
        features: 4,
        created_at_ms: CREATED_AT_MS,
        id_time_max_ms: CREATED_AT_MS,
        base: None,
        protections: Vec::new(),
        parts: Vec::new(),
        files,
        ..Manifest::default()
    }
}

fn write_backup(files: &[(FileEntry, Vec<u8>)]) -> Vec<u8> {
    let mut writer =
        Writer::new(Vec::new(), manifest(files.iter().map(|(file_entry, _)| file_entry.clone()).collect())).unwrap();
    files.iter().for_each(|(_, data)| writer.write_file(data.as_slice()).unwrap());
    writer.finish().unwrap()
}

fn check(backup: &[u8]) -> Result<CheckResult, ReadError> {
    Reader::new(backup)?.read(|_| None, |_| true)
}

fn find_damage(backup: &[u8]) -> Vec<Damage> {
    check(backup).unwrap().damage
}

#[test]
fn backup_is_a_tar_of_precomputed_size() {
    let files = sample_files();
    let backup = write_backup(&files);
    let manifest = manifest(files.iter().map(|(file, _)| file.clone()).collect());
    assert_eq!(total_size(&manifest).unwrap(), u64::try_from(backup.len()).unwrap());
    assert_eq!(check(&backup).unwrap(), CheckResult { damage: Vec::new(), verified: true });
    assert_eq!(Reader::new(backup.as_slice()).unwrap().manifest(), &manifest);

    let mut tar = tar::Archive::new(backup.as_slice());
    let names: Vec<String> =
        tar.entries().unwrap().map(|entry| entry.unwrap().path().unwrap().display().to_string()).collect();
    let expected =
        std::iter::once("backup.json").chain(files.iter().map(|(file, _)| file.name.as_str())).chain(["sums.json"]);
    assert_eq!(names, expected.collect::<Vec<_>>());
}

/// Never change the sample: every later release must read it.
#[test]
fn reads_format_1_sample() {
    let sample = include_bytes!("../testdata/v1/backup.tar");
    assert_eq!(check(sample).unwrap(), CheckResult { damage: Vec::new(), verified: true });
    assert_eq!(write_backup(&sample_files()), sample, "different bytes need a new format version");
}

#[test]
fn detects_corruption_at_every_offset() {
    let intact = write_backup(&sample_files());
    for offset in 0..intact.len() {
        // Flip the case of letters, because a parser is most likely to overlook that change.
        let mask = if intact[offset].is_ascii_alphabetic() { 0x20 } else { 1 << (offset % 8) };
        let mut corrupted = intact.clone();
        corrupted[offset] ^= mask;
        let Ok(found) = check(&corrupted) else { continue };
        assert_eq!(found.damage.len(), 1, "byte {offset}: {found:?}");
    }
}

#[test]
fn detects_truncation_at_every_offset() {
    let intact = write_backup(&sample_files());
    for size in 0..intact.len() {
        let found = check(&intact[..size]);
        assert!(found.as_ref().map_or(true, |found| !found.damage.is_empty()), "{size} bytes: {found:?}");
    }
}

#[test]
fn damage_reports_file_name_and_offset() {
    let files = vec![(FileEntry::new("a", 3 << 20), vec![1; 3 << 20]), (FileEntry::new("b/c", 10), vec![2; 10])];
    let intact = write_backup(&files);
    let data_offset = intact.windows(100).position(|window| window == [1; 100]).unwrap();
    let mut corrupted = intact.clone();
    corrupted[data_offset + (2 << 20) + 5] = 9;
    let damaged = Damage { name: "a".to_owned(), kind: DamageKind::ChecksumMismatch(2 << 20) };
    assert_eq!(find_damage(&corrupted), std::slice::from_ref(&damaged));
    assert!(damaged.is_data_lost());
    assert!(damaged.to_string().contains("a is damaged"));
    assert!(damaged.to_string().contains("2097152"));

    let truncated = find_damage(&intact[..data_offset + 1000]);
    assert_eq!(
        truncated.iter().map(|damage| damage.kind).collect::<Vec<_>>(),
        [DamageKind::Truncated(1000), DamageKind::Missing]
    );
    // A damaged header does not hide the data after it.
    let mut corrupted = intact.clone();
    corrupted[data_offset - 1] ^= 1;
    assert_eq!(find_damage(&corrupted), [Damage { name: "a".to_owned(), kind: DamageKind::BadFraming }]);
}

#[test]
fn distinguishes_non_backup_from_newer_format() {
    assert!(matches!(check(b"hello"), Err(ReadError::NotABackup)));
    assert!(matches!(check(&[0; 2000]), Err(ReadError::NotABackup)));
    assert!(matches!(check(b"\x1f\x8b\x08 and more"), Err(ReadError::Encoded("zcat"))));
    assert!(matches!(check(b""), Err(ReadError::Empty)));
    assert!(matches!(check(b"back"), Err(ReadError::DamagedManifest)));
    let newer =
        Writer::new(Vec::new(), Manifest { format: 3, version: "9.0.0".to_owned(), ..manifest(Vec::new()) }).unwrap();
    let error = check(&newer.finish().unwrap()).unwrap_err();
    assert!(error.to_string().contains("9.0.0"), "{error}");
}

#[test]
fn resized_files_keep_their_manifest_size() {
    let files = vec![FileEntry::new("shrunk", 5), FileEntry::new("grown", 2)];
    let mut writer = Writer::new(Vec::new(), manifest(files)).unwrap();
    writer.write_file(b"abc".as_slice()).unwrap();
    writer.write_file(b"defg".as_slice()).unwrap();
    assert!(writer.write_file(b"".as_slice()).is_err(), "the manifest lists only two files");
    let dir = tempfile::tempdir().unwrap();
    let reader = Reader::new(Cursor::new(writer.finish().unwrap())).unwrap();
    assert_eq!(reader.read(|file_entry| Some(dir.path().join(&file_entry.name)), |_| true).unwrap().damage, []);
    assert_eq!(fs::read(dir.path().join("shrunk")).unwrap(), b"abc\0\0");
    assert_eq!(fs::read(dir.path().join("grown")).unwrap(), b"de");
    let unfinished = Writer::new(Vec::new(), manifest(vec![FileEntry::new("a", 1)])).unwrap();
    assert!(unfinished.finish().is_err(), "a file is missing");
}

#[test]
fn restores_content_and_permissions() {
    use std::os::unix::fs::PermissionsExt;
    let files = sample_files();
    let dir = tempfile::tempdir().unwrap();
    let backup = write_backup(&files);
    let destination = |file_entry: &FileEntry| Some(dir.path().join(&file_entry.name));
    let mut bytes_read = 0;
    let reader = Reader::new(backup.as_slice()).unwrap();
    reader
        .read(destination, |bytes| {
            bytes_read += bytes;
            true
        })
        .unwrap();
    assert_eq!(bytes_read, files.iter().map(|(file_entry, _)| file_entry.bytes).sum::<u64>());
    for (file_entry, content) in &files {
        let path = dir.path().join(&file_entry.name);
        assert_eq!(&fs::read(&path).unwrap(), content);
        assert_eq!(
            fs::metadata(path).unwrap().permissions().mode() & 0o777,
            if file_entry.executable { 0o700 } else { 0o600 }
        );
    }
    // Existing files are not overwritten, and the caller can stop the work.
    assert!(matches!(
        Reader::new(backup.as_slice()).unwrap().read(destination, |_| true),
        Err(ReadError::Write { .. })
    ));
    assert!(matches!(Reader::new(backup.as_slice()).unwrap().read(|_| None, |_| false), Err(ReadError::Cancelled)));
}

#[test]
fn rejects_escaping_and_colliding_names() {
    for name in ["", "/etc/passwd", "../a", "a/../../b", "a//b", "a/", "./a", "a/.", "a\0b"] {
        assert_eq!(manifest(vec![FileEntry::new(name, 1)]).check(), Err(ManifestError::InvalidName(name.to_owned())));
    }
    for names in [["a", "a"], ["a", "a/b"], ["a/b/c", "a/b"], ["b", "sums.json"], ["b", "backup.json/x"]] {
        let colliding = manifest(names.map(|name| FileEntry::new(name, 1)).into());
        assert!(matches!(colliding.check(), Err(ManifestError::Duplicate(_))), "{names:?}");
        assert!(Writer::new(Vec::new(), colliding).is_err());
    }
    let base = Some(BaseBackup { created_at_ms: 1, files: vec![FileEntry::new("a", 1)] });
    assert!(Manifest { base, ..manifest(vec![FileEntry::new("a", 1)]) }.check().is_err(), "in both files");
    assert_eq!(
        manifest(vec![FileEntry::new("a", u64::MAX / 2), FileEntry::new("b", 1)]).check(),
        Err(ManifestError::TooLarge)
    );
    assert_eq!(manifest(vec![FileEntry::new("a..b/...", 1), FileEntry::new("a", 1)]).check(), Ok(()));
}

#[test]
fn restore_marker_round_trips() {
    let data_dir = tempfile::tempdir().unwrap();
    assert_eq!(RestoreMarker::read(data_dir.path()).unwrap(), None);
    fs::create_dir(data_dir.path().join("cluster")).unwrap();
    let marker = RestoreMarker {
        created_at_ms: 5,
        id_time_max_ms: 6,
        cluster: "c1".to_owned(),
        salvage: true,
        parts: vec![BackupPart { node: 2, shards: vec![1, 4] }],
        ..RestoreMarker::default()
    };
    marker.write(data_dir.path()).unwrap();
    assert_eq!(RestoreMarker::read(data_dir.path()).unwrap(), Some(marker));
}
