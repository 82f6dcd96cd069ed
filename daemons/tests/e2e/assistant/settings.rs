//! Changes of the settings, and problems that the assistant reports.

use std::process::Stdio;

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use tokio::process::Command;
use wk_testkit::node::bin_dir;
use wk_testkit::plugin::wait_plugin;

use super::fixture::{Fixture, PLUGIN_NO};

async fn shown_settings(fixture: &Fixture) -> anyhow::Result<Value> {
    Ok(serde_json::from_str::<Value>(&fixture.api.get("/plugins").await?.1)?[0]["config"].take())
}

/// Changes one setting on the manager port, and returns the response.
async fn change_as(fixture: &Fixture, operator: &str, name: &str, value: &str) -> anyhow::Result<Value> {
    let manager = fixture.node.manager_api().await?;
    let mut config = shown_settings(fixture).await?;
    let session = manager.post_ok("/manager/login", &json!({"username": operator, "password": "pwd"})).await?;
    config[name] = value.into();
    let path = format!("/pluginconfig/{PLUGIN_NO}?Authorization={}", session["token"].as_str().context("a token")?);
    Ok(manager.post(&path, &json!({"node_id": 1001, "config": config})).await?.1)
}

#[tokio::test]
async fn texts_and_key_cannot_be_redirected() -> anyhow::Result<()> {
    let fixture = Fixture::start(&[]).await?;
    let before = shown_settings(&fixture).await?;
    let other = fixture.endpoint.address()? + "/other?key=SECRET";
    for (operator, name, value, status, reason) in [
        ("clerk", "address", other.as_str(), 403, "right to read"),
        ("clerk", "name", "ben", 403, "right to read"),
        ("root", "address", &other, 400, "needs `key` again"),
        ("root", "extraBody", "low", 400, "must be a JSON object"),
    ] {
        let response = change_as(&fixture, operator, name, value).await?;
        ensure!(response["status"] == status && response.to_string().contains(reason), "{response}");
    }
    let refused = fixture.node.wkctl(&["plugin", "configure", PLUGIN_NO, "address=127.0.0.1:8080/v1", "key=k"]).await?;
    ensure!(!refused.status.success() && String::from_utf8_lossy(&refused.stderr).contains("must be a URL"));
    ensure!(shown_settings(&fixture).await? == before);

    let key_file = fixture.node.dir().join("key");
    std::fs::write(&key_file, "\u{feff}sk-new\r\n")?;
    let mut wkctl = Command::new(bin_dir()?.join("wkctl"));
    wkctl.arg("--runtime").arg(fixture.node.runtime_dir()).stdin(std::fs::File::open(key_file)?).stdout(Stdio::null());
    wkctl.args(["plugin", "configure", PLUGIN_NO, &format!("address={other}"), "--stdin", "key"]);
    ensure!(wkctl.status().await?.success());
    let origin = other.split('/').take(3).collect::<Vec<_>>().join("/");
    ensure!(shown_settings(&fixture).await?["address"] == format!("{origin}/******"));
    ensure!(change_as(&fixture, "clerk", "daily", "7").await?["status"] == 200);
    fixture.ask("ann", "hi").await?;
    let head = fixture.endpoint.next_call().await?.head;
    ensure!(head.contains("?key=SECRET ") && head.contains("Bearer sk-new\r\n"), "{head}");
    Ok(())
}

#[tokio::test]
async fn wrong_key_is_a_problem_until_an_answer_succeeds() -> anyhow::Result<()> {
    let fixture = Fixture::start(&["daily=1"]).await?;
    wait_plugin(&fixture.node, PLUGIN_NO, |plugin| !plugin.failing).await?;
    fixture.ask("ann", "a").await?;
    fixture.endpoint.next_call().await?.respond("401 Unauthorized", &json!({"code": 30011})).await?;
    wait_plugin(&fixture.node, PLUGIN_NO, |plugin| plugin.failing).await?;
    let table = fixture.node.wkctl_ok(&["plugins"]).await?;
    ensure!(table.contains(" failing ") && table.contains("↳ the endpoint answered 401 (30011)"), "{table}");
    // The failed question was refunded.
    fixture.ask("ann", "b").await?;
    fixture.endpoint.next_call().await?.answer("ok").await?;
    wait_plugin(&fixture.node, PLUGIN_NO, |plugin| !plugin.failing && plugin.last_error.is_empty()).await.map(drop)
}
