//! Runs the examples of the guides exactly as printed, with a published SDK connected.

use std::path::Path;
use std::process::Stdio;

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::process::Command;
use wk_config::Env;
use wk_testkit::node::{Node, Options, bin_dir};
use wk_testkit::place::Place;
use wk_testkit::sdk::{Sdk, User};

use crate::backup::backup;
use crate::edits::edit;

/// Returns the text of a file in this repository.
fn file(path: &str) -> anyhow::Result<String> {
    std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)).context(path.to_owned())
}

/// Returns the first example on a page in this language that contains these words.
fn sample(page: &str, language: &str, words: &str) -> anyhow::Result<String> {
    let (text, fence) = (file(page)?, format!("```{language}\n"));
    let mut samples = text.split(&fence).skip(1).filter_map(|rest| rest.split("```").next());
    samples.find(|sample| sample.contains(words)).map(str::to_owned).with_context(|| format!("{page} has no sample with {words}"))
}

async fn login(node: &Node, uid: &str) -> anyhow::Result<User> {
    let mut user = User::start(Sdk::Js, uid).await?;
    ensure!(user.login(&node.ws().await?, uid, "any", 1).await?["status"] == 1, "{uid}\n{}", node.story());
    Ok(user)
}

#[tokio::test]
async fn the_published_sdk_shows_the_first_message_of_the_readme() -> anyhow::Result<()> {
    let node = Node::start(&Options::default()).await?;
    let mut ann = login(&node, "ann").await?;
    let typed = sample("README.md", "sh", "/message/send")?;
    ensure!(typed == sample("README.zh-CN.md", "sh", "/message/send")?, "both languages print the same");
    let (api, printed) = (node.api().await?, "127.0.0.1:5001");
    ensure!(typed.contains(printed), "{typed}");
    let mut shell = Command::new("sh");
    let done = shell.arg("-ec").arg(typed.replace(printed, api.address())).stdin(Stdio::null()).output().await?;
    ensure!(done.status.success() && String::from_utf8_lossy(&done.stdout).contains(r#""message_seq":1,"#), "{done:?}");
    ensure!(ann.message("hi").await?["from_uid"] == "ben");
    Ok(())
}

/// Starts an example backend from a guide, on a free port instead of the printed `port`. The backend ends when the result is dropped.
async fn backend(text: &str, port: &str) -> anyhow::Result<(Place, tokio::process::Child)> {
    let place = Place::new()?;
    ensure!(text.contains(port), "{text}");
    let text = text.replace(port, &place.addr().port().to_string());
    let child = Command::new("python3").arg("-c").arg(text).stdin(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true).spawn()?;
    wk_testkit::until("the backend", async || Ok(TcpStream::connect(place.addr()).await.ok())).await?;
    Ok((place, child))
}

#[tokio::test]
async fn the_printed_hook_knows_a_word_however_it_is_spelt() -> anyhow::Result<()> {
    let (place, _backend) = backend(&sample("docs/hooks.md", "python", "spam")?, "8090").await?;
    // With `refuse`, a message cannot pass because of a timeout.
    let extra = format!("hooks:\n  beforeSend:\n    url: http://{place}/\n    timeout: 3s\n    onTimeout: refuse\n");
    let node = Node::start(&Options { extra }).await?;
    let api = node.api().await?;
    api.group("g", &["ann", "ben"]).await?;
    let (mut ann, mut ben) = (login(&node, "ann").await?, login(&node, "ben").await?);
    for (text, expected) in [("Spam", 11), ("no SPAM here", 11), ("ham", 1)] {
        // A busy machine answers "try again".
        let outcome = async || Ok(Some(ann.send("g", 2, text).await?["reason"].take()).filter(|reason| *reason != 15));
        ensure!(wk_testkit::until("an outcome", outcome).await? == expected, "{text}\n{}", node.story());
    }
    for (payload, reason) in
        [(r#"{"type":1,"content":"\u0073pam"}"#, json!(11)), ("spam", json!(11)), (r#"{"type":1,"content":"eggs"}"#, json!(null))]
    {
        let message = json!({"from_uid": "ann", "channel_id": "g", "channel_type": 2, "payload": STANDARD.encode(payload)});
        let sent = async || Ok(Some(api.post("/message/send", &message).await?).filter(|(status, _)| *status == 200));
        let (_, answer) = wk_testkit::until("an answer", sent).await?;
        ensure!(answer["data"]["message_id"].is_i64() && answer["data"]["reason"] == reason, "{payload}: {answer}");
    }
    ben.message("eggs").await?;
    let shown: Vec<_> = ben.seen("message").into_iter().map(|message| &message["text"]).collect();
    ensure!(shown == ["ham"], "{shown:?}");
    Ok(())
}

#[tokio::test]
async fn phones_learn_of_the_printed_edits_from_the_printed_backend() -> anyhow::Result<()> {
    let node = Node::start(&Options::default()).await?;
    let api = node.api().await?;
    let page = "docs/edits.md";
    let printed = "http://127.0.0.1:5001";
    let typed = |language: &str, words: &str| sample(page, language, words).map(|text| text.replace(printed, api.address()));
    let (place, _backend) = backend(&typed("python", "/channel/messageupdates")?, "8092").await?;
    api.group("team", &["ann", "ben"]).await?;
    let mut ids = Vec::new();
    for text in ["Hello?", "a secret"] {
        let payload = STANDARD.encode(json!({"type": 1, "content": text}).to_string());
        let message = json!({"from_uid": "ann", "channel_id": "team", "channel_type": 2, "payload": payload});
        ids.push(api.must("/message/send", &message).await?["data"]["message_id"].to_string());
    }
    // A phone sends the highest `extra_version` that it has stored.
    let changes_for = async |uid: &str, version: &Value| {
        let asked = json!({"channel_id": "team", "channel_type": 2, "extra_version": version, "limit": 100}).to_string();
        let mut curl = Command::new("curl");
        curl.args(["-sSf", "-H", &format!("uid: {uid}"), "-d", &asked]).arg(format!("http://{place}/message/extra/sync"));
        let done = curl.stdin(Stdio::null()).output().await?;
        ensure!(done.status.success(), "{done:?}\n{}", node.story());
        anyhow::Ok(serde_json::from_slice::<Vec<Value>>(&done.stdout)?)
    };
    let changes = async |version: &Value| changes_for("ben", version).await;
    ensure!(changes(&json!(0)).await?.is_empty());

    let (command, id) = (typed("sh", "/message/update")?, "2134882005774475264");
    ensure!(command.contains(id), "{command}");
    let done = Command::new("sh").arg("-ec").arg(command.replace(id, &ids[0])).stdin(Stdio::null()).output().await?;
    ensure!(String::from_utf8_lossy(&done.stdout).contains(r#""version":"1""#), "{done:?}");
    let first = changes(&json!(0)).await?;
    ensure!(first.len() == 1 && first[0]["message_id_str"] == ids[0] && first[0]["content_edit"]["content"] == "Hello!", "{first:?}");

    let recall = serde_json::from_str(&typed("json", r#""revoke":1"#)?)?;
    edit(&api, "ann", ("team", 2), &ids[1], 0, &recall).await?;
    let second = changes(&first[0]["extra_version"]).await?;
    ensure!(second.len() == 1 && second[0]["message_id_str"] == ids[1] && second[0]["revoker"] == "ann", "{second:?}");
    ensure!(changes(&second[0]["extra_version"]).await?.is_empty());
    ensure!(changes(&json!(0)).await? == [first, second].concat(), "a new phone gets all changes");

    edit(&api, "ann", ("team", 2), &ids[0], 1, &json!(["no object"])).await?;
    ensure!(changes(&json!(0)).await?.len() == 2, "one odd payload hides no other change");
    ensure!(changes_for("eve", &json!(0)).await.is_err(), "a stranger gets nothing");
    Ok(())
}

/// The monthly restore test (`docs/backup.md` §5).
#[tokio::test]
async fn try_backup_compares_a_restored_increment_with_the_running_node() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let (full, increment) = (dir.path().join("full.tar"), dir.path().join("increment.tar"));
    let node = Node::start(&Options::default()).await?;
    let api = node.api().await?;
    api.group("g", &["ann"]).await?;
    backup(&node, &full, &[]).await?;
    api.must("/message/send", &json!({"from_uid": "ann", "channel_id": "g", "channel_type": 2, "payload": STANDARD.encode("hi")})).await?;
    backup(&node, &increment, &["--since", full.to_str().context("a path")?]).await?;

    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../scripts/try-backup");
    let path = format!("{}:{}", bin_dir()?.display(), Env::process().get("PATH").unwrap_or_default());
    let try_backup = |address: String| Command::new(&script).args([&full, &increment]).env("PATH", &path).env("API", address).output();
    // The manager's port refuses requests without a session.
    let refused = try_backup(node.address("manager").await?).await?;
    ensure!(refused.status.code() == Some(1) && String::from_utf8_lossy(&refused.stderr).contains("Set TOKEN"), "{refused:?}");
    let tried = try_backup(node.address("api").await?).await?;
    ensure!(
        tried.status.success() && String::from_utf8_lossy(&tried.stdout).contains("1 in the backup, 1 in the node that runs"),
        "{tried:?}"
    );
    Ok(())
}

/// The plugins printed in the guide must be identical to those that the tests run.
#[test]
fn the_guide_prints_the_plugins_that_are_tested() -> anyhow::Result<()> {
    for name in ["filter", "assistant"] {
        let program = file(&format!("daemons/shared/testkit/plugins/{name}/main.go"))?;
        ensure!(sample("docs/plugins.md", "go", &format!("wk.plugin.{name}"))? == program, "docs/plugins.md prints another {name}/main.go");
    }
    Ok(())
}
