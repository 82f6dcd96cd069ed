use std::os::unix::fs::PermissionsExt;

use wk_config::ProtectionRecord;
use wk_types::Exit;

use super::dirs::check_dir;
use super::*;

fn expect_finding<'a>(findings: &'a [Finding], subject: &str, word: &str) -> &'a Finding {
    findings
        .iter()
        .find(|finding| finding.subject == subject && finding.text.contains(word))
        .unwrap_or_else(|| panic!("{subject} {word} in {findings:#?}"))
}

/// Wrong binaries, a used port and an unusable folder are all reported at once, each with its next step.
#[test]
fn reports_all_problems_at_once() {
    let dir = tempfile::tempdir().unwrap();
    let bin = dir.path().join("bin");
    let file = dir.path().join("wukongim.yaml");
    fs::create_dir(&bin).unwrap();
    fs::write(bin.join("wk-gateway"), "text").unwrap();
    fs::write(bin.join("wk-api"), "text").unwrap();
    fs::set_permissions(bin.join("wk-api"), fs::Permissions::from_mode(0o755)).unwrap();
    let occupied = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let root = dir.path().display();
    fs::write(dir.path().join("file"), "").unwrap();
    let text = format!(
        "rootDir: {root}\ndataDir: {root}/file/data\naddr: tcp://{}\nwsAddr: ws://127.0.0.1:0\n\
             httpAddr: 127.0.0.1:0\nmanager:\n  addr: 127.0.0.1:0\n",
        occupied.local_addr().unwrap()
    );
    fs::write(&file, text).unwrap();
    let env = Env::from_pairs([("WK_BIN_DIR", bin.to_str().unwrap())]);
    let config_source =
        ConfigSource { file: Some(file), runtime: Some(dir.path().join("r")), ..ConfigSource::default() };
    fs::write(dir.path().join("wukongim.service"), "[Service]\nTimeoutStopSec=90\n").unwrap();
    let (findings, config) = run(&config_source, &env, &[dir.path()]);
    assert!(config.is_some());
    assert_eq!(expect_finding(&findings, "binary", "cluster").level, Level::Error);
    assert!(expect_finding(&findings, "binary", "gateway").text.contains("not executable"));
    assert!(expect_finding(&findings, "binary", "api").text.contains("not a program"));
    assert!(expect_finding(&findings, "ports", "held by pid").advice.contains("addr"));
    assert_eq!(expect_finding(&findings, "folder", "data folder").level, Level::Error);
    assert!(findings.iter().filter(|finding| finding.level > Level::Ok).all(|finding| !finding.advice.is_empty()));
    let (text, code) = render_report(&findings);
    assert_eq!(code, Exit::BadConfig);
    assert!(text.contains("ERROR    ports"), "{text}");
}

#[test]
fn fault_51_warns_about_parent_writable_by_others() {
    let dir = tempfile::tempdir().unwrap();
    let parent = dir.path().join("open");
    let child = dir.path().join("open/below");
    fs::create_dir_all(&child).unwrap();
    let run_as = RunAs { account: run_as::Account::caller(), unit: None };
    let check = || check_dir(&run_as, &Env::default(), "runtime folder", &child.join("run"));
    let set_mode = |path: &Path, mode| fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    set_mode(&parent, 0o755);
    set_mode(&child, 0o755);
    assert_eq!(check().level, Level::Ok);
    set_mode(&parent, 0o775);
    if run_as.account.uid == 0 {
        std::os::unix::fs::chown(&parent, Some(4711), None).unwrap();
    }
    let found = check();
    assert_eq!(
        (found.level, found.advice),
        (Level::Warning, format!("chmod go-w {}", parent.display())),
        "{}",
        found.text
    );
    set_mode(&parent, 0o1775);
    assert_eq!(check().level, Level::Ok, "the sticky bit makes a shared folder safe, as for /tmp");
}

#[test]
fn folder_of_fs_group_is_accepted_only_in_a_pod() {
    let dir = tempfile::tempdir().unwrap();
    let run_as = RunAs { account: run_as::Account::caller(), unit: None };
    if run_as.account.uid == 0 {
        std::os::unix::fs::chown(dir.path(), Some(4711), None).unwrap();
    }
    let level = |mode, env: &Env| {
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(mode)).unwrap();
        check_dir(&run_as, env, "data folder", dir.path()).level
    };
    let pod = Env::from_pairs([("KUBERNETES_SERVICE_HOST", "10.96.0.1")]);
    assert_eq!(level(0o2770, &pod), Level::Ok);
    assert_eq!([level(0o2770, &Env::default()), level(0o770, &pod), level(0o2777, &pod)], [Level::Warning; 3]);
}

#[test]
fn fault_73_warns_if_stop_may_exceed_unit_timeout() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("wukongim.yaml");
    let check_with = |yaml: &str, unit: &str, drop_in: &str| {
        fs::write(&file, yaml).unwrap();
        fs::write(dir.path().join("wukongim.service"), unit).unwrap();
        fs::create_dir_all(dir.path().join("wukongim.service.d")).unwrap();
        fs::write(dir.path().join("wukongim.service.d/stop.conf"), drop_in).unwrap();
        let data = Some(dir.path().to_path_buf());
        let config_source = ConfigSource {
            file: Some(file.clone()),
            data,
            runtime: Some(dir.path().join("r")),
            ..ConfigSource::default()
        };
        let (findings, _) = run(&config_source, &Env::default(), &[dir.path()]);
        expect_finding(&findings, "deadlines", "a stop takes").clone()
    };
    let shipped = check_with("", include_str!("../../../systemd/wukongim.service"), "");
    assert_eq!(shipped.level, Level::Ok, "{shipped:?}");
    assert!(shipped.text.contains("at most 82 s"), "{shipped:?}");
    assert!(shipped.text.contains("gateway → cluster"), "{shipped:?}");
    assert!(shipped.text.contains("cluster is given up to 300 s"), "{shipped:?}");
    assert!(shipped.text.contains("TimeoutStopSec is 90 s"), "{shipped:?}");
    let short = check_with("", include_str!("../../../systemd/wukongim.service"), "[Service]\nTimeoutStopSec=1min\n");
    assert_eq!(short.level, Level::Warning, "{short:?}");
    assert!(short.text.contains("60 s"), "{short:?}");
    assert!(short.text.contains("stop.conf"), "{short:?}");
    assert!(short.advice.contains("TimeoutStopSec=82"), "{short:?}");
    let long = check_with("supervisor:\n  stopTimeout: 200s\n", "[Service]\nTimeoutStopSec=90\n", "");
    assert!(long.level == Level::Warning, "{long:?}");
    assert!(long.text.contains("at most 133 s"), "{long:?}");
    assert!(!long.text.contains("stopTimeout"), "{long:?}");
}

#[test]
fn secret_file_must_be_readable_by_the_user_of_the_unit() {
    let dir = tempfile::tempdir().unwrap();
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let root = dir.path().display();
    let file = dir.path().join("wukongim.yaml");
    let listeners = "addr: tcp://127.0.0.1:0\nwsAddr: ws://127.0.0.1:0\nhttpAddr: 127.0.0.1:0\nmanager: {on: false}\n";
    fs::write(&file, format!("rootDir: {root}/data\n{listeners}supervisor: {{runtimeDir: {root}/run}}\n")).unwrap();
    let secret = dir.path().join("token");
    fs::write(&secret, "5f0e9d1c77a24b38").unwrap();
    let unit = format!(
        "[Service]\nUser=nobody\nEnvironment=WK_MANAGERTOKEN_FILE={root}/token\n\
         ExecStart={root}/wksupervisor run --config {root}/wukongim.yaml\n"
    );
    fs::write(dir.path().join(SUPERVISOR_UNIT), unit).unwrap();
    let config_source = ConfigSource { file: Some(file), ..ConfigSource::default() };
    let check_with_mode = |mode| {
        fs::set_permissions(&secret, fs::Permissions::from_mode(mode)).unwrap();
        run(&config_source, &Env::default(), &[dir.path()]).0
    };
    assert_eq!(expect_finding(&check_with_mode(0o640), "secret", "token cannot be read by nobody").level, Level::Error);
    assert!(check_with_mode(0o644).iter().all(|finding| finding.subject != "secret"));
}

/// The check does not create missing folders, and uses the settings of the unit, not those of the caller.
#[test]
fn installed_config_is_checked_with_unit_settings() {
    let dir = tempfile::tempdir().unwrap();
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let file = dir.path().join("wukongim.yaml");
    let base = dir.path().join("run/im");
    let root = dir.path().display();
    let daemons = "supervisor:\n  daemons:\n    api: {memoryMax: 1GB, pidsMax: 9}\n";
    let listeners = "addr: tcp://127.0.0.1:0\nwsAddr: ws://127.0.0.1:0\nhttpAddr: 127.0.0.1:0\nmanager: {on: false}\n";
    fs::write(&file, format!("rootDir: {root}/data\n{listeners}{daemons}  runtimeDir: {}\n", base.display())).unwrap();
    fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
    let unit = "[Service]\nUser=nobody\nLimitNOFILE=4096\nProtectSystem=strict\nStateDirectory=im\n";
    fs::write(
        dir.path().join(SUPERVISOR_UNIT),
        format!("{unit}ExecStart={root}/wksupervisor run --config {}\n", file.display()),
    )
    .unwrap();
    let config_source = ConfigSource { file: Some(file.clone()), ..ConfigSource::default() };
    let (findings, config) = run(&config_source, &Env::default(), &[dir.path()]);
    assert!(config.is_some(), "{findings:#?}");
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2, "nothing was made");
    assert!(expect_finding(&findings, "user", "nobody").text.contains(SUPERVISOR_UNIT));
    assert_eq!(expect_finding(&findings, "configuration", "cannot be read by nobody").level, Level::Error);
    assert!(expect_finding(&findings, "folder", "data folder").advice.contains("ReadWritePaths="));
    assert_eq!(expect_finding(&findings, "limits", "at most 4096").level, Level::Warning);
    assert!(expect_finding(&findings, "cgroup", "the unit has no Delegate=").advice.contains("Delegate=yes"));
    for key in ["memoryMax", "pidsMax"] {
        assert!(expect_finding(&findings, "cgroup", &format!("supervisor.daemons.api.{key}")).level == Level::Warning);
    }
    assert!(
        expect_finding(&findings, "binary", "gateway").text.contains(&format!("{root}/wk-gateway")),
        "beside the unit's program"
    );
    fs::create_dir(dir.path().join(format!("{SUPERVISOR_UNIT}.d"))).unwrap();
    fs::write(dir.path().join(format!("{SUPERVISOR_UNIT}.d/a.conf")), "[Service]\nUser=no-such-user-here\n").unwrap();
    let (findings, _) = run(&config_source, &Env::default(), &[dir.path()]);
    assert_eq!(expect_finding(&findings, "user", "no-such-user-here").level, Level::Error);
    expect_finding(&findings, "binary", "gateway");
}

#[test]
fn fault_79_probes_kernel_features() {
    let findings = check_kernel();
    assert!(["pidfd_open", "PIDFD_GET_INFO"].iter().all(|w| findings.iter().any(|finding| finding.text.contains(w))));
    assert_eq!(expect_finding(&findings, "kernel", "pidfd_open").level, Level::Ok, "these tests require pidfd_open");
}

#[test]
fn foreign_runtime_dir_and_missing_protection_are_errors() {
    let dir = tempfile::tempdir().unwrap();
    let base = dir.path().join("run");
    let file = dir.path().join("wukongim.yaml");
    fs::create_dir_all(base.join("1001")).unwrap();
    let mut run_as = RunAs { account: run_as::Account::caller(), unit: None };
    assert_eq!(check_runtime_owner(&run_as, &base.join("1001")), None);
    run_as.account.uid += 1;
    let found = check_runtime_owner(&run_as, &base.join("1001")).unwrap();
    assert!(found.level == Level::Error, "{found:?}");
    assert!(found.advice.contains("supervisor.runtimeDir"), "{found:?}");

    let record = ProtectionRecord { protections: vec!["httpsOnly: true".into()], ..ProtectionRecord::default() };
    record.write(&dir.path().join("data")).unwrap();
    let config_source = ConfigSource { file: Some(file.clone()), runtime: Some(base), ..ConfigSource::default() };
    let data_finding = |extra: &str| {
        fs::write(&file, format!("rootDir: {}\n{extra}", dir.path().display())).unwrap();
        run(&config_source, &Env::default(), &[]).0.into_iter().find(|finding| finding.subject == "data")
    };
    let finding = data_finding("").unwrap();
    assert!(finding.level == Level::Error, "{finding:?}");
    assert!(finding.text.contains("lacks: httpsOnly: true"), "{finding:?}");
    assert_eq!(data_finding("httpsOnly: true\n"), None);
}

#[test]
fn demo_port_in_use_is_only_a_warning() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("wukongim.yaml");
    let data = Some(dir.path().to_path_buf());
    let config_source =
        ConfigSource { file: Some(file.clone()), data, runtime: Some(dir.path().join("r")), ..ConfigSource::default() };
    let demo = |addr: &str| {
        fs::write(&file, format!("demo: {{on: true, addr: '{addr}'}}\n")).unwrap();
        expect_finding(&run(&config_source, &Env::default(), &[]).0, "ports", "demo").clone()
    };
    assert_eq!(demo("127.0.0.1:0").level, Level::Ok);
    let occupied = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let found = demo(&occupied.local_addr().unwrap().to_string());
    assert!(found.level == Level::Warning, "{found:?}");
    assert!(found.advice.contains("demo.addr"), "{found:?}");
}

/// Invalid keys do not hide other problems. A port is only checked if its key is valid.
#[test]
fn invalid_keys_do_not_hide_other_findings() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("wukongim.yaml");
    let occupied = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let root = dir.path().display();
    let port = occupied.local_addr().unwrap();
    let invalid_keys = "raft:\n  heartbeat: 1h\nworkers:\n  user: 99\n\
            supervisor:\n  adminGroup: no-such-group-here\nwsAddr: nowhere\nodd: 1\n";
    fs::write(&file, format!("rootDir: {root}\naddr: tcp://{port}\n{invalid_keys}")).unwrap();
    let env = Env::from_pairs([("WK_BIN_DIR", dir.path().to_str().unwrap())]);
    let config_source =
        ConfigSource { file: Some(file.clone()), runtime: Some(dir.path().join("r")), ..ConfigSource::default() };
    let (findings, config) = run(&config_source, &env, &[]);
    assert!(config.is_none());
    for word in ["raft.heartbeat", "workers.user", "wsAddr", "no-such-group-here", "unknown key: odd"] {
        expect_finding(&findings, "configuration", word);
    }
    assert!(expect_finding(&findings, "ports", "held by pid").advice.contains("addr"));
    assert!(
        !findings.iter().any(|finding| finding.subject == "ports"
            && (finding.text.contains("wsAddr") || finding.text.starts_with("ws "))),
        "{findings:#?}"
    );
    assert_eq!(expect_finding(&findings, "binary", "cluster").level, Level::Error);
    fs::write(&file, "addr: [").unwrap();
    expect_finding(&run(&config_source, &env, &[]).0, "configuration", "were not checked");
}

/// Checks a node in `dir` with free ports. Returns the texts of one level, without those about the missing programs.
fn texts(dir: &Path, yaml: &str, level: Level) -> Vec<String> {
    let file = dir.join("wukongim.yaml");
    let ports = "addr: 127.0.0.1:0\nwsAddr: 127.0.0.1:0\nhttpAddr: 127.0.0.1:0\nmanager: {on: false}";
    fs::write(&file, format!("rootDir: {}\n{ports}\n{yaml}\n", dir.display())).unwrap();
    let source = ConfigSource { file: Some(file), runtime: Some(dir.join("r")), ..ConfigSource::default() };
    let findings = run(&source, &Env::default().with_working_dir(dir), &[]).0.into_iter();
    findings.filter(|found| found.level == level && found.subject != "binary").map(|found| found.text).collect()
}

#[track_caller]
fn assert_one_error(dir: &Path, yaml: &str, expected: &str) {
    let errors = texts(dir, yaml, Level::Error);
    assert!(matches!(&errors[..], [text] if text.contains(expected)), "{yaml}: {errors:?}");
}

#[test]
fn unsafe_settings_are_errors() {
    let dir = tempfile::tempdir().unwrap();
    assert_one_error(dir.path(), "managerToken: ${TOKEN}", "placeholder");
    assert_one_error(dir.path(), "retention: {maxAge: 6m}", "180d");
    assert_one_error(dir.path(), "stress: true", "tokenAuthOn: false");
    assert_one_error(dir.path(), "cluster: {nodeId: 1, initNodes: [1@a:1, 2@b:1], addr: 127.0.0.1:0}", "cluster.token");
    let intended = "mode: test\nretention: {maxAge: 6m}\nstress: true\ntokenAuthOn: false";
    assert_eq!(texts(dir.path(), intended, Level::Error), [""; 0]);
}

#[test]
fn folders_of_all_daemons_are_checked() {
    let dir = tempfile::tempdir().unwrap();
    for key in ["storage.raftDir", "plugin.dir", "plugin.sandboxDir", "plugin.socketPath"] {
        assert_one_error(dir.path(), &format!("{}: /dev/null/a/b}}", key.replace('.', ": {")), key);
    }
    assert_one_error(dir.path(), "dataDir: /dev/null/a", "/dev/null is not a folder");
    fs::create_dir(dir.path().join("data")).unwrap();
    fs::write(dir.path().join("data/quarantine"), "").unwrap();
    assert_one_error(dir.path(), "", "data/quarantine is not a folder");
}

#[test]
fn raft_link_is_judged_as_at_a_start() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    fs::create_dir_all(path("data/cluster")).unwrap();
    std::os::unix::fs::symlink(path("disk"), path("data/raft")).unwrap();
    assert_eq!(texts(dir.path(), "", Level::Error), [""; 0], "a first start removes the link");
    ProtectionRecord::default().write(&path("data")).unwrap();
    fs::write(path("data/cluster/identity"), "").unwrap();
    assert_one_error(dir.path(), "", "the target of the link");
    ["disk", "empty"].iter().for_each(|name| fs::create_dir(path(name)).unwrap());
    fs::write(path("disk/CURRENT"), "").unwrap();
    assert_one_error(dir.path(), "storage: {raftDir: empty}", "empty has no log");
}

#[test]
fn cluster_port_is_checked_unless_the_node_is_alone() {
    let dir = tempfile::tempdir().unwrap();
    let occupied = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let alone = format!("cluster:\n  addr: {}\n", occupied.local_addr().unwrap());
    assert_eq!(texts(dir.path(), &alone, Level::Error), [""; 0]);
    assert_one_error(dir.path(), &format!("{alone}  token: 0123456789abcdef"), "cluster.addr");
}

#[test]
fn range_that_runs_its_minimum_is_a_warning() {
    let dir = tempfile::tempdir().unwrap();
    let warnings = texts(dir.path(), "workers: {user: {min: 1, max: 4}, oneProcess: true}", Level::Warning);
    assert!(warnings.iter().any(|text| text.starts_with("with workers.oneProcess")), "{warnings:?}");

    let file = dir.path().join("wukongim.yaml");
    fs::write(&file, fs::read_to_string(&file).unwrap().replace(", oneProcess: true", "")).unwrap();
    let wants_dir = dir.path().join("multi-user.target.wants");
    fs::create_dir(&wants_dir).unwrap();
    std::os::unix::fs::symlink(dir.path().join(TARGET_UNIT), wants_dir.join(TARGET_UNIT)).unwrap();
    let source = ConfigSource { file: Some(file), runtime: Some(dir.path().join("r")), ..ConfigSource::default() };
    let (findings, _) = run(&source, &Env::default(), &[dir.path()]);
    let finding = expect_finding(&findings, "workers", "with wukongim.target");
    assert_eq!(finding.level, Level::Warning);
    assert!(finding.text.ends_with("runs its minimum: worker.user"), "{finding:?}");
}
