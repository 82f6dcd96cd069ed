//! Tests which files a restore creates, what it refuses, and that a failed one leaves nothing.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use wk_backup::{FORMAT, Since, Writer};

use super::*;

const MOMENT_MS: u64 = 1_700_000_000_123;
const TABLE: &str = "cluster/data/000007.sst";

/// Writes a backup of these files, each with its name as content.
fn backup(path: &Path, names: &[&str], moment_ms: u64, since: Option<Since>) -> Manifest {
    let content = |name: &str| format!("{name} of {moment_ms}");
    let files = names.iter().map(|name| File::new(*name, content(name).len().try_into().unwrap())).collect();
    let cluster = "c".to_owned();
    let manifest = Manifest { format: FORMAT, cluster, moment_ms, ids_ms: moment_ms + 1, since, files, ..Manifest::default() };
    let mut writer = Writer::new(fs::File::create(path).unwrap(), manifest.clone()).unwrap();
    names.iter().for_each(|name| writer.file(content(name).as_bytes()).unwrap());
    writer.finish().unwrap();
    manifest
}

fn places(root: &Path) -> Places {
    let data = root.join("data");
    let (plugins, plugin_data) = (root.join("plugins"), root.join("plugins/plugindata"));
    let (settings, start) = (root.join("wukongim.restored.yaml"), "start".to_owned());
    Places { data, plugins, plugin_data, root: root.to_owned(), settings, start, ..Places::default() }
}

fn restored(file: &Path, increment: Option<&Path>, places: &Places, salvage: bool) -> Result<Exit, Failure> {
    restore(Inputs::open(file, increment)?, places, How { salvage, ..How::default() }, Output::Name, &AtomicBool::new(false))
}

/// All files and folders below a folder, by name.
fn below(folder: &Path) -> Vec<String> {
    let mut found = Vec::new();
    let mut folders = vec![folder.to_owned()];
    while let Some(next) = folders.pop() {
        for path in fs::read_dir(next).into_iter().flatten().map(|entry| entry.unwrap().path()) {
            if path.is_dir() { folders.push(path) } else { found.push(path.strip_prefix(folder).unwrap().display().to_string()) }
        }
    }
    found.sort();
    found
}

#[test]
fn everything_is_put_where_it_belongs() {
    let dir = tempfile::tempdir().unwrap();
    let (file, node) = (dir.path().join("node.tar"), dir.path().join("node"));
    backup(&file, &["config/wukongim.yaml", "api/password", "plugins/robot", "plugins/plugindata/a", TABLE], MOMENT_MS, None);
    let places = places(&node);
    // A disk that was just mounted contains this folder.
    fs::create_dir_all(places.data.join("lost+found")).unwrap();
    restored(&file, None, &places, false).unwrap();
    let whole = [
        "data/api/password",
        "data/cluster/data/000007.sst",
        "data/cluster/restored",
        "plugins/plugindata/a",
        "plugins/robot",
        "wukongim.restored.yaml",
    ];
    assert_eq!(below(&node), whole);
    let note = Note { moment_ms: MOMENT_MS, ids_ms: MOMENT_MS + 1, cluster: "c".to_owned(), ..Note::default() };
    assert_eq!(Note::read(&places.data).unwrap(), Some(note));

    // Restore again: the existing data is refused, with a command that moves it away. Other files are put beside the existing ones.
    let refused = restored(&file, None, &places, false).unwrap_err();
    let line = format!("mv {} {}", places.data.display(), node.join("data.old").display());
    assert!(refused.code == Exit::Usage.code() && refused.message.ends_with(&line), "{refused}");
    fs::rename(&places.data, node.join("data.old")).unwrap();
    restored(&file, None, &places, false).unwrap();
    let found = below(&node);
    assert!(found.contains(&"plugins.restored/robot".to_owned()) && found.contains(&"wukongim.restored-2.yaml".to_owned()), "{found:?}");
    assert_eq!(fs::read(node.join("plugins/robot")).unwrap(), format!("plugins/robot of {MOMENT_MS}").as_bytes());
}

/// A backup with this configuration.
fn backup_with(path: &Path, config: &str, protections: &[&str]) {
    let protections = protections.iter().map(|setting| (*setting).to_owned()).collect();
    let files = [(CONFIG, config), (TABLE, "rows")];
    let list = files.iter().map(|(name, text)| File::new(*name, text.len().try_into().unwrap())).collect();
    let manifest = Manifest { format: FORMAT, moment_ms: MOMENT_MS, protections, files: list, ..Manifest::default() };
    let mut writer = Writer::new(fs::File::create(path).unwrap(), manifest).unwrap();
    files.iter().for_each(|(_, text)| writer.file(text.as_bytes()).unwrap());
    writer.finish().unwrap();
}

#[test]
fn a_new_machine_gets_the_settings_of_the_backup_and_data_ask_for_what_protected_them() {
    let dir = tempfile::tempdir().unwrap();
    let (file, root) = (dir.path().join("node.tar"), dir.path().join("new"));
    let config = "rootDir: /srv/old\ntokenAuthOn: true\nmanagerToken: secret\ncluster: {nodeId: 7}\n";
    backup_with(&file, config, &["httpsOnly: true"]);
    let env = Env::from_pairs([("HOME", "/none")]).in_folder("/tmp");
    let places = Places::of(None, Some(&root), &env).unwrap();
    assert!(places.is_bare);
    restored(&file, None, &places, false).unwrap();
    let path = root.join("wukongim.restored.yaml");
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600, "it has secrets");
    let now = wk_config::load_file(Some(&path), false, &wk_config::Inputs::default()).unwrap().config;
    assert_eq!(
        (now.data_path(), now.token_auth_on, now.cluster.node_id),
        (places.data.clone(), true, wk_config::Cluster::default().node_id)
    );
    let asked = Note::read(&places.data).unwrap().unwrap().protections;
    assert_eq!(asked, ["httpsOnly: true", "managerToken", "tokenAuthOn: true"]);
    let note = Note::read(&places.data).unwrap().unwrap();
    assert_eq!(lacks(&places, &note, Some(&path)), ["httpsOnly: true"], "a variable had set it");
    assert!(places.start(Some(&path)).ends_with(&format!("--config {}", path.display())));

    let places = Places::of(None, Some(&dir.path().join("other")), &env).unwrap();
    let how = How { other_settings: true, ..How::default() };
    restore(Inputs::open(&file, None).unwrap(), &places, how, Output::Name, &AtomicBool::new(false)).unwrap();
    assert!(Note::read(&places.data).unwrap().unwrap().protections.is_empty());
}

#[test]
fn the_node_of_a_container_finds_the_settings_in_its_own_file() {
    let home = tempfile::tempdir().unwrap();
    let env = Env::from_pairs([("HOME", home.path().to_str().unwrap()), ("WK_CONTAINER", "1")]);
    let own = home.path().join("wukongim/wk.yaml");
    assert_eq!(Places::of(None, None, &env).unwrap().settings, own);
    fs::create_dir(home.path().join("wukongim")).unwrap();
    fs::write(&own, "dataDir: /none/data\n").unwrap();
    let places = Places::of(None, None, &env).unwrap();
    assert_eq!((places.data, places.settings), ("/none/data".into(), home.path().join("wukongim/wukongim.restored.yaml")));
}

#[test]
fn what_fails_leaves_nothing_and_the_next_try_works() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("node.tar");
    let cut = dir.path().join("cut.tar");
    let node = dir.path().join("node");
    backup(&file, &["api/password", "plugins/robot", TABLE], MOMENT_MS, None);
    let text = fs::read(&file).unwrap();
    fs::write(&cut, &text[..text.len() - 3_000]).unwrap();
    let places = places(&node);
    let refused = restored(&cut, None, &places, false).unwrap_err();
    assert!(refused.code == Exit::Incomplete.code() && refused.message.contains("cut"), "{refused}");
    assert!(!node.exists());
    let interrupted =
        restore(Inputs::open(&file, None).unwrap(), &places, How::default(), Output::Name, &AtomicBool::new(true)).unwrap_err();
    assert_eq!((interrupted.code, node.exists()), (Exit::Cancelled.code(), false));

    // Leftovers of a restore that was killed while it moved the files to their places.
    for name in ["data/restore.part/cluster/data/1", "data/api/password", "plugins/restore.part/robot"] {
        fs::create_dir_all(node.join(name).parent().unwrap()).unwrap();
        fs::write(node.join(name), "half").unwrap();
    }
    restored(&file, None, &places, false).unwrap();
    assert_eq!(below(&node), ["data/api/password", "data/cluster/data/000007.sst", "data/cluster/restored", "plugins/robot"]);
}

#[test]
fn a_node_that_runs_and_a_log_elsewhere_are_seen() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("node.tar");
    backup(&file, &[TABLE], MOMENT_MS, None);
    let places = Places { raft: Some(dir.path().join("log")), ..places(&dir.path().join("node")) };
    fs::create_dir_all(places.data.join("cluster")).unwrap();
    let lock = fs::File::create(places.data.join("cluster/lock")).unwrap();
    lock.lock().unwrap();
    assert_eq!(restored(&file, None, &places, false).unwrap_err().code, Exit::Temporary.code());
    drop(lock);
    fs::remove_dir_all(&places.data).unwrap();
    fs::create_dir(dir.path().join("log")).unwrap();
    fs::write(dir.path().join("log/CURRENT"), "").unwrap();
    assert!(restored(&file, None, &places, false).unwrap_err().message.contains("/log is not empty"));
    fs::remove_file(dir.path().join("log/CURRENT")).unwrap();
    restored(&file, None, &places, false).unwrap();
}

/// Daemons that run without a supervisor do not record their data folder.
#[test]
fn a_daemon_in_the_runtime_folder_of_the_node_prevents_a_restore() {
    let dir = tempfile::tempdir().unwrap();
    let (file, config, root) = (dir.path().join("node.tar"), dir.path().join("w.yaml"), dir.path().display());
    backup(&file, &[TABLE], MOMENT_MS, None);
    fs::write(&config, format!("rootDir: {root}/node\nsupervisor: {{runtimeDir: {root}/run}}\n")).unwrap();
    let places = Places::of(Some(&config), None, &Env::default()).unwrap();
    let [ours, _other] = ["run/1001", "run/1002"].map(|folder| {
        fs::create_dir_all(dir.path().join(folder)).unwrap();
        std::os::unix::net::UnixListener::bind(dir.path().join(folder).join("node.sock")).unwrap()
    });
    assert_eq!(restored(&file, None, &places, false).unwrap_err().code, Exit::Temporary.code());
    drop(ours);
    restored(&file, None, &places, false).unwrap();
}

#[test]
fn an_increment_needs_exactly_its_full_backup() {
    let dir = tempfile::tempdir().unwrap();
    let [full, new, other] = ["full.tar", "new.tar", "other.tar"].map(|name| dir.path().join(name));
    let files = backup(&full, &["api/password", TABLE, "cluster/data/000008.sst"], MOMENT_MS, None).files;
    let since = Since { moment_ms: MOMENT_MS, files: vec![files[1].clone()] };
    let newest = MOMENT_MS + 5;
    backup(&new, &["api/password", "cluster/data/000009.sst"], newest, Some(since));
    backup(&other, &[TABLE], MOMENT_MS - 1, None);

    let node = dir.path().join("node");
    let places = places(&node);
    for (file, increment, words) in [(&new, None, "full backup of"), (&other, Some(&new), "together"), (&full, Some(&other), "both")] {
        let refused = restored(file, increment.map(PathBuf::as_path), &places, false).unwrap_err();
        assert!(refused.code == Exit::Usage.code() && refused.message.contains(words), "{refused}");
    }
    // The files can be named in any order.
    restored(&new, Some(&full), &places, false).unwrap();
    assert_eq!(
        below(&node),
        ["data/api/password", "data/cluster/data/000007.sst", "data/cluster/data/000009.sst", "data/cluster/restored"]
    );
    assert_eq!(fs::read_to_string(places.data.join("api/password")).unwrap(), format!("api/password of {newest}"));
    assert_eq!(Note::read(&places.data).unwrap().unwrap().moment_ms, newest);
}

#[test]
fn salvage_leaves_out_what_is_damaged() {
    let dir = tempfile::tempdir().unwrap();
    let (file, node) = (dir.path().join("node.tar"), dir.path().join("node"));
    backup(&file, &["api/password", TABLE], MOMENT_MS, None);
    let mut text = fs::read(&file).unwrap();
    let content = format!("{TABLE} of {MOMENT_MS}");
    let at = text.windows(content.len()).position(|window| window == content.as_bytes()).unwrap();
    text[at] ^= 1;
    fs::write(&file, text).unwrap();
    let places = places(&node);
    let refused = restored(&file, None, &places, false).unwrap_err();
    assert!(refused.message.contains(TABLE) && refused.message.contains("--salvage") && !node.exists(), "{refused}");
    assert_eq!(restored(&file, None, &places, true).unwrap(), Exit::Incomplete, "the exit code reports the loss");
    assert_eq!(below(&node), ["data/api/password", "data/cluster/restored"]);
    assert!(Note::read(&places.data).unwrap().unwrap().salvage);
}

#[test]
fn half_of_a_backup_is_no_success_and_a_whole_one_is() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("node.tar");
    backup(&file, &["api/password", TABLE, "cluster/data/000008.sst"], MOMENT_MS, None);
    assert_eq!(restored(&file, None, &places(&dir.path().join("whole")), true).unwrap(), Exit::Done);
    let text = fs::read(&file).unwrap();
    fs::write(&file, &text[..text.len() / 2]).unwrap();
    assert_eq!(restored(&file, None, &places(&dir.path().join("half")), true).unwrap(), Exit::Incomplete);
}

#[test]
fn a_packed_backup_is_told_how_to_unpack_it() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("node.tar.gz");
    fs::write(&file, b"\x1f\x8b\x08\0").unwrap();
    let refused = Inputs::open(&file, None).unwrap_err();
    assert!(
        refused.code == Exit::Usage.code() && refused.message.ends_with(&format!("zcat {} | wkctl restore -", file.display())),
        "{refused}"
    );
}

#[test]
fn a_check_needs_no_place() {
    let dir = tempfile::tempdir().unwrap();
    let (file, other) = (dir.path().join("node.tar"), dir.path().join("other"));
    let manifest = backup(&file, &[TABLE], MOMENT_MS, None);
    let checked = |path: &Path| check(Inputs::open(path, None)?, Output::Name, &AtomicBool::new(false));
    assert_eq!(checked(&file).unwrap(), Exit::Done);
    assert!(described("a", &manifest, Output::Table).starts_with("a is whole: 0K, all that node 0 had at 2023-11-14 22:13:20.123Z"));
    fs::write(&other, "text").unwrap();
    assert_eq!([&other, &dir.path().join("none")].map(|path| checked(path).unwrap_err().code), [Exit::Usage.code(); 2]);
    fs::write(&other, &fs::read(&file).unwrap()[..2_000]).unwrap();
    assert_eq!(checked(&other).unwrap_err().code, Exit::Incomplete.code());
}

#[test]
fn later_data_and_an_early_clock_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let places = places(dir.path());
    let of = |features, now_ms| {
        let newest = Manifest { moment_ms: MOMENT_MS, features, version: "9.0.0".to_owned(), ..Manifest::default() };
        may_begin(&newest, &places, 0, now_ms).map_err(|refused| refused.message)
    };
    assert_eq!(of(features::NEWEST, MOMENT_MS), Ok(()));
    assert!(of(features::NEWEST + 1, MOMENT_MS).unwrap_err().contains("9.0.0"));
    assert!(of(features::NEWEST, MOMENT_MS - 1).unwrap_err().contains("clock"));
}

#[test]
fn folders_follow_from_the_configuration() {
    let env = Env::from_pairs([("HOME", "/home/im")]).in_folder("/tmp");
    let dir = tempfile::tempdir().unwrap();
    let data = Places::of(None, Some(Path::new("/none/of/these")), &env).unwrap();
    assert_eq!((data.data.as_path(), data.plugins.as_path()), (Path::new("/none/of/these"), Path::new("/none/of/these/plugins")));
    assert!(data.start.ends_with("--data /none/of/these") && data.raft.is_none());
    let file = dir.path().join("w.yaml");
    fs::write(&file, "rootDir: /none/root\nstorage: {raftDir: /none/log}\n").unwrap();
    let config = Places::of(Some(&file), None, &env).unwrap();
    assert_eq!((config.data, config.raft), ("/none/root/data".into(), Some("/none/log".into())));
}
