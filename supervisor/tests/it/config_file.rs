//! Tests which configuration file a command uses if none is named.

use std::fs;
use std::os::unix::fs::{lchown, symlink};

use tokio::process::Command;

use crate::harness::NodeBuilder;
use crate::launch::{Home, expect_code};
use crate::restore::write_backup;

/// Variables with which a node without a file uses no fixed port.
const FREE_PORTS: [(&str, &str); 5] = [
    ("WK_ADDR", "tcp://127.0.0.1:0"),
    ("WK_WSADDR", "ws://127.0.0.1:0"),
    ("WK_HTTPADDR", "127.0.0.1:0"),
    ("WK_MANAGER_ADDR", "127.0.0.1:0"),
    ("WK_DEMO_ADDR", "127.0.0.1:0"),
];
const START_WITHOUT_FILE: &str = "start --data trial";

fn supervisor(home: &Home, args: &str) -> Command {
    home.command(env!("CARGO_BIN_EXE_wksupervisor"), args)
}

/// Runs all commands that look for the file, and expects a refusal with this text.
async fn expect_refusal(home: &Home, text: &str) {
    write_backup(&home.path("node.tar"));
    let of_supervisor = ["run --runtime r", "check"].map(|args| supervisor(home, args));
    let of_wkctl = ["start", "start --data other", "check", "restore node.tar"].map(|args| home.wkctl(args));
    for mut command in of_supervisor.into_iter().chain(of_wkctl) {
        let output = expect_code(&mut command, 78).await;
        assert!(output.contains(text), "{command:?}: {output}");
    }
}

#[tokio::test]
async fn run_reads_the_file_in_its_folder_also_after_a_reexec() {
    let builder = NodeBuilder::new("");
    let dir = builder.path().to_owned();
    let node = builder.spawn_with(|named| {
        let mut command = Command::new(named.as_std().get_program());
        command.args(["run", "--runtime", "r"]).current_dir(&dir).kill_on_drop(true);
        command.envs(named.as_std().get_envs().filter_map(|(name, value)| Some((name, value?))));
        command
    });
    let file = dir.join("wukongim.yaml").display().to_string();
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    node.wait_for_output(&format!("using the configuration file {file}")).await;
    node.wkctl_ok(&["reexec"]).await;
    assert_eq!(node.status().await.config_file, Some(file));
}

#[tokio::test]
async fn check_restore_and_start_use_the_same_file() {
    let home = Home::new();
    let file = home.path("wukongim.yaml").display().to_string();
    assert!(expect_code(&mut supervisor(&home, "check --production"), 0).await.contains(&file));
    assert!(home.run("check --production", 0).await.contains(&file));
    assert!(home.run("start --dry-run", 0).await.contains(&format!("--config {file}")));
    write_backup(&home.path("node.tar"));
    assert!(home.run("restore node.tar", 0).await.contains(&format!("--config {file}")));
    assert!(home.path("data/cluster").exists());
}

#[tokio::test]
async fn file_of_init_replaces_a_recorded_start_without_a_file() {
    let home = Home::new();
    let file = home.path("wukongim.yaml");
    fs::remove_file(&file).unwrap();
    expect_code(home.wkctl(START_WITHOUT_FILE).envs(FREE_PORTS), 0).await;
    expect_code(&mut supervisor(&home, "init"), 0).await;
    assert!(home.run("start", 75).await.contains("does not read"));
    home.run("stop --supervisor", 0).await;
    assert!(expect_code(home.wkctl("start").current_dir("/"), 78).await.contains("is read now"));
    let text = expect_code(home.wkctl("start").envs(FREE_PORTS).env("WK_CLIENTS_ADDR", "127.0.0.1:0"), 0).await;
    assert!(text.contains(&format!("using the configuration file {}", file.display())), "{text}");
    assert!(home.run("status", 0).await.contains(&format!("config file {}", file.display())));
}

#[tokio::test]
async fn start_asks_which_of_two_files_is_meant() {
    let home = Home::new();
    fs::copy(home.path("wukongim.yaml"), home.path("other.yaml")).unwrap();
    home.run("start --config other.yaml", 0).await;
    home.run("stop --supervisor", 0).await;
    assert!(home.run("start", 78).await.contains("choose one with --config"));
    let text = expect_code(home.wkctl("start --dry-run").env("WK_CONFIG", "other.yaml"), 0).await;
    assert!(text.contains("repeating the last start"), "{text}");
}

#[tokio::test]
async fn file_or_link_of_another_user_must_be_named() {
    // Only root can give a file away.
    if !rustix::process::geteuid().is_root() {
        return;
    }
    let home = Home::new();
    fs::rename(home.path("wukongim.yaml"), home.path("real.yaml")).unwrap();
    symlink("real.yaml", home.path("middle.yaml")).unwrap();
    symlink("middle.yaml", home.path("wukongim.yaml")).unwrap();
    for name in ["wukongim.yaml", "middle.yaml", "real.yaml"] {
        lchown(home.path(name), Some(4711), None).unwrap();
        expect_refusal(&home, &format!("{name} belongs to user 4711")).await;
        assert!(expect_code(&mut supervisor(&home, "init"), 78).await.contains("belongs to user"));
        home.run("start --config wukongim.yaml --dry-run", 0).await;
        lchown(home.path(name), Some(0), None).unwrap();
    }
    home.run("start --dry-run", 0).await;
}

#[tokio::test]
async fn file_of_version_3_stops_a_start_that_has_no_other() {
    let home = Home::new();
    fs::write(home.path("wukongim.toml"), "[gateway]\ntoken_auth_on = true\n").unwrap();
    home.run("start --dry-run", 0).await;
    assert!(home.run("start --config wukongim.toml", 78).await.contains("wksupervisor init"));
    fs::remove_file(home.path("wukongim.yaml")).unwrap();
    expect_refusal(&home, "wksupervisor init").await;
    expect_code(&mut supervisor(&home, "init"), 0).await;
    home.run("start --dry-run", 0).await;
}
