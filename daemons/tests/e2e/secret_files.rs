//! Secrets from files of their own: `WK_<KEY>_FILE`.

use std::fs;

use anyhow::{Context, ensure};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use wk_testkit::node::{Node, NodeOptions};

/// Status of a request to the API with this token.
async fn status_with_token(node: &Node, token: &str) -> anyhow::Result<u16> {
    let mut socket = tokio::net::TcpStream::connect(node.listener_addr("api").await?).await?;
    let request = format!("GET /route HTTP/1.1\r\nhost: localhost\r\ntoken: {token}\r\nconnection: close\r\n\r\n");
    socket.write_all(request.as_bytes()).await?;
    let mut response = String::new();
    tokio::time::timeout(wk_testkit::TEST_TIMEOUT, socket.read_to_string(&mut response)).await??;
    Ok(response.split(' ').nth(1).context("a status")?.parse()?)
}

#[tokio::test]
async fn token_from_file_protects_the_api_and_is_reloaded() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("token");
    fs::write(&file, "\u{feff}hunter-one\r\n")?;
    let env = [("WK_MANAGERTOKEN_FILE", file.to_str().context("a path")?)];
    let mut node = Node::start_with_env(&NodeOptions::default(), &env).await?;
    let statuses = async |node: &Node| {
        anyhow::Ok([status_with_token(node, "hunter-one").await?, status_with_token(node, "hunter-two").await?])
    };
    ensure!(statuses(&node).await? == [200, 401]);

    fs::write(&file, "hunter-two\n")?;
    let mut output = node.wkctl_ok(&["reload", "--dry-run"]).await?;
    ensure!(output.contains("managerToken"), "{output}");
    output += &node.wkctl_ok(&["reload", "--apply"]).await?;
    ensure!(statuses(&node).await? == [401, 200]);

    fs::write(&file, "\n")?;
    let refused = node.wkctl(&["reload", "--apply"]).await?;
    ensure!(refused.status.code() == Some(78) && statuses(&node).await? == [401, 200], "{refused:?}");
    for args in [&["status", "-o", "json"][..], &["events"], &["logs"]] {
        output += &node.wkctl_ok(args).await?;
    }
    output += &node.log_tail();
    ensure!(!output.contains("hunter") && !output.contains("no effect"), "{output}");

    node.stop().await?;
    fs::remove_file(&file)?;
    node.respawn()?;
    ensure!(node.wait_exit().await? == Some(78), "{}", node.log_tail());
    let log = node.log_tail();
    ensure!(log.contains("a readable file") && log.contains("WK_MANAGERTOKEN_FILE"), "{log}");
    Ok(())
}
