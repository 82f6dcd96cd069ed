//! The OpenAPI document of a running node (`/docs/openapi.json`): every example request works, and client generators
//! accept the document.

use std::path::{Path, PathBuf};

use anyhow::Context;
use serde_json::{Value, json};
use tokio::process::Command;
use wk_config::Env;
use wk_testkit::TEST_TIMEOUT;
use wk_testkit::http::Api;
use wk_testkit::node::{Node, NodeOptions};

/// Expected HTTP status for the example request. Some examples need another node, a plugin, or a message that this node
/// does not have.
pub(crate) fn expected_status(method: &str, path: &str) -> u16 {
    let needs_other_node =
        ["/migrate", "/election", "/start", "/stop", "/nodes/remove"].iter().any(|suffix| path.ends_with(suffix));
    if matches!(path, "/message/update" | "/message/react") {
        404
    } else if needs_other_node || path.starts_with("/plugin") && method == "post" || path == "/plugin/log" {
        400
    } else {
        200
    }
}

/// A request with the examples of the document.
#[derive(Clone)]
pub(crate) struct ExampleRequest {
    is_post: bool,
    path: String,
    pub(crate) body: Value,
}

impl ExampleRequest {
    pub(crate) fn new(document: &Value, method: &str, path: &str, operation: &Value) -> anyhow::Result<Self> {
        let mut filled_path = path.to_owned();
        let mut query = Vec::new();
        for parameter in operation["parameters"].as_array().into_iter().flatten() {
            let name = parameter["name"].as_str().context("a parameter has a name")?;
            let example = parameter.get("example").or_else(|| parameter["schema"].get("example"));
            let example = example.with_context(|| format!("{path}: {name} has no example"))?;
            let text = example.as_str().map_or_else(|| example.to_string(), str::to_owned);
            if parameter["in"] == "path" {
                filled_path = filled_path.replace(&format!("{{{name}}}"), &text);
            } else {
                query.push(format!("{name}={text}"));
            }
        }
        let content = &operation["requestBody"]["content"]["application/json"];
        let schema = content["schema"]["$ref"].as_str().and_then(|name| document.pointer(name.trim_start_matches('#')));
        let example = content.get("example").or_else(|| schema?.get("example"));
        anyhow::ensure!(content.is_null() || example.is_some(), "{path}: the body has no example");
        let path = if query.is_empty() { filled_path } else { format!("{filled_path}?{}", query.join("&")) };
        Ok(Self { is_post: method == "post", path, body: example.cloned().unwrap_or_default() })
    }

    pub(crate) async fn send(&self, api: &Api) -> anyhow::Result<(u16, String)> {
        if self.is_post {
            api.post(&self.path, &self.body).await.map(|(status, response)| (status, response.to_string()))
        } else {
            api.get(&self.path).await
        }
    }
}

#[tokio::test]
async fn every_openapi_example_request_works() -> anyhow::Result<()> {
    // Configure the operator account that the example for the login uses.
    let node = Node::start(&NodeOptions { extra_yaml: "auth:\n  users: [\"admin:secret:*\"]".into() }).await?;
    let api = node.api().await?;
    api.create_group("group1", &["u1", "u2"]).await?;
    let message = json!({"from_uid": "u1", "channel_id": "group1", "channel_type": 2, "payload": "aGk=",
        "client_msg_no": "number1", "is_stream": 1});
    api.post_ok("/message/send", &message).await?;

    let (_, text) = api.get("/docs/openapi.json").await?;
    let document: Value = serde_json::from_str(&text)?;
    let paths = document["paths"].as_object().context("paths")?;
    let mut failures = Vec::new();
    for (path, methods) in paths {
        for (method, operation) in methods.as_object().context("methods")? {
            let request = match ExampleRequest::new(&document, method, path, operation) {
                Ok(request) => request,
                Err(err) => {
                    failures.push(err.to_string());
                    continue;
                }
            };
            let (status, response) = request.send(&api).await.with_context(|| path.clone())?;
            if status != expected_status(method, path) {
                failures.push(format!("{method} {}: {status} {response}", request.path));
            }
        }
    }
    assert!(paths.len() > 60, "{failures:#?}\n{}", node.log_tail());
    assert!(failures.is_empty(), "{failures:#?}\n{}", node.log_tail());
    Ok(())
}

/// Arguments that compile `send.mts` with strict type checks.
const TSC_ARGS: [&str; 10] = [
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
const PYTHON_CODEGEN_ARGS: [&str; 10] = [
    "-m",
    "openapi_python_client",
    "generate",
    "--path",
    "openapi.json",
    "--output-path",
    "made",
    "--meta",
    "none",
    "--fail-on-warning",
];

/// A folder with the document, in which clients are generated.
struct CodegenDir {
    sdk_dir: PathBuf,
    dir: tempfile::TempDir,
}

impl CodegenDir {
    fn new(document: &str) -> anyhow::Result<Self> {
        let sdk_dir = PathBuf::from(
            Env::from_process().get("WK_SDK_DIR").context("WK_SDK_DIR is not set: eval \"$(scripts/sdks)\" first")?,
        );
        let dir = tempfile::tempdir()?;
        let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("e2e/generated");
        std::fs::write(dir.path().join("openapi.json"), document)?;
        for script in ["send.mts", "send.py"] {
            std::fs::copy(scripts.join(script), dir.path().join(script))?;
        }
        std::os::unix::fs::symlink(sdk_dir.join("clients/node_modules"), dir.path().join("node_modules"))?;
        Ok(Self { sdk_dir, dir })
    }

    /// Runs a program that must succeed. Returns its output.
    async fn run(&self, program: &str, args: &[&str]) -> anyhow::Result<String> {
        let path = format!("{}:/usr/bin:/bin", self.sdk_dir.join("venv/bin").display());
        let mut command = Command::new(self.sdk_dir.join(program));
        let run = command.args(args).current_dir(self.dir.path()).env("PATH", path).kill_on_drop(true).output();
        let output =
            tokio::time::timeout(TEST_TIMEOUT, run).await.with_context(|| format!("{program} {args:?} hangs"))??;
        let stdout = String::from_utf8_lossy(&output.stdout);
        let stderr = String::from_utf8_lossy(&output.stderr);
        anyhow::ensure!(output.status.success(), "{program} {args:?}: {}\n{stdout}{stderr}", output.status);
        Ok(stdout.into_owned())
    }
}

#[tokio::test]
async fn sdk_generated_from_openapi_sends_and_reads() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions::default()).await?;
    let api = node.api().await?;
    api.create_group("g1", &["ann", "ben"]).await?;
    let codegen = CodegenDir::new(&api.get("/docs/openapi.json").await?.1)?;

    codegen.run("node", &["node_modules/openapi-typescript/bin/cli.js", "openapi.json", "-o", "api.d.ts"]).await?;
    codegen.run("node", &TSC_ARGS).await?;
    assert_eq!(codegen.run("node", &["send.mjs", api.base_url()]).await?, "ben from TypeScript\n404\n");

    codegen.run("venv/bin/python", &PYTHON_CODEGEN_ARGS).await?;
    assert_eq!(codegen.run("venv/bin/python", &["send.py", api.base_url()]).await?, "ben from Python\n404\n");
    Ok(())
}
