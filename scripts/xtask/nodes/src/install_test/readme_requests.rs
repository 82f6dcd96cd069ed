//! Runs the three requests of the README: create a group, send a message, and read it back.

use std::net::SocketAddr;
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use xtask::workspace::root;

/// Address of the backend API in the README.
const PRINTED_ADDRESS: &str = "127.0.0.1:5001";
/// Part of the last response, if the message was stored.
const STORED_MESSAGE: &str = r#""message_seq":1,"#;

pub(super) fn run_against(api: SocketAddr) -> anyhow::Result<()> {
    let readme = std::fs::read_to_string(root().join("README.md"))?;
    let mut blocks = readme.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next());
    let requests = blocks.find(|block| block.contains(PRINTED_ADDRESS)).context("the README has no requests")?;
    let script = requests.replace(PRINTED_ADDRESS, &api.to_string());
    let output = Command::new("sh").args(["-ec", &script]).stdin(Stdio::null()).output()?;
    ensure!(output.status.success() && String::from_utf8_lossy(&output.stdout).contains(STORED_MESSAGE), "{output:?}");
    Ok(())
}
