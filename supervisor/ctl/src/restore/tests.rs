//! Tests which files a restore creates, what it refuses, and that a failed one leaves nothing.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use wk_backup::{BaseBackup, FORMAT_VERSION, FORMAT_WITH_PARTS, Writer};

use super::*;

const BACKUP_TIME_MS: u64 = 1_700_000_000_123;
const SST_FILE: &str = "cluster/data/000007.sst";

const TABLE: &[u8] = include_bytes!("../../../../daemons/cluster/testdata/folder/v2/cluster/data/000008.sst");

/// Writes a backup of these files. Each that is no table file has its name as content.
fn write_backup(path: &Path, names: &[&str], created_at_ms: u64, base: Option<BaseBackup>) -> Manifest {
    let content = |name: &str| match FileEntry::new(name, 0).is_table() {
        true => TABLE.to_vec(),
        false => format!("{name} of {created_at_ms}").into_bytes(),
    };
    let files = names.iter().map(|name| FileEntry::new(*name, content(name).len().try_into().unwrap())).collect();
    let cluster = "c".to_owned();
    let manifest = Manifest {
        format: FORMAT_VERSION,
        cluster,
        created_at_ms,
        id_time_max_ms: created_at_ms + 1,
        base,
        files,
        ..Manifest::default()
    };
    let mut writer = Writer::new(fs::File::create(path).unwrap(), manifest.clone()).unwrap();
    names.iter().for_each(|name| writer.write_file(content(name).as_slice()).unwrap());
    writer.finish().unwrap();
    manifest
}

fn target_paths(root: &Path) -> TargetPaths {
    let data = root.join("data");
    let plugins = root.join("plugins");
    let plugin_data = root.join("plugins/plugindata");
    let settings_file = root.join("wukongim.restored.yaml");
    let start_command = "start".to_owned();
    TargetPaths {
        data,
        plugins,
        plugin_data,
        root: root.to_owned(),
        settings_file,
        start_command,
        ..TargetPaths::default()
    }
}

fn run_restore(file: &Path, increment: Option<&Path>, paths: &TargetPaths, salvage: bool) -> Result<Exit, Failure> {
    restore(
        BackupInputs::open(file, increment)?,
        paths,
        RestoreOptions { salvage, ..RestoreOptions::default() },
        OutputFormat::Name,
        &AtomicBool::new(false),
    )
}

/// All files and folders below a folder, by name.
fn list_files(dir: &Path) -> Vec<String> {
    let mut found = Vec::new();
    let mut dirs = vec![dir.to_owned()];
    while let Some(next) = dirs.pop() {
        for path in fs::read_dir(next).into_iter().flatten().map(|entry| entry.unwrap().path()) {
            if path.is_dir() {
                dirs.push(path)
            } else {
                found.push(path.strip_prefix(dir).unwrap().display().to_string())
            }
        }
    }
    found.sort();
    found
}

#[test]
fn restores_files_to_their_target_folders() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("node.tar");
    let node = dir.path().join("node");
    write_backup(
        &file,
        &["config/wukongim.yaml", "api/password", "plugins/robot", "plugins/plugindata/a", SST_FILE],
        BACKUP_TIME_MS,
        None,
    );
    let paths = target_paths(&node);
    // A disk that was just mounted contains this folder.
    fs::create_dir_all(paths.data.join("lost+found")).unwrap();
    run_restore(&file, None, &paths, false).unwrap();
    let expected = [
        "data/api/password",
        "data/cluster/data/000007.sst",
        "data/cluster/restored",
        "data/supervisor/protections",
        "plugins/plugindata/a",
        "plugins/robot",
        "wukongim.restored.yaml",
    ];
    assert_eq!(list_files(&node), expected);
    let marker = RestoreMarker {
        created_at_ms: BACKUP_TIME_MS,
        id_time_max_ms: BACKUP_TIME_MS + 1,
        cluster: "c".to_owned(),
        ..RestoreMarker::default()
    };
    assert_eq!(RestoreMarker::read(&paths.data).unwrap(), Some(marker));

    // Restore again: the existing data is refused, with a command that moves it away. Other files are put beside the
    // existing ones.
    let failure = run_restore(&file, None, &paths, false).unwrap_err();
    let line = format!("mv {} {}", paths.data.display(), node.join("data.old").display());
    assert!(failure.code == Exit::Usage.code(), "{failure}");
    assert!(failure.message.ends_with(&line), "{failure}");
    fs::rename(&paths.data, node.join("data.old")).unwrap();
    run_restore(&file, None, &paths, false).unwrap();
    let found = list_files(&node);
    assert!(found.contains(&"plugins.restored/robot".to_owned()), "{found:?}");
    assert!(found.contains(&"wukongim.restored-2.yaml".to_owned()), "{found:?}");
    assert_eq!(fs::read(node.join("plugins/robot")).unwrap(), format!("plugins/robot of {BACKUP_TIME_MS}").as_bytes());
}

/// A backup with this configuration.
fn write_backup_with_config(path: &Path, version: &str, config: &str, protections: &[&str]) {
    let protections = protections.iter().map(|setting| (*setting).to_owned()).collect();
    let files = [(CONFIG_ENTRY, config.as_bytes()), (SST_FILE, TABLE)];
    let list = files.iter().map(|(name, text)| FileEntry::new(*name, text.len().try_into().unwrap())).collect();
    let manifest = Manifest {
        format: FORMAT_VERSION,
        created_at_ms: BACKUP_TIME_MS,
        version: version.to_owned(),
        protections,
        files: list,
        ..Manifest::default()
    };
    let mut writer = Writer::new(fs::File::create(path).unwrap(), manifest).unwrap();
    files.iter().for_each(|(_, bytes)| writer.write_file(*bytes).unwrap());
    writer.finish().unwrap();
}

#[test]
fn configuration_of_an_old_backup_says_whether_its_messages_expire() {
    for (version, config, expected) in [
        ("0.7.0", "conversation: {exact: false}\nretention: {enforceExpire: yes}", true),
        ("0.7.0", "retention: {enforceExpire: false}", false),
        ("0.7.0", "", false),
        ("0.8.0", "retention: {enforceExpire: true}", false),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("backup.tar");
        write_backup_with_config(&file, version, config, &[]);
        let paths = target_paths(&dir.path().join("root"));
        run_restore(&file, None, &paths, false).unwrap();
        assert_eq!(ProtectionRecord::read(&paths.data).unwrap().enforced_expire, expected, "{version} {config}");
    }
}

#[test]
fn restores_config_and_records_its_protections() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("node.tar");
    let root = dir.path().join("new");
    let config = "rootDir: /srv/old\ntokenAuthOn: true\nmanagerToken: secret\ncluster: {nodeId: 7}\n";
    write_backup_with_config(&file, "0.8.0", config, &["httpsOnly: true"]);
    let env = Env::from_pairs([("HOME", "/none")]).with_working_dir("/tmp");
    let paths = TargetPaths::resolve(None, Some(&root), &env).unwrap();
    assert!(paths.has_no_config);
    run_restore(&file, None, &paths, false).unwrap();
    let path = root.join("wukongim.restored.yaml");
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600, "the file contains secrets");
    let restored_config = wk_config::load_file(Some(&path), false, &wk_config::Inputs::default()).unwrap().config;
    assert_eq!(
        (restored_config.data_path(), restored_config.token_auth_on, restored_config.cluster.node_id),
        (paths.data.clone(), true, wk_config::Cluster::default().node_id)
    );
    assert_eq!(ProtectionRecord::read(&paths.data).unwrap().protections, ["httpsOnly: true", "managerToken"]);
    let refusal = check_protections(&paths, Some(&path)).unwrap_err().to_string();
    assert!(refusal.contains("lacks: httpsOnly: true."), "only a variable had this one: {refusal}");
    assert!(paths.start_command(Some(&path)).ends_with(&format!("--config {}", path.display())));

    let paths = TargetPaths::resolve(None, Some(&dir.path().join("other")), &env).unwrap();
    let options = RestoreOptions { drops_protections: true, ..RestoreOptions::default() };
    restore(BackupInputs::open(&file, None).unwrap(), &paths, options, OutputFormat::Name, &AtomicBool::new(false))
        .unwrap();
    check_protections(&paths, None).unwrap();
}

#[test]
fn container_settings_go_to_its_config_file() {
    let home = tempfile::tempdir().unwrap();
    let env = Env::from_pairs([("HOME", home.path().to_str().unwrap()), ("WK_CONTAINER", "1")]);
    let container_config = home.path().join("wukongim/wk.yaml");
    assert_eq!(TargetPaths::resolve(None, None, &env).unwrap().settings_file, container_config);
    fs::create_dir(home.path().join("wukongim")).unwrap();
    fs::write(&container_config, "dataDir: /none/data\n").unwrap();
    let paths = TargetPaths::resolve(None, None, &env).unwrap();
    assert_eq!(
        (paths.data, paths.settings_file),
        ("/none/data".into(), home.path().join("wukongim/wukongim.restored.yaml"))
    );
}

#[test]
fn failed_restore_cleans_up_and_can_be_retried() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("node.tar");
    let truncated = dir.path().join("cut.tar");
    let node = dir.path().join("node");
    write_backup(&file, &["api/password", "plugins/robot", SST_FILE], BACKUP_TIME_MS, None);
    let archive = fs::read(&file).unwrap();
    fs::write(&truncated, &archive[..archive.len() - 3_000]).unwrap();
    let paths = target_paths(&node);
    let failure = run_restore(&truncated, None, &paths, false).unwrap_err();
    assert!(failure.code == Exit::Incomplete.code(), "{failure}");
    assert!(failure.message.contains("truncated"), "{failure}");
    assert!(!node.exists());
    let interrupted = restore(
        BackupInputs::open(&file, None).unwrap(),
        &paths,
        RestoreOptions::default(),
        OutputFormat::Name,
        &AtomicBool::new(true),
    )
    .unwrap_err();
    assert_eq!((interrupted.code, node.exists()), (Exit::Cancelled.code(), false));

    // Leftovers of a restore that was killed while it moved the files into place.
    for name in ["data/restore.part/cluster/data/1", "data/api/password", "plugins/restore.part/robot"] {
        fs::create_dir_all(node.join(name).parent().unwrap()).unwrap();
        fs::write(node.join(name), "half").unwrap();
    }
    run_restore(&file, None, &paths, false).unwrap();
    assert_eq!(
        list_files(&node),
        [
            "data/api/password",
            "data/cluster/data/000007.sst",
            "data/cluster/restored",
            "data/supervisor/protections",
            "plugins/robot"
        ]
    );
}

#[test]
fn rejects_running_node_and_non_empty_raft_folder() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("node.tar");
    write_backup(&file, &[SST_FILE], BACKUP_TIME_MS, None);
    let paths = TargetPaths { raft: Some(dir.path().join("log")), ..target_paths(&dir.path().join("node")) };
    fs::create_dir_all(paths.data.join("cluster")).unwrap();
    let lock = fs::File::create(paths.data.join("cluster/lock")).unwrap();
    lock.lock().unwrap();
    assert_eq!(run_restore(&file, None, &paths, false).unwrap_err().code, Exit::Temporary.code());
    drop(lock);
    fs::remove_dir_all(&paths.data).unwrap();
    fs::create_dir(dir.path().join("log")).unwrap();
    fs::write(dir.path().join("log/CURRENT"), "").unwrap();
    assert!(run_restore(&file, None, &paths, false).unwrap_err().message.contains("/log is not empty"));
    fs::remove_file(dir.path().join("log/CURRENT")).unwrap();
    run_restore(&file, None, &paths, false).unwrap();
}

/// Daemons that run without a supervisor do not record their data folder.
#[test]
fn rejects_restore_while_a_daemon_listens() {
    let temp = tempfile::tempdir().unwrap();
    let file = temp.path().join("node.tar");
    let config = temp.path().join("w.yaml");
    let root = temp.path().display();
    write_backup(&file, &[SST_FILE], BACKUP_TIME_MS, None);
    fs::write(&config, format!("rootDir: {root}/node\nsupervisor: {{runtimeDir: {root}/run}}\n")).unwrap();
    let paths = TargetPaths::resolve(Some(&config), None, &Env::default()).unwrap();
    let [node_socket, _other] = ["run/1001", "run/1002"].map(|dir| {
        fs::create_dir_all(temp.path().join(dir)).unwrap();
        std::os::unix::net::UnixListener::bind(temp.path().join(dir).join("node.sock")).unwrap()
    });
    assert_eq!(run_restore(&file, None, &paths, false).unwrap_err().code, Exit::Temporary.code());
    drop(node_socket);
    run_restore(&file, None, &paths, false).unwrap();
}

#[test]
fn increment_requires_its_own_base() {
    let dir = tempfile::tempdir().unwrap();
    let [full, incremental, other] = ["full.tar", "new.tar", "other.tar"].map(|name| dir.path().join(name));
    let files = write_backup(&full, &["api/password", SST_FILE, "cluster/data/000008.sst"], BACKUP_TIME_MS, None).files;
    let base_backup = BaseBackup { created_at_ms: BACKUP_TIME_MS, files: vec![files[1].clone()] };
    let newest_ms = BACKUP_TIME_MS + 5;
    write_backup(&incremental, &["api/password", "cluster/data/000009.sst"], newest_ms, Some(base_backup));
    write_backup(&other, &[SST_FILE], BACKUP_TIME_MS - 1, None);

    let node = dir.path().join("node");
    let paths = target_paths(&node);
    for (file, increment, expected) in [
        (&incremental, None, "full backup of"),
        (&other, Some(&incremental), "together"),
        (&full, Some(&other), "both"),
    ] {
        let failure = run_restore(file, increment.map(PathBuf::as_path), &paths, false).unwrap_err();
        assert!(failure.code == Exit::Usage.code(), "{failure}");
        assert!(failure.message.contains(expected), "{failure}");
    }
    // The files can be named in any order.
    run_restore(&incremental, Some(&full), &paths, false).unwrap();
    assert_eq!(
        list_files(&node),
        [
            "data/api/password",
            "data/cluster/data/000007.sst",
            "data/cluster/data/000009.sst",
            "data/cluster/restored",
            "data/supervisor/protections"
        ]
    );
    assert_eq!(fs::read_to_string(paths.data.join("api/password")).unwrap(), format!("api/password of {newest_ms}"));
    assert_eq!(RestoreMarker::read(&paths.data).unwrap().unwrap().created_at_ms, newest_ms);
}

#[test]
fn salvage_keeps_damaged_table_files() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("node.tar");
    let node = dir.path().join("node");
    write_backup(&file, &["api/password", SST_FILE], BACKUP_TIME_MS, None);
    let mut archive = fs::read(&file).unwrap();
    let offset = archive.windows(TABLE.len()).position(|window| window == TABLE).unwrap();
    archive[offset] ^= 1;
    fs::write(&file, archive).unwrap();
    let paths = target_paths(&node);
    let failure = run_restore(&file, None, &paths, false).unwrap_err();
    assert!(failure.message.contains(SST_FILE), "{failure}");
    assert!(failure.message.contains("--salvage"), "{failure}");
    assert!(!node.exists(), "{failure}");
    assert_eq!(run_restore(&file, None, &paths, true).unwrap(), Exit::Incomplete, "the exit code reports the loss");
    assert_eq!(
        list_files(&node),
        ["data/api/password", "data/cluster/data/000007.sst", "data/cluster/restored", "data/supervisor/protections"]
    );
    assert!(RestoreMarker::read(&paths.data).unwrap().unwrap().salvage);
}

/// Release 0.4 copied table files without reading their blocks, so the checksums of the archive match.
#[test]
fn check_and_restore_find_a_block_that_was_damaged_before_the_backup() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("node.tar");
    let mut table = TABLE.to_vec();
    table[10] ^= 4;
    let files = vec![FileEntry::new(SST_FILE, table.len() as u64)];
    let manifest = Manifest { format: FORMAT_VERSION, created_at_ms: BACKUP_TIME_MS, files, ..Manifest::default() };
    let mut writer = Writer::new(fs::File::create(&file).unwrap(), manifest).unwrap();
    writer.write_file(table.as_slice()).unwrap();
    writer.finish().unwrap();
    let checked = check(BackupInputs::open(&file, None).unwrap(), OutputFormat::Name, &AtomicBool::new(false));
    for failure in [checked, run_restore(&file, None, &target_paths(dir.path()), false)].map(Result::unwrap_err) {
        assert!(failure.code == Exit::Incomplete.code(), "{failure}");
        assert!(failure.message.contains(SST_FILE), "{failure}");
    }
}

#[test]
fn salvage_exit_code_reports_truncation() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("node.tar");
    write_backup(&file, &["api/password", SST_FILE, "cluster/data/000008.sst"], BACKUP_TIME_MS, None);
    assert_eq!(run_restore(&file, None, &target_paths(&dir.path().join("whole")), true).unwrap(), Exit::Success);
    let archive = fs::read(&file).unwrap();
    fs::write(&file, &archive[..archive.len() / 2]).unwrap();
    assert_eq!(run_restore(&file, None, &target_paths(&dir.path().join("half")), true).unwrap(), Exit::Incomplete);
}

#[test]
fn compressed_backup_error_suggests_unpack_command() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("node.tar.gz");
    fs::write(&file, b"\x1f\x8b\x08\0").unwrap();
    let failure = BackupInputs::open(&file, None).unwrap_err();
    assert!(failure.code == Exit::Usage.code(), "{failure}");
    assert!(failure.message.ends_with(&format!("zcat {} | wkctl restore -", file.display())), "{failure}");
}

#[test]
fn check_works_without_target_folder() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("node.tar");
    let other = dir.path().join("other");
    let manifest = write_backup(&file, &[SST_FILE], BACKUP_TIME_MS, None);
    let run_check = |path: &Path| check(BackupInputs::open(path, None)?, OutputFormat::Name, &AtomicBool::new(false));
    assert_eq!(run_check(&file).unwrap(), Exit::Success);
    assert!(
        describe_backup("a", &manifest, OutputFormat::Table)
            .starts_with("a is intact: 1K, all that node 0 had at 2023-11-14 22:13:20.123Z")
    );
    fs::write(&other, "text").unwrap();
    assert_eq!(
        [&other, &dir.path().join("none")].map(|path| run_check(path).unwrap_err().code),
        [Exit::Usage.code(); 2]
    );
    fs::write(&other, &fs::read(&file).unwrap()[..2_000]).unwrap();
    assert_eq!(run_check(&other).unwrap_err().code, Exit::Incomplete.code());
}

#[test]
fn parts_reach_the_marker_and_need_space_for_merging() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("node.tar");
    let paths = target_paths(dir.path());
    let files =
        [("cluster/data/CURRENT", "own"), ("cluster/parts/2/CURRENT", "ab"), ("cluster/parts/21/CURRENT", "abc")];
    let manifest = Manifest {
        format: FORMAT_WITH_PARTS,
        created_at_ms: BACKUP_TIME_MS,
        parts: vec![BackupPart { node: 2, shards: vec![0] }, BackupPart { node: 21, shards: vec![1] }],
        files: files.iter().map(|(name, text)| FileEntry::new(*name, text.len().try_into().unwrap())).collect(),
        ..Manifest::default()
    };
    let mut writer = Writer::new(fs::File::create(&file).unwrap(), manifest.clone()).unwrap();
    files.iter().for_each(|(_, text)| writer.write_file(text.as_bytes()).unwrap());
    writer.finish().unwrap();
    let inputs = BackupInputs::open(&file, None).unwrap();
    restore(inputs, &paths, RestoreOptions::default(), OutputFormat::Name, &AtomicBool::new(false)).unwrap();
    assert_eq!(RestoreMarker::read(&paths.data).unwrap().unwrap().parts, manifest.parts);
    assert!(paths.data.join("cluster/parts/21/CURRENT").exists());
    assert!(describe_backup("a", &manifest, OutputFormat::Table).contains("all that the cluster had"));

    assert_eq!(merge_bytes(&manifest), 3);
    let base = Some(BaseBackup { created_at_ms: 1, files: vec![FileEntry::new("cluster/parts/2/000001.sst", 5)] });
    assert_eq!(merge_bytes(&Manifest { base, ..manifest }), 7);
}

#[test]
fn rejects_newer_features_and_clock_behind_backup() {
    let dir = tempfile::tempdir().unwrap();
    let paths = target_paths(dir.path());
    let check_with = |features, now_ms| {
        let manifest =
            Manifest { created_at_ms: BACKUP_TIME_MS, features, version: "9.0.0".to_owned(), ..Manifest::default() };
        check_preconditions(&manifest, &paths, 0, now_ms).map_err(|failure| failure.message)
    };
    assert_eq!(check_with(features::LEVEL_NEWEST, BACKUP_TIME_MS), Ok(()));
    assert!(check_with(features::LEVEL_NEWEST + 1, BACKUP_TIME_MS).unwrap_err().contains("9.0.0"));
    assert!(check_with(features::LEVEL_NEWEST, BACKUP_TIME_MS - 1).unwrap_err().contains("clock"));
}

#[test]
fn target_paths_derive_from_config() {
    let env = Env::from_pairs([("HOME", "/home/im")]).with_working_dir("/tmp");
    let dir = tempfile::tempdir().unwrap();
    let from_data_dir = TargetPaths::resolve(None, Some(Path::new("/none/of/these")), &env).unwrap();
    assert_eq!(
        (from_data_dir.data.as_path(), from_data_dir.plugins.as_path()),
        (Path::new("/none/of/these"), Path::new("/none/of/these/plugins"))
    );
    assert!(from_data_dir.start_command.ends_with("--data /none/of/these"));
    assert!(from_data_dir.raft.is_none());
    let file = dir.path().join("w.yaml");
    fs::write(&file, "rootDir: /none/root\nstorage: {raftDir: /none/log}\n").unwrap();
    let from_config = TargetPaths::resolve(Some(&file), None, &env).unwrap();
    assert_eq!((from_config.data, from_config.raft), ("/none/root/data".into(), Some("/none/log".into())));
}
