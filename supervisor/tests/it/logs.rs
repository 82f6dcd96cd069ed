//! Tests that `wkctl logs` merges the logs by time and filters them by level.

#![expect(clippy::unwrap_used, reason = "helpers of tests: a failure here is a failure of the test")]

use std::io::Write;
use std::process::Stdio;

use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;

use crate::harness::{TestNode, WAIT_TIMEOUT};

fn append_log(node: &TestNode, instance: &str, text: &str) {
    let mut log = std::fs::File::options().append(true).open(node.dir().join(format!("logs/{instance}.log"))).unwrap();
    log.write_all(text.as_bytes()).unwrap();
}

/// A node with text lines in the log of the api, and JSON lines in that of the gateway. The last word of a line is its
/// position in time.
async fn node_with_logs() -> TestNode {
    let node = TestNode::start().await;
    append_log(
        &node,
        "api@0",
        "2026-01-01T00:00:01.000001Z ERROR wk: 1\n  continued 2\n2026-01-01T00:00:03.000000Z  INFO wk: ERROR 4\n",
    );
    append_log(&node, "api@0", "2026-01-01T00:00:05.000000Z DEBUG wk: 6\n");
    for (time, level, position) in [("01.000002", "WARN", 3), ("04.000000", "INFO", 5)] {
        append_log(
            &node,
            "gateway@0",
            &format!("{{\"timestamp\":\"2026-01-01T00:00:{time}Z\",\"level\":\"{level}\",\"n\": {position}}}\n"),
        );
    }
    node
}

fn line_position(line: &str) -> &str {
    line.trim_end_matches('}').rsplit(' ').next().unwrap()
}

#[tokio::test]
async fn lines_are_merged_by_time_and_limited_after_filter() {
    let node = node_with_logs().await;
    for (options, expected) in [
        (&[][..], "123456"),
        (&["-n", "1"], "56"),
        (&["--level", "info"], "12345"),
        (&["--level", "WARNING"], "123"),
        (&["--level", "error", "-n", "2"], "12"),
        (&["--level", "info", "--since", "2026-01-01 00:00:02Z"], "45"),
    ] {
        let text = node.wkctl_ok(&[&["logs", "gateway", "api"], options].concat()).await;
        assert_eq!(text.lines().map(line_position).collect::<String>(), expected, "{options:?}: {text}");
    }
    node.wkctl_expect_code(&["logs", "--level", "loud"], 2).await;
}

#[tokio::test]
async fn follow_applies_level_filter() {
    let node = node_with_logs().await;
    let mut command = Command::new(env!("CARGO_BIN_EXE_wkctl"));
    command.arg("--runtime").arg(node.runtime_dir()).args(["logs", "gateway", "api", "--follow", "--level", "warn"]);
    let mut follow = command.stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let mut lines = BufReader::new(follow.stdout.take().unwrap()).lines();
    for expected in ["1", "2", "3", "8"] {
        if expected == "8" {
            append_log(
                &node,
                "api@0",
                "2026-01-01T00:00:06.000000Z  INFO wk: 7\n2026-01-01T00:00:07.000000Z  WARN wk: 8\n",
            );
        }
        let line = tokio::time::timeout(WAIT_TIMEOUT, lines.next_line()).await.unwrap().unwrap().unwrap();
        assert_eq!(line_position(&line), expected, "{line}");
    }
}
