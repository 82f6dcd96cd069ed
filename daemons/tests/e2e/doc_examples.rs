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
use wk_testkit::node::{Node, NodeOptions, bin_dir};
use wk_testkit::reserved_port::ReservedPort;
use wk_testkit::sdk::{Sdk, SdkUser};
use wk_testkit::tokens::{STORED_TOKENS_ONLY, token_for};
use wk_testkit::webhook_sink::WebhookSink;

use crate::backup::create_backup;
use crate::edits::edit_message;

mod init;

/// Returns the text of a file in this repository.
fn read_repo_file(path: &str) -> anyhow::Result<String> {
    std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)).context(path.to_owned())
}

/// Returns the first example on a page in this language that contains these words.
pub(crate) fn code_block(page: &str, language: &str, needle: &str) -> anyhow::Result<String> {
    let text = read_repo_file(page)?;
    let fence = format!("```{language}\n");
    let mut blocks = text.split(&fence).skip(1).filter_map(|rest| rest.split("```").next());
    blocks
        .find(|block| block.contains(needle))
        .map(str::to_owned)
        .with_context(|| format!("{page} has no sample with {needle}"))
}

async fn login(node: &Node, uid: &str) -> anyhow::Result<SdkUser> {
    login_with_token(node, uid, &token_for(uid, 1)).await
}

async fn login_with_token(node: &Node, uid: &str, token: &str) -> anyhow::Result<SdkUser> {
    let mut user = SdkUser::start(Sdk::Js, uid).await?;
    ensure!(user.login(&node.ws_url().await?, uid, token, 1).await?["status"] == 1, "{uid}\n{}", node.log_tail());
    Ok(user)
}

#[tokio::test]
async fn readme_example_message_reaches_js_sdk() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions { extra_yaml: STORED_TOKENS_ONLY.into() }).await?;
    let api = node.api().await?;
    let readme_block = |needle| {
        let example = code_block("README.md", "sh", needle)?;
        ensure!(example == code_block("README.zh-CN.md", "sh", needle)?, "both languages print the same");
        anyhow::Ok(example)
    };
    let give_token = format!("{{\n{}}} >&2\necho $token", readme_block("/user/token")?);
    let output = Command::new("sh").args(["-ec", &give_token]).env("api", api.base_url()).output().await?;
    ensure!(output.status.success(), "{output:?}");
    let mut ann = login_with_token(&node, "ann", str::from_utf8(&output.stdout)?.trim()).await?;
    let example = readme_block("/message/send")?;
    let documented_addr = "127.0.0.1:5001";
    ensure!(example.contains(documented_addr), "{example}");
    let mut shell = Command::new("sh");
    let output =
        shell.arg("-ec").arg(example.replace(documented_addr, api.base_url())).stdin(Stdio::null()).output().await?;
    ensure!(
        output.status.success() && String::from_utf8_lossy(&output.stdout).contains(r#""message_seq":1,"#),
        "{output:?}"
    );
    ensure!(ann.wait_message("hi").await?["from_uid"] == "ben");
    Ok(())
}

/// Runs the README's session with `wkctl`, and finds its lines in the output, in order. Numbers may differ.
#[tokio::test]
async fn readme_supervisor_session_prints_what_it_shows() -> anyhow::Result<()> {
    let without_digits = |text: &str| text.replace(|c: char| c.is_ascii_digit() || c == ',', "");
    let node = Node::start(&NodeOptions::default()).await?;
    let session = code_block("README.md", "console", "wkctl start")?;
    let (commands, shown): (Vec<&str>, Vec<&str>) = session.lines().partition(|line| line.starts_with("$ "));
    // On a busy machine, a restart can take longer than the README's pause.
    let mut script = r##"wkctl() { "$BIN/wkctl" --runtime "$RUNTIME" "$@"; }
        sleep() { crashes=$((crashes + 1)); until is_back; do command sleep 0.1; done; }
        is_back() { wkctl events worker.channel | grep -q "#$((crashes + 1)) .*→ ready" && wkctl status >/dev/null; }
        "##
    .to_owned();
    script.extend(commands.iter().flat_map(|line| [line.trim_start_matches("$ "), "\n"]));
    script += "wkctl stop --supervisor";
    let mut shell = Command::new("timeout");
    shell.args(["120", "sh", "-ec", &script]).env("BIN", bin_dir()?).env("RUNTIME", node.runtime_dir());
    let output = shell.env("XDG_STATE_HOME", node.dir().join("state")).output().await?;
    ensure!(output.status.success(), "{output:?}");
    let printed = without_digits(&String::from_utf8(output.stdout)?);
    let mut rest = printed.as_str();
    for part in shown.iter().flat_map(|line| line.split('…')) {
        rest = rest.split_once(without_digits(part).trim()).with_context(|| format!("{part}\n{printed}"))?.1;
    }
    Ok(())
}

/// Starts an example backend from a guide, on a free port instead of the printed `documented_port`. The backend ends
/// when the result is dropped.
async fn start_backend(script: &str, documented_port: &str) -> anyhow::Result<(ReservedPort, tokio::process::Child)> {
    let port = ReservedPort::new()?;
    ensure!(script.contains(documented_port), "{script}");
    let script = script.replace(documented_port, &port.addr().port().to_string());
    let child = run_backend(&script, &port).await?;
    Ok((port, child))
}

async fn run_backend(script: &str, port: &ReservedPort) -> anyhow::Result<tokio::process::Child> {
    let child = Command::new("python3")
        .arg("-c")
        .arg(script)
        .stdin(Stdio::null())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()?;
    wk_testkit::wait_until("the backend", async || Ok(TcpStream::connect(port.addr()).await.ok())).await?;
    Ok(child)
}

#[tokio::test]
async fn hook_example_refuses_every_spelling_of_word() -> anyhow::Result<()> {
    let (port, _backend) = start_backend(&code_block("docs/build/hooks.md", "python", "spam")?, "8090").await?;
    // With `refuse`, a message cannot pass because of a timeout.
    let extra_yaml =
        format!("hooks:\n  beforeSend:\n    url: http://{port}/\n    timeout: 3s\n    onTimeout: refuse\n");
    let node = Node::start(&NodeOptions { extra_yaml }).await?;
    let api = node.api().await?;
    api.create_group("g", &["ann", "ben"]).await?;
    let mut ann = login(&node, "ann").await?;
    let mut ben = login(&node, "ben").await?;
    for (text, expected) in [("Spam", 11), ("no SPAM here", 11), ("ham", 1)] {
        // A busy machine answers "try again".
        let try_send = async || Ok(Some(ann.send("g", 2, text).await?["reason"].take()).filter(|reason| *reason != 15));
        ensure!(wk_testkit::wait_until("an outcome", try_send).await? == expected, "{text}\n{}", node.log_tail());
    }
    for (payload, reason) in [
        (r#"{"type":1,"content":"\u0073pam"}"#, json!(11)),
        ("spam", json!(11)),
        (r#"{"type":1,"content":"eggs"}"#, json!(null)),
    ] {
        let message =
            json!({"from_uid": "ann", "channel_id": "g", "channel_type": 2, "payload": STANDARD.encode(payload)});
        let try_post =
            async || Ok(Some(api.post("/message/send", &message).await?).filter(|(status, _)| *status == 200));
        let (_, response) = wk_testkit::wait_until("an answer", try_post).await?;
        ensure!(
            response["data"]["message_id"].is_i64() && response["data"]["reason"] == reason,
            "{payload}: {response}"
        );
    }
    ben.wait_message("eggs").await?;
    let texts: Vec<_> = ben.pending_events("message").into_iter().map(|message| &message["text"]).collect();
    ensure!(texts == ["ham"], "{texts:?}");
    Ok(())
}

/// Returns the pushes in these requests to the gateway.
fn list_pushes(requests: &[Value]) -> Vec<&Value> {
    requests.iter().filter_map(|request| request["notifications"].as_array()).flatten().collect()
}

#[tokio::test]
async fn push_recipe_rings_only_for_what_deserves_attention() -> anyhow::Result<()> {
    let page = "docs/build/push.md";
    let gateway = WebhookSink::start().await?;
    let port = ReservedPort::new()?;
    let extra_yaml = code_block(page, "yaml", "focusEvents")?.replace("127.0.0.1:8081", &port.to_string());
    let node = Node::start(&NodeOptions { extra_yaml }).await?;
    let api = node.api().await?;
    let example = |language, needle| {
        anyhow::Ok(code_block(page, language, needle)?.replace("http://127.0.0.1:5001", api.base_url()))
    };
    let script = example("python", "hidden_uids")?.replace("8081), Hook", &format!("{}), Hook", port.addr().port()));
    let script = script.replace("http://127.0.0.1:8088/api/push", &format!("{}?event=push", gateway.url()));
    let _backend = run_backend(&script, &port).await?;

    api.create_group("team", &["ann", "ben", "cat", "without-phone"]).await?;
    api.create_group("closed", &["ann", "ben", "cat"]).await?;
    api.post_ok("/channel/blacklist_add", &json!({"channel_id": "closed", "channel_type": 2, "uids": ["ben"]})).await?;
    // This creates the personal chat. A busy node could report its first message before that.
    api.post_ok("/channel/whitelist_add", &json!({"channel_id": "ben", "channel_type": 1, "uids": ["ann"]})).await?;
    let output = Command::new("sh").arg("-ec").arg(example("sh", "muted_until")?).output().await?;
    ensure!(String::from_utf8_lossy(&output.stdout).contains(r#""muted_until":-1"#), "{output:?}");
    let mention = br#"{"type":1,"content":"@Ben","mention":{"uids":["ben"]}}"#;
    let notice = STANDARD.encode(r#"{"type":1002,"content":"{0} has joined"}"#);
    // Each push has the user, the text and the badge.
    let mut push_count = 0;
    for (channel_id, channel_type, payload, expected) in [
        ("team", 2, &br#"{"type":1,"content":"Lunch?"}"#[..], json!([["cat", "Lunch?", 1]])),
        ("team", 2, mention, json!([["ben", "@Ben", 1], ["cat", "@Ben", 2]])),
        ("closed", 2, mention, json!([["cat", "@Ben", 3]])),
        ("ben", 1, r#"{"type":1,"content":"你好"}"#.as_bytes(), json!([["ben", "你好", 1]])),
        ("ben", 1, b"\xff is no JSON", json!([["ben", "New message", 2]])),
        // A first message, whose conversation may not exist yet.
        ("cat", 1, br#"{"type":1,"content":"Hi"}"#, json!([["cat", "Hi"]])),
    ] {
        // Events of a channel keep their order, so a push for one of the silent messages would come first.
        let system_red_dot = u8::from(channel_type == 1);
        for (from_uid, header, payload) in [
            ("ann", json!({"no_persist": 1, "red_dot": 1}), &notice),
            ("ann", json!({"red_dot": 0}), &notice),
            ("____system", json!({"red_dot": system_red_dot}), &notice),
            ("ann", json!({"red_dot": 1}), &STANDARD.encode(payload)),
        ] {
            let message = json!({"from_uid": from_uid, "channel_id": channel_id, "channel_type": channel_type,
                "header": header, "payload": payload});
            assert_eq!(api.post_ok("/message/send", &message).await?["reason"], 1, "{message}");
        }
        let earlier_count = push_count;
        push_count += expected.as_array().map_or(0, Vec::len);
        let requests = gateway.wait_events("push", |requests| list_pushes(requests).len() >= push_count).await?;
        let mut summaries = Vec::new();
        for push in &list_pushes(&requests)[earlier_count..] {
            let uid = push["tokens"][0].as_str().and_then(|token| token.strip_prefix("token-of-"));
            let mut summary = vec![json!(uid), push["message"].clone()];
            if channel_id != "cat" {
                summary.push(push["badge"].clone());
            }
            summaries.push(summary);
        }
        summaries.sort_by_key(|summary| summary[0].to_string());
        assert_eq!(json!(summaries), expected);
    }
    Ok(())
}

#[tokio::test]
async fn edit_examples_become_extras_for_phones() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions::default()).await?;
    let api = node.api().await?;
    let page = "docs/build/messages.md";
    let documented_addr = "http://127.0.0.1:5001";
    let example = |language: &str, needle: &str| {
        code_block(page, language, needle).map(|text| text.replace(documented_addr, api.base_url()))
    };
    api.create_group("team", &["ann", "ben"]).await?;
    let mut ids = Vec::new();
    for text in ["Hello?", "a secret"] {
        let payload = STANDARD.encode(json!({"type": 1, "content": text}).to_string());
        let message = json!({"from_uid": "ann", "channel_id": "team", "channel_type": 2, "payload": payload});
        ids.push(api.post_ok("/message/send", &message).await?["data"]["message_id"].to_string());
    }
    // A phone sends the highest `extra_version` that it has stored.
    let sync =
        code_block("docs/build/phones.md", "sh", "/message/extra/sync")?.replace(documented_addr, api.base_url());
    let changes = async |version: &Value| {
        let command = sync.replace(r#""extra_version":0"#, &format!(r#""extra_version":{version}"#));
        let output = Command::new("sh").arg("-ec").arg(command).stdin(Stdio::null()).output().await?;
        serde_json::from_slice::<Vec<Value>>(&output.stdout).with_context(|| format!("{output:?}"))
    };
    ensure!(changes(&json!(0)).await?.is_empty());

    let command = example("sh", "/message/update")?;
    let id = "2134882005774475264";
    ensure!(command.contains(id), "{command}");
    let output = Command::new("sh").arg("-ec").arg(command.replace(id, &ids[0])).stdin(Stdio::null()).output().await?;
    ensure!(String::from_utf8_lossy(&output.stdout).contains(r#""version":"1""#), "{output:?}");
    let first = changes(&json!(0)).await?;
    ensure!(
        first.len() == 1 && first[0]["message_id_str"] == ids[0] && first[0]["content_edit"]["content"] == "Hello!",
        "{first:?}"
    );

    let command = example("sh", "/message/react")?.replace(id, &ids[0]);
    let output = Command::new("sh").arg("-ec").arg(command).stdin(Stdio::null()).output().await?;
    ensure!(String::from_utf8_lossy(&output.stdout).matches(r#""emoji":"👍""#).count() == 2, "{output:?}");

    let recall = serde_json::from_str(&example("json", r#""revoke":1"#)?)?;
    edit_message(&api, "ann", ("team", 2), &ids[1], 0, &recall).await?;
    let second = changes(&first[0]["extra_version"]).await?;
    ensure!(second.len() == 1 && second[0]["message_id_str"] == ids[1] && second[0]["revoker"] == "ann", "{second:?}");
    ensure!(changes(&second[0]["extra_version"]).await?.is_empty());
    ensure!(changes(&json!(0)).await? == [first, second].concat(), "a new phone gets all changes");

    edit_message(&api, "ann", ("team", 2), &ids[0], 1, &json!(["no object"])).await?;
    ensure!(changes(&json!(0)).await?.len() == 2, "one odd payload hides no other change");
    Ok(())
}

/// The monthly restore test (`docs/operate/backup.md` §5).
#[tokio::test]
async fn try_backup_script_compares_restore_with_live_node() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let [full, increment] = [1, 2].map(|day| dir.path().join(format!("wukongim-2026-01-0{day}T000000.000Z.tar")));
    let node = Node::start(&NodeOptions { extra_yaml: "cluster:\n  slotGroupCount: 4\n".into() }).await?;
    let api = node.api().await?;
    api.create_group("g", &["ann"]).await?;
    create_backup(&node, &full, &[]).await?;
    api.post_ok(
        "/message/send",
        &json!({"from_uid": "ann", "channel_id": "g", "channel_type": 2, "payload": STANDARD.encode("hi")}),
    )
    .await?;
    create_backup(&node, &increment, &["--since", full.to_str().context("a path")?]).await?;

    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../scripts/try-backup");
    let path = format!("{}:{}", bin_dir()?.display(), Env::from_process().get("PATH").unwrap_or_default());
    let try_backup = |address: String| {
        Command::new(&script).args([&full, &increment]).env("PATH", &path).env("API", address).output()
    };
    // The manager's port refuses requests without a session.
    let refused = try_backup(node.listener_addr("manager").await?).await?;
    ensure!(
        refused.status.code() == Some(1) && String::from_utf8_lossy(&refused.stderr).contains("Set TOKEN"),
        "{refused:?}"
    );
    let address = node.listener_addr("api").await?;
    let named = try_backup(address.clone()).await?;
    // The script finds the increment and its full backup by itself.
    let found = Command::new(&script).arg(dir.path()).env("PATH", &path).env("API", address).output().await?;
    for output in [named, found] {
        let text = String::from_utf8_lossy(&output.stdout);
        ensure!(output.status.success(), "{output:?}");
        ensure!(text.contains("1 in the backup, 1 in the node that runs"), "{output:?}");
    }
    Ok(())
}

const LOAD_BALANCER_PAGE: &str = "docs/operate/load-balancer.md";

/// If the node closed an idle connection first, nginx could send a request on it, and respond with 502.
#[test]
fn nginx_example_closes_idle_connections_before_the_node() -> anyhow::Result<()> {
    let seconds = |text: &str, setting: &str| -> Vec<u64> {
        let values = text.lines().filter_map(|line| line.trim().strip_prefix(setting));
        values.filter_map(|value| value.split_once('s')?.0.trim().parse().ok()).collect()
    };
    let nginx = seconds(&code_block(LOAD_BALANCER_PAGE, "nginx", "upstream")?, "keepalive_timeout");
    let node = wk_config::Config::default().clients.idle_timeout.as_secs();
    let nginx = nginx.into_iter().max().context("the timeout is set")?;
    ensure!(nginx < node, "nginx: {nginx} s, node: {node} s");
    Ok(())
}

/// The plugins printed in the guide must be identical to those that the tests run.
#[test]
fn plugin_examples_match_tested_plugins() -> anyhow::Result<()> {
    for name in ["filter", "bot"] {
        let program = read_repo_file(&format!("daemons/shared/testkit/plugins/{name}/main.go"))?;
        ensure!(
            code_block("docs/build/plugins.md", "go", &format!("wk.plugin.{name}"))? == program,
            "docs/build/plugins.md prints another {name}/main.go"
        );
    }
    Ok(())
}
