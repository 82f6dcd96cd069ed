//! Tests of the files and the refusals. `daemons/tests/e2e/doc_examples/init.rs` starts nodes from such files.

use std::collections::BTreeSet;
use std::os::unix::fs::{MetadataExt as _, chown, symlink};

use clap::Args as _;
use nix::unistd::{Gid, Group};
use wk_config::{Inputs, LoadedConfig};
use wk_types::Exit;
use wk_types::hash::fnv1a64;

use super::*;

/// A machine whose files are all in a temporary folder.
struct Machine {
    dir: tempfile::TempDir,
    env: Env,
}

impl Machine {
    fn bare() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let env = Env::from_pairs([("HOME", dir.path().to_str().unwrap())]).with_working_dir(dir.path());
        Self { dir, env }
    }

    /// The file of variables moves the data of the package into `data`.
    fn with_package() -> Self {
        let machine = Self::bare();
        let dir = machine.dir.path().display();
        let group = Group::from_gid(Gid::effective()).unwrap().unwrap().name;
        let unit = format!(
            "[Service]\nExecStart=wksupervisor run --config {dir}/etc.yaml\nGroup={group}\n\
             EnvironmentFile=-{dir}/variables\n"
        );
        machine.write("wukongim.service", &unit);
        machine.write("variables", &format!("WK_DATADIR={dir}/data\n"));
        machine.write("etc.yaml", PACKAGE_FILE);
        machine
    }

    fn container() -> Self {
        let mut machine = Self::bare();
        machine.env.set("WK_CONTAINER", "1");
        machine
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn write(&self, name: &str, text: &str) {
        fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
        fs::write(self.path(name), text).unwrap();
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    fn mode(&self, name: &str) -> u32 {
        self.path(name).metadata().unwrap().mode() & 0o7777
    }

    fn init(&self, options: Options) -> Result<String, InitError> {
        run(&options, Path::new("wksupervisor"), &self.env, &[self.dir.path()])
    }

    fn init_file(&self, name: &str) -> Result<String, InitError> {
        self.init(Options { config: Some(self.path(name)), ..Options::default() })
    }

    fn init_nodes(&self, count: usize) -> Result<String, InitError> {
        self.init(Options { nodes: (1..=count).map(|number| format!("im-{number}")).collect(), ..Options::default() })
    }
}

fn load(text: &str) -> LoadedConfig {
    wk_config::load(&Inputs { file: Some(("w.yaml", text)), strict: true, ..Inputs::default() }).unwrap()
}

fn read_from_checkout(name: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(name)).unwrap()
}

/// IP addresses of the backend API, the manager and the client HTTP API.
fn listener_ips(text: &str) -> [String; 3] {
    let config = load(text).config;
    [config.http_addr, config.manager.addr, config.clients_addr().unwrap()].map(|addr| addr.0.ip().to_string())
}

#[test]
fn file_is_private_has_new_secrets_and_causes_no_warning() {
    let machine = Machine::bare();
    let mut secrets = BTreeSet::new();
    for name in ["a.yaml", "new folder/b.yaml"] {
        let output = machine.init_file(name).unwrap();
        assert_eq!(machine.mode(name), 0o600);
        let LoadedConfig { config, warnings, .. } = load(&machine.read(name));
        assert_eq!(warnings, [""; 0]);
        assert!(!config.demo.on);
        for secret in [config.manager_token.expose(), config.clients.secret[0].expose()] {
            assert!(!output.contains(secret), "{output}");
            assert!(secrets.insert(secret.to_owned()));
        }
    }
}

#[test]
fn file_is_in_the_working_folder_and_relies_on_the_default_token_checks() {
    let machine = Machine::bare();
    machine.init(Options::default()).unwrap();
    let LoadedConfig { config, sources, .. } = load(&machine.read("wukongim.yaml"));
    assert_eq!(config.to_map()["mode"], "release");
    assert!(config.token_auth_on);
    assert!(!sources.contains_key("tokenauthon"));
    assert!(matches!(machine.init_file("wukongim.toml"), Err(InitError::Config(_))));
}

#[test]
fn data_option_names_the_same_folders_as_for_a_start() {
    let machine = Machine::bare();
    let data = machine.path("a: \"b\" #c");
    machine
        .init(Options { config: Some(machine.path("w.yaml")), data: Some(data.clone()), ..Options::default() })
        .unwrap();
    let config = load(&machine.read("w.yaml")).config;
    assert_eq!(config.data_path(), data);
    assert_eq!(config.logs_path(), data.join("logs"));
}

#[test]
fn package_keeps_its_settings_and_the_owner_of_its_file() {
    let machine = Machine::with_package();
    if rustix::process::geteuid().is_root() {
        chown(machine.path("etc.yaml"), Some(4711), Some(4712)).unwrap();
    }
    let before = machine.path("etc.yaml").metadata().unwrap();
    let output = machine.init(Options::default()).unwrap();
    assert!(output.contains("\n  systemctl enable --now wukongim\n"), "{output}");
    let after = machine.path("etc.yaml").metadata().unwrap();
    assert_eq!(after.uid(), before.uid());
    assert_eq!(after.gid(), before.gid());
    assert_eq!(machine.mode("etc.yaml"), 0o640);
    let written = load(&machine.read("etc.yaml")).config.to_map();
    let package = load(PACKAGE_FILE);
    for (key, value) in package.config.to_map() {
        if package.sources.contains_key(&key.to_ascii_lowercase()) {
            assert_eq!(written[&key], value, "{key}");
        }
    }
    fs::remove_file(machine.path("etc.yaml")).unwrap();
    machine.init(Options::default()).unwrap();
    assert_eq!(machine.mode("etc.yaml"), 0o640, "the user has begun again");
}

/// If the package's file changed, dpkg would replace it on nodes that never edited it, and would stop an upgrade with a
/// question on all others, including those that ran `init`. `init` would also take the old file for an edited one.
#[test]
fn package_file_is_that_of_release_0_6() {
    assert_eq!(fnv1a64(PACKAGE_FILE.as_bytes()), 0xb29d_8c58_c776_0779);
}

#[test]
fn second_run_and_edited_file_change_nothing() {
    let machine = Machine::with_package();
    machine.init(Options::default()).unwrap();
    let written = machine.read("etc.yaml");
    assert!(matches!(machine.init(Options::default()), Err(InitError::AlreadyWritten(_))));
    assert_eq!(machine.read("etc.yaml"), written);
    let edited = format!("{PACKAGE_FILE}# a note\n");
    machine.write("etc.yaml", &edited);
    assert!(matches!(machine.init(Options::default()), Err(InitError::Edited(_))));
    assert_eq!(machine.read("etc.yaml"), edited);
    assert!(matches!(machine.init_file(""), Err(InitError::NotAFile(_))));
}

#[test]
fn empty_file_behind_a_link_is_replaced() {
    let machine = Machine::bare();
    machine.write("real.yaml", "\n");
    symlink("real.yaml", machine.path("link.yaml")).unwrap();
    machine.init_file("link.yaml").unwrap();
    assert!(machine.path("link.yaml").is_symlink());
    assert!(!load(&machine.read("real.yaml")).config.manager_token.expose().is_empty());
    assert_eq!(machine.mode("real.yaml"), 0o600);
}

#[test]
fn data_are_refused_but_not_the_leftovers_of_a_failed_start() {
    let machine = Machine::with_package();
    machine.write("data/supervisor/lock", "");
    machine.write("data/cluster/identity", "");
    assert!(matches!(machine.init(Options::default()), Err(InitError::HasData(dir)) if dir == machine.path("data")));
    let other_data = Options { data: Some(machine.path("other")), ..Options::default() };
    assert_eq!(machine.init(other_data).unwrap_err().exit(), Exit::Usage);
    assert_eq!(machine.read("etc.yaml"), PACKAGE_FILE);
    fs::remove_file(machine.path("data/cluster/identity")).unwrap();
    machine.init(Options::default()).unwrap();
}

#[test]
fn variable_that_overrides_the_file_is_named() {
    let mut machine = Machine::bare();
    machine.env.set("WK_MANAGERTOKEN", "hunter2");
    let output = machine.init_file("w.yaml").unwrap();
    assert!(output.contains("WK_MANAGERTOKEN overrides"), "{output}");
    assert!(!output.contains("curl"), "the token of the file would be refused: {output}");
}

#[test]
fn container_gets_its_file_on_the_volume_and_reachable_addresses() {
    let machine = Machine::container();
    machine.init(Options::default()).unwrap();
    assert_eq!(listener_ips(&machine.read("wukongim/wk.yaml")), ["0.0.0.0"; 3]);
}

#[test]
fn container_gets_commands_for_the_ports_that_compose_publishes() {
    let output = Machine::container().init(Options::default()).unwrap();
    assert!(output.contains("\n  docker compose up --wait\n"), "{output}");
    assert!(output.contains("$(docker compose exec -T wukongim </dev/null sed -n"), "{output}");
    let compose = read_from_checkout("compose.yaml");
    for port in [5001, 5300, 5400] {
        assert!(output.contains(&format!("http://127.0.0.1:{port}")), "{output}");
        assert!(compose.contains(&format!("\n      - \"127.0.0.1:{port}:{port}\"")), "{port}");
    }
}

#[test]
fn files_of_a_cluster_differ_only_in_the_node_id() {
    for (count, shards) in [(3, 16), (10, 48)] {
        let machine = Machine::bare();
        machine.init_nodes(count).unwrap();
        let first = machine.read("wukongim-1001.yaml");
        assert_eq!(load(&first).warnings, [""; 0]);
        assert_eq!(load(&first).config.cluster.slot_group_count, shards);
        assert_eq!(machine.read("wukongim-1003.yaml"), first.replace("nodeId: 1001", "nodeId: 1003"));
        assert_eq!(machine.mode("wukongim-1003.yaml"), 0o600);
        fs::remove_file(machine.path("wukongim-1001.yaml")).unwrap();
        assert!(matches!(machine.init_nodes(count), Err(InitError::ClusterFileExists(_))));
        assert!(!machine.path("wukongim-1001.yaml").exists());
    }
}

#[test]
fn file_of_a_cluster_gets_the_paths_of_the_package_wherever_it_was_written() {
    for origin in [Machine::bare(), Machine::with_package()] {
        origin.init_nodes(3).unwrap();
        let machine = Machine::with_package();
        let from = |name| Options { from: Some(origin.path(name)), ..Options::default() };
        origin.write("other.yaml", "mode: release\n");
        assert!(matches!(machine.init(from("other.yaml")), Err(InitError::NotPrepared(_))));
        machine.init(from("wukongim-1002.yaml")).unwrap();
        let config = load(&machine.read("etc.yaml")).config;
        assert_eq!(config.cluster, load(&origin.read("wukongim-1002.yaml")).config.cluster);
        assert_eq!(config.root_dir, "/var/lib/wukongim");
        assert_eq!(config.supervisor.admin_group, "wukongim-adm");
        assert!(matches!(machine.init(from("wukongim-1003.yaml")), Err(InitError::AlreadyWritten(_))));
    }
}

#[test]
fn files_of_a_cluster_do_not_depend_on_the_machine_that_wrote_them() {
    for origin in [Machine::bare(), Machine::with_package(), Machine::container()] {
        origin.init_nodes(3).unwrap();
        let prepared = origin.read("wukongim-1001.yaml");
        assert_eq!(listener_ips(&prepared), ["127.0.0.1"; 3]);
        for key in ["rootdir", "datadir", "logger.dir", "supervisor.admingroup"] {
            assert!(!load(&prepared).sources.contains_key(key), "{key}");
        }
        for (machine, ip) in [(Machine::bare(), "127.0.0.1"), (Machine::container(), "0.0.0.0")] {
            let from = Some(origin.path("wukongim-1001.yaml"));
            machine.init(Options { config: Some(machine.path("w.yaml")), from, ..Options::default() }).unwrap();
            assert_eq!(listener_ips(&machine.read("w.yaml")), [ip; 3]);
        }
    }
}

#[test]
fn nodes_option_refuses_a_data_folder() {
    let command = Options::augment_args(clap::Command::new("init"));
    let error = command.try_get_matches_from(["init", "--nodes", "a,b", "--data", "/data"]).unwrap_err();
    assert_eq!(error.kind(), clap::error::ErrorKind::ArgumentConflict);
}

#[test]
fn package_refuses_a_prepared_file_with_other_folders() {
    let machine = Machine::with_package();
    machine.init_nodes(3).unwrap();
    let prepared = machine.read("wukongim-1001.yaml");
    let install = |folders: &str| {
        machine.write("edited.yaml", &format!("{prepared}{folders}"));
        machine.init(Options { from: Some(machine.path("edited.yaml")), ..Options::default() })
    };
    for folders in ["rootDir: /srv/im\n", "dataDir: /srv/im\n", "rootDir: /var/lib/wukongim\n"] {
        assert!(matches!(install(folders), Err(InitError::FoldersWithPackage(_))), "{folders}");
        assert_eq!(machine.read("etc.yaml"), PACKAGE_FILE);
    }
    // The saved file of an installed node has the folders of the package.
    install(&template::folders(Kind::Package, None)).unwrap();
}

#[test]
fn git_ignores_the_files_in_a_checkout() {
    let machine = Machine::bare();
    machine.write(".gitignore", &read_from_checkout(".gitignore"));
    machine.init_file("wukongim.yaml").unwrap();
    machine.init_nodes(16).unwrap();
    let mut git = std::process::Command::new("sh");
    git.args(["-c", "git init --quiet && git ls-files --others --exclude-from=.gitignore"]);
    // The variables of a git hook would name the real repository.
    git.env_clear().envs(Env::from_process().get("PATH").map(|path| ("PATH", path)));
    let output = git.current_dir(machine.dir.path()).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout), ".gitignore\n", "{output:?}");
}

#[test]
fn file_has_only_secrets_addresses_and_limits() {
    let machine = Machine::bare();
    machine.init_nodes(3).unwrap();
    let keys: Vec<String> = load(&machine.read("wukongim-1001.yaml")).sources.into_keys().collect();
    let others = keys.iter().filter(|key| !["addr", "token", "secret"].iter().any(|end| key.ends_with(end)));
    assert_eq!(
        Vec::from_iter(others),
        ["cluster.initnodes", "cluster.nodeid", "limits.connectionsperuser", "limits.messagespersecond", "mode"]
    );
}
