//! The OpenAPI document of a running node (`/docs/openapi.json`): every example request works, and client generators accept the document.

use std::path::{Path, PathBuf};

use anyhow::Context;
use serde_json::{Value, json};
use tokio::process::Command;
use wk_config::Env;
use wk_testkit::PATIENCE;
use wk_testkit::http::Api;
use wk_testkit::node::{Node, Options};

/// Expected HTTP status for the example request. Some examples need another node, a plugin, or a message that this node does not have.
fn expected(method: &str, path: &str) -> u16 {
    let moves = ["/migrate", "/election", "/start", "/stop"].iter().any(|end| path.ends_with(end));
    if path == "/message/update" {
        404
    } else if moves || path.starts_with("/plugin") && method == "post" || path == "/plugin/log" {
        400
    } else {
        200
    }
}

/// A request with the examples of the document.
struct Request {
    is_post: bool,
    path: String,
    body: Value,
}

impl Request {
    fn new(document: &Value, method: &str, path: &str, operation: &Value) -> anyhow::Result<Self> {
        let (mut place, mut query) = (path.to_owned(), Vec::new());
        for parameter in operation["parameters"].as_array().into_iter().flatten() {
            let name = parameter["name"].as_str().context("a parameter has a name")?;
            let example = parameter.get("example").or_else(|| parameter["schema"].get("example"));
            let example = example.with_context(|| format!("{path}: {name} has no example"))?;
            let text = example.as_str().map_or_else(|| example.to_string(), str::to_owned);
            if parameter["in"] == "path" {
                place = place.replace(&format!("{{{name}}}"), &text);
            } else {
                query.push(format!("{name}={text}"));
            }
        }
        let content = &operation["requestBody"]["content"]["application/json"];
        let schema = content["schema"]["$ref"].as_str().and_then(|name| document.pointer(name.trim_start_matches('#')));
        let example = content.get("example").or_else(|| schema?.get("example"));
        anyhow::ensure!(content.is_null() || example.is_some(), "{path}: the body has no example");
        let path = if query.is_empty() { place } else { format!("{place}?{}", query.join("&")) };
        Ok(Self { is_post: method == "post", path, body: example.cloned().unwrap_or_default() })
    }

    async fn send(&self, api: &Api) -> anyhow::Result<(u16, String)> {
        if self.is_post {
            api.post(&self.path, &self.body).await.map(|(status, answer)| (status, answer.to_string()))
        } else {
            api.get(&self.path).await
        }
    }
}

#[tokio::test]
async fn every_request_of_the_description_works_as_it_stands() -> anyhow::Result<()> {
    // Configure the operator account that the example for the login uses.
    let node = Node::start(&Options { extra: "auth:\n  users: [\"admin:secret:*\"]".into() }).await?;
    let api = node.api().await?;
    api.group("group1", &["u1", "u2"]).await?;
    let message =
        json!({"from_uid": "u1", "channel_id": "group1", "channel_type": 2, "payload": "aGk=", "client_msg_no": "number1", "is_stream": 1});
    api.must("/message/send", &message).await?;

    let (_, text) = api.get("/docs/openapi.json").await?;
    let document: Value = serde_json::from_str(&text)?;
    let paths = document["paths"].as_object().context("paths")?;
    let mut wrong = Vec::new();
    for (path, methods) in paths {
        for (method, operation) in methods.as_object().context("methods")? {
            let request = match Request::new(&document, method, path, operation) {
                Ok(request) => request,
                Err(err) => {
                    wrong.push(err.to_string());
                    continue;
                }
            };
            let (status, answer) = request.send(&api).await.with_context(|| path.clone())?;
            if status != expected(method, path) {
                wrong.push(format!("{method} {}: {status} {answer}", request.path));
            }
        }
    }
    assert!(paths.len() > 60 && wrong.is_empty(), "{wrong:#?}\n{}", node.story());
    Ok(())
}

/// Arguments that compile `send.mts` with strict type checks.
const STRICT: [&str; 10] = [
    "node_modules/typescript/bin/tsc",
    "--strict",
    "--skipLibCheck",
    "--module",
    "nodenext",
    "--target",
    "es2022",
    "--lib",
    "es2022,dom",
    "send.mts",
];
/// Arguments that generate the Python package `made`.
const GENERATE: [&str; 10] =
    ["-m", "openapi_python_client", "generate", "--path", "openapi.json", "--output-path", "made", "--meta", "none", "--fail-on-warning"];

/// A folder with the document, in which clients are generated.
struct Workshop {
    sdk: PathBuf,
    folder: tempfile::TempDir,
}

impl Workshop {
    fn open(description: &str) -> anyhow::Result<Self> {
        let sdk = PathBuf::from(Env::process().get("WK_SDK_DIR").context("WK_SDK_DIR is not set: eval \"$(scripts/sdks)\" first")?);
        let (folder, scripts) = (tempfile::tempdir()?, Path::new(env!("CARGO_MANIFEST_DIR")).join("e2e/generated"));
        std::fs::write(folder.path().join("openapi.json"), description)?;
        for script in ["send.mts", "send.py"] {
            std::fs::copy(scripts.join(script), folder.path().join(script))?;
        }
        std::os::unix::fs::symlink(sdk.join("clients/node_modules"), folder.path().join("node_modules"))?;
        Ok(Self { sdk, folder })
    }

    /// Runs a program that must succeed. Returns its output.
    async fn run(&self, program: &str, args: &[&str]) -> anyhow::Result<String> {
        let path = format!("{}:/usr/bin:/bin", self.sdk.join("venv/bin").display());
        let mut command = Command::new(self.sdk.join(program));
        let run = command.args(args).current_dir(self.folder.path()).env("PATH", path).kill_on_drop(true).output();
        let output = tokio::time::timeout(PATIENCE, run).await.with_context(|| format!("{program} {args:?} hangs"))??;
        let (said, failed) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        anyhow::ensure!(output.status.success(), "{program} {args:?}: {}\n{said}{failed}", output.status);
        Ok(said.into_owned())
    }
}

#[tokio::test]
async fn sdk_generated_from_the_description_sends_and_reads() -> anyhow::Result<()> {
    let node = Node::start(&Options::default()).await?;
    let api = node.api().await?;
    api.group("g1", &["ann", "ben"]).await?;
    let workshop = Workshop::open(&api.get("/docs/openapi.json").await?.1)?;

    workshop.run("node", &["node_modules/openapi-typescript/bin/cli.js", "openapi.json", "-o", "api.d.ts"]).await?;
    workshop.run("node", &STRICT).await?;
    assert_eq!(workshop.run("node", &["send.mjs", api.address()]).await?, "ben from TypeScript\n404\n");

    workshop.run("venv/bin/python", &GENERATE).await?;
    assert_eq!(workshop.run("venv/bin/python", &["send.py", api.address()]).await?, "ben from Python\n404\n");
    Ok(())
}
