//! Tests of the help of `wkctl`, and of the advice in its output.

#![expect(clippy::unwrap_used, reason = "helpers of tests: a failure here is a failure of the test")]

use std::process::{Command, Stdio};

use clap::CommandFactory;

use crate::node::Node;

fn wkctl(args: &[&str]) -> (Option<i32>, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_wkctl")).args(args).env("COLUMNS", "80").stdin(Stdio::null()).output().unwrap();
    (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

#[test]
fn the_help_is_short_and_grouped_by_task() {
    for (args, exit) in [(&["--help"][..], 0), (&["-h"], 0), (&["help"], 0), (&[], 2)] {
        let (code, text) = wkctl(args);
        assert!(code == Some(exit) && text.contains("\nLook at the node:\n  status "), "{args:?}: {text}");
        assert!(text.lines().count() <= 70 && !text.contains("quiesce") && !text.contains("complete "), "{args:?}: {text}");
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
async fn a_restart_of_the_node_is_brief_and_suggests_a_roll() {
    let node = Node::start().await;
    let text = node.must_wkctl(&["restart"]).await;
    assert!(text.contains("`wkctl roll`") && text.contains("lost 0"), "{text}");
    assert!(text.lines().filter(|line| !line.contains("waiting for")).count() <= 6, "{text}");
    assert!(node.must_wkctl(&["restart", "--verbose"]).await.contains("COMPONENT"));
    node.fault("api@0", "exit=78");
    assert!(node.must_wkctl_code(&["restart"], 6).await.contains("COMPONENT"), "a failure shows all details");
}

#[tokio::test]
async fn a_stop_of_the_node_says_how_to_start_it_again() {
    let node = Node::start().await;
    for args in [&["stop", "--dry-run"][..], &["stop", "plugin-host"]] {
        assert!(!node.must_wkctl(args).await.contains("wkctl start"), "{args:?}");
    }
    let text = node.must_wkctl(&["stop"]).await;
    assert!(text.ends_with("start the node with `wkctl start`\n"), "{text}");
    assert!(node.must_wkctl(&["stop", "-o", "json"]).await.lines().all(|line| line.starts_with('{')));
}

#[test]
fn check_warns_if_both_sets_of_units_are_enabled() {
    let dir = tempfile::tempdir().unwrap();
    let wants = dir.path().join("multi-user.target.wants");
    std::fs::create_dir(&wants).unwrap();
    let enable = |unit: &str| {
        std::os::unix::fs::symlink(dir.path().join(unit), wants.join(unit)).unwrap();
        let source = wk_supervisor::config::Source { file: Some(dir.path().join("missing.yaml")), ..Default::default() };
        let (found, _) = wk_supervisor::check::run(&source, &wk_config::Env::default(), &[dir.path()]);
        found.into_iter().find(|finding| finding.text.contains("both enabled")).map(|finding| finding.next)
    };
    assert_eq!(enable("wukongim.service"), None);
    assert_eq!(enable("wukongim.target").unwrap(), "systemctl disable wukongim.target");
}
