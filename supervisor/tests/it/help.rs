//! Tests of the help of `wkctl`, and of the advice in its output.

#![expect(clippy::unwrap_used, reason = "helpers of tests: a failure here is a failure of the test")]

use std::process::{Command, Stdio};

use clap::CommandFactory;

use crate::harness::TestNode;

fn wkctl(args: &[&str]) -> (Option<i32>, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_wkctl"))
        .args(args)
        .env("COLUMNS", "80")
        .stdin(Stdio::null())
        .output()
        .unwrap();
    (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

#[test]
fn help_is_short_and_grouped_by_task() {
    for (args, exit) in [(&["--help"][..], 0), (&["-h"], 0), (&["help"], 0), (&[], 2)] {
        let (code, text) = wkctl(args);
        assert!(code == Some(exit), "{args:?}: {text}");
        assert!(text.contains("\nLook at the node:\n  status "), "{args:?}: {text}");
        assert!(text.lines().count() <= 70, "{args:?}: {text}");
        assert!(!text.contains("quiesce"), "{args:?}: {text}");
        assert!(!text.contains("complete "), "{args:?}: {text}");
    }
}

#[test]
fn all_help_fits_into_80_columns() {
    let cli = wk_ctl::Cli::command();
    for command in cli.get_subcommands().map(|command| vec![command.get_name()]).chain([Vec::new()]) {
        let (_, text) = wkctl(&[command.as_slice(), &["--help"]].concat());
        assert_eq!(text.lines().find(|line| line.chars().count() > 80), None, "{command:?}");
    }
}

#[tokio::test]
async fn full_restart_output_is_brief_and_suggests_roll() {
    let node = TestNode::start().await;
    let text = node.wkctl_ok(&["restart"]).await;
    assert!(text.contains("`wkctl roll`"), "{text}");
    assert!(text.contains("lost 0"), "{text}");
    assert!(text.lines().filter(|line| !line.contains("waiting for")).count() <= 6, "{text}");
    assert!(node.wkctl_ok(&["restart", "--verbose"]).await.contains("COMPONENT"));
    node.set_fault("api@0", "exit=78");
    assert!(node.wkctl_expect_code(&["restart"], 6).await.contains("COMPONENT"), "a failure shows all details");
}

#[tokio::test]
async fn full_stop_prints_how_to_start_again() {
    let node = TestNode::start().await;
    for args in [&["stop", "--dry-run"][..], &["stop", "plugin-host"]] {
        assert!(!node.wkctl_ok(args).await.contains("wkctl start"), "{args:?}");
    }
    let text = node.wkctl_ok(&["stop"]).await;
    assert!(text.ends_with("start the node with `wkctl start`\n"), "{text}");
    assert!(node.wkctl_ok(&["stop", "-o", "json"]).await.lines().all(|line| line.starts_with('{')));
}

#[test]
fn check_warns_if_both_systemd_modes_are_enabled() {
    let dir = tempfile::tempdir().unwrap();
    let wants = dir.path().join("multi-user.target.wants");
    std::fs::create_dir(&wants).unwrap();
    let enable = |unit: &str| {
        std::os::unix::fs::symlink(dir.path().join(unit), wants.join(unit)).unwrap();
        let config_source =
            wk_supervisor::config::ConfigSource { file: Some(dir.path().join("missing.yaml")), ..Default::default() };
        let (found, _) = wk_supervisor::check::run(&config_source, &wk_config::Env::default(), &[dir.path()]);
        found.into_iter().find(|finding| finding.text.contains("both enabled")).map(|finding| finding.advice)
    };
    assert_eq!(enable("wukongim.service"), None);
    assert_eq!(enable("wukongim.target").unwrap(), "systemctl disable wukongim.target");
}
