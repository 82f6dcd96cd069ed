//! Tests that backups are written correctly, and that every kind of damage is detected.

use std::fs;
use std::io::Cursor;

use super::*;

const MOMENT_MS: u64 = 1_700_000_000_123;

fn data() -> Vec<(File, Vec<u8>)> {
    let long = format!("plugins/plugindata/{}/a", "long".repeat(30));
    let files = [
        (File::new("cluster/data/000123.sst", 0), vec![7; 700]),
        (File::new("cluster/data/CURRENT", 0), b"MANIFEST-000005\n".to_vec()),
        (File::new("api/empty", 0), Vec::new()),
        (File { program: true, ..File::new("plugins/robot.wkp", 0) }, b"#!/bin/sh\n".to_vec()),
        (File::new(long, 0), vec![1; 512]),
    ];
    files.map(|(file, data)| (File { bytes: data.len().try_into().unwrap(), ..file }, data)).into()
}

fn manifest(files: Vec<File>) -> Manifest {
    let (version, cluster) = ("0.2.0".to_owned(), "c1".to_owned());
    Manifest {
        format: FORMAT,
        version,
        cluster,
        node: 1,
        features: 4,
        moment_ms: MOMENT_MS,
        ids_ms: MOMENT_MS,
        since: None,
        protections: Vec::new(),
        files,
    }
}

fn written(files: &[(File, Vec<u8>)]) -> Vec<u8> {
    let mut writer = Writer::new(Vec::new(), manifest(files.iter().map(|(file, _)| file.clone()).collect())).unwrap();
    files.iter().for_each(|(_, data)| writer.file(data.as_slice()).unwrap());
    writer.finish().unwrap()
}

fn check(backup: &[u8]) -> Result<CheckResult, ReadError> {
    Reader::new(backup)?.read(|_| None, |_| true)
}

fn faults(backup: &[u8]) -> Vec<Damage> {
    check(backup).unwrap().damage
}

#[test]
fn a_backup_is_a_tar_of_a_size_that_is_known_beforehand() {
    let files = data();
    let backup = written(&files);
    let manifest = manifest(files.iter().map(|(file, _)| file.clone()).collect());
    assert_eq!(whole_size(&manifest).unwrap(), u64::try_from(backup.len()).unwrap());
    assert_eq!(check(&backup).unwrap(), CheckResult { damage: Vec::new(), proved: true });
    assert_eq!(Reader::new(backup.as_slice()).unwrap().manifest(), &manifest);

    let mut tar = tar::Archive::new(backup.as_slice());
    let names: Vec<String> = tar.entries().unwrap().map(|entry| entry.unwrap().path().unwrap().display().to_string()).collect();
    let all = std::iter::once("backup.json").chain(files.iter().map(|(file, _)| file.name.as_str())).chain(["sums.json"]);
    assert_eq!(names, all.collect::<Vec<_>>());
}

/// Never change the sample: every later release must read it.
#[test]
fn backups_of_the_first_format_are_read() {
    let sample = include_bytes!("../testdata/v1/backup.tar");
    assert_eq!(check(sample).unwrap(), CheckResult { damage: Vec::new(), proved: true });
    assert_eq!(written(&data()), sample, "a backup that differs is another format");
}

#[test]
fn a_changed_byte_is_found_wherever_it_is() {
    let whole = written(&data());
    for at in 0..whole.len() {
        // Flip the case of letters, because a parser is most likely to overlook that change.
        let mask = if whole[at].is_ascii_alphabetic() { 0x20 } else { 1 << (at % 8) };
        let mut changed = whole.clone();
        changed[at] ^= mask;
        let Ok(found) = check(&changed) else { continue };
        assert_eq!(found.damage.len(), 1, "byte {at}: {found:?}");
    }
}

#[test]
fn a_backup_that_ends_too_early_is_never_taken() {
    let whole = written(&data());
    for size in 0..whole.len() {
        let found = check(&whole[..size]);
        assert!(found.as_ref().map_or(true, |found| !found.damage.is_empty()), "{size} bytes: {found:?}");
    }
}

#[test]
fn faults_have_names_and_places() {
    let files = vec![(File::new("a", 3 << 20), vec![1; 3 << 20]), (File::new("b/c", 10), vec![2; 10])];
    let whole = written(&files);
    let first = whole.windows(100).position(|window| window == [1; 100]).unwrap();
    let mut changed = whole.clone();
    changed[first + (2 << 20) + 5] = 9;
    let damaged = Damage { name: "a".to_owned(), fault: Fault::Damaged(2 << 20) };
    assert_eq!(faults(&changed), std::slice::from_ref(&damaged));
    assert!(damaged.is_lost() && damaged.to_string().contains("a is damaged") && damaged.to_string().contains("2097152"));

    let cut = faults(&whole[..first + 1000]);
    assert_eq!(cut.iter().map(|damage| damage.fault).collect::<Vec<_>>(), [Fault::Cut(1000), Fault::Missing]);
    // A damaged header does not hide the data after it.
    let mut changed = whole.clone();
    changed[first - 1] ^= 1;
    assert_eq!(faults(&changed), [Damage { name: "a".to_owned(), fault: Fault::Frame }]);
}

#[test]
fn what_is_no_backup_is_told_from_a_later_one() {
    assert!(matches!(check(b"hello"), Err(ReadError::Strange)));
    assert!(matches!(check(&[0; 2000]), Err(ReadError::Strange)));
    assert!(matches!(check(b"\x1f\x8b\x08 and more"), Err(ReadError::Packed("zcat"))));
    assert!(matches!(check(b""), Err(ReadError::List)));
    let later = Writer::new(Vec::new(), Manifest { format: 2, version: "9.0.0".to_owned(), ..manifest(Vec::new()) }).unwrap();
    let error = check(&later.finish().unwrap()).unwrap_err();
    assert!(error.to_string().contains("9.0.0"), "{error}");
}

#[test]
fn files_that_changed_meanwhile_keep_their_size() {
    let files = vec![File::new("shrunk", 5), File::new("grown", 2)];
    let mut writer = Writer::new(Vec::new(), manifest(files)).unwrap();
    writer.file(b"abc".as_slice()).unwrap();
    writer.file(b"defg".as_slice()).unwrap();
    assert!(writer.file(b"".as_slice()).is_err(), "there are two");
    let folder = tempfile::tempdir().unwrap();
    let reader = Reader::new(Cursor::new(writer.finish().unwrap())).unwrap();
    assert_eq!(reader.read(|file| Some(folder.path().join(&file.name)), |_| true).unwrap().damage, []);
    assert_eq!(fs::read(folder.path().join("shrunk")).unwrap(), b"abc\0\0");
    assert_eq!(fs::read(folder.path().join("grown")).unwrap(), b"de");
    let early = Writer::new(Vec::new(), manifest(vec![File::new("a", 1)])).unwrap();
    assert!(early.finish().is_err(), "a file is missing");
}

#[test]
fn files_come_back_as_they_were() {
    use std::os::unix::fs::PermissionsExt;
    let (files, folder) = (data(), tempfile::tempdir().unwrap());
    let backup = written(&files);
    let to = |file: &File| Some(folder.path().join(&file.name));
    let mut read = 0;
    let reader = Reader::new(backup.as_slice()).unwrap();
    reader
        .read(to, |bytes| {
            read += bytes;
            true
        })
        .unwrap();
    assert_eq!(read, files.iter().map(|(file, _)| file.bytes).sum::<u64>());
    for (file, data) in &files {
        let path = folder.path().join(&file.name);
        assert_eq!(&fs::read(&path).unwrap(), data);
        assert_eq!(fs::metadata(path).unwrap().permissions().mode() & 0o777, if file.program { 0o700 } else { 0o600 });
    }
    // Existing files are not overwritten, and the caller can stop the work.
    assert!(matches!(Reader::new(backup.as_slice()).unwrap().read(to, |_| true), Err(ReadError::Write { .. })));
    assert!(matches!(Reader::new(backup.as_slice()).unwrap().read(|_| None, |_| false), Err(ReadError::Ended)));
}

#[test]
fn names_stay_below_the_folder() {
    for name in ["", "/etc/passwd", "../a", "a/../../b", "a//b", "a/", "./a", "a/.", "a\0b"] {
        assert_eq!(manifest(vec![File::new(name, 1)]).check(), Err(ManifestError::Name(name.to_owned())));
    }
    for names in [["a", "a"], ["a", "a/b"], ["a/b/c", "a/b"], ["b", "sums.json"], ["b", "backup.json/x"]] {
        let twice = manifest(names.map(|name| File::new(name, 1)).into());
        assert!(matches!(twice.check(), Err(ManifestError::Twice(_))), "{names:?}");
        assert!(Writer::new(Vec::new(), twice).is_err());
    }
    let since = Some(Since { moment_ms: 1, files: vec![File::new("a", 1)] });
    assert!(Manifest { since, ..manifest(vec![File::new("a", 1)]) }.check().is_err(), "in both files");
    assert_eq!(manifest(vec![File::new("a", u64::MAX / 2), File::new("b", 1)]).check(), Err(ManifestError::Size));
    assert_eq!(manifest(vec![File::new("a..b/...", 1), File::new("a", 1)]).check(), Ok(()));
}

#[test]
fn the_note_is_there_until_the_first_start_removes_it() {
    let data = tempfile::tempdir().unwrap();
    assert_eq!(Note::read(data.path()).unwrap(), None);
    fs::create_dir(data.path().join("cluster")).unwrap();
    let note = Note { moment_ms: 5, ids_ms: 6, cluster: "c1".to_owned(), salvage: true, protections: vec!["tokenAuthOn: true".to_owned()] };
    note.write(data.path()).unwrap();
    assert_eq!(Note::read(data.path()).unwrap(), Some(note));
}
