//! Drivers for the published SDKs. Each user is a child process that reads commands and writes one JSON object per
//! event.
//!
//! The name of a test that uses them must begin with `sdk_`. `scripts/test` sets `WK_SDK_DIR` only for the parts that
//! need it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::Context;
use axum::http::HeaderValue;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use wk_config::Env;

use crate::TEST_TIMEOUT;
use crate::webhook_sink::RecordedRequest;

/// A published SDK.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sdk {
    /// npm `wukongimjssdk`: binary protocol version 5 over WebSocket, encrypted.
    Js,
    /// The next version of [`Sdk::Js`], npm `wukongimjssdk` 1.4.0-beta.2. It can edit messages.
    JsNext,
    /// PyPI `wukong-easy-sdk`: JSON-RPC over WebSocket.
    Python,
}

/// Verifies the signature of a request with PyPI `standardwebhooks`. Returns "accepted", or the reason for the refusal.
///
/// # Errors
/// `WK_SDK_DIR` is not set (run `scripts/sdks`), or the library does not answer.
pub async fn verify_signature(secret: &str, request: &RecordedRequest) -> anyhow::Result<String> {
    let dir = PathBuf::from(
        Env::from_process().get("WK_SDK_DIR").context("WK_SDK_DIR is not set: eval \"$(scripts/sdks)\" first")?,
    );
    let text = |value: &HeaderValue| String::from_utf8_lossy(value.as_bytes()).into_owned();
    let headers: BTreeMap<&str, String> =
        request.headers.iter().map(|(name, value)| (name.as_str(), text(value))).collect();
    let mut command = Command::new(dir.join("venv/bin/python"));
    command
        .arg(dir.join("verify.py"))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::inherit())
        .kill_on_drop(true);
    let mut child = command.spawn().context("start the library")?;
    let input = json!({"secret": secret, "headers": headers, "body": request.body}).to_string();
    child.stdin.take().context("stdin was piped")?.write_all(input.as_bytes()).await?;
    let output = tokio::time::timeout(TEST_TIMEOUT, child.wait_with_output()).await??;
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// A user with a driver process.
#[derive(Debug)]
pub struct SdkUser {
    name: String,
    _child: Child,
    stdin: ChildStdin,
    stdout_lines: Lines<BufReader<ChildStdout>>,
    pending_events: Vec<Value>,
}

impl SdkUser {
    /// Starts a driver. `name` is for messages of failing tests.
    ///
    /// # Errors
    /// `WK_SDK_DIR` is not set (run `scripts/sdks`), or the driver does not start.
    pub async fn start(sdk: Sdk, name: &str) -> anyhow::Result<Self> {
        Self::start_with_env(sdk, name, &[]).await
    }

    /// Like [`SdkUser::start`], with additional environment variables for the driver.
    ///
    /// # Errors
    /// See [`SdkUser::start`].
    pub async fn start_with_env(sdk: Sdk, name: &str, env: &[(&str, &Path)]) -> anyhow::Result<Self> {
        let dir = PathBuf::from(
            Env::from_process().get("WK_SDK_DIR").context("WK_SDK_DIR is not set: eval \"$(scripts/sdks)\" first")?,
        );
        let mut command = match sdk {
            Sdk::Js | Sdk::JsNext => {
                let mut command = Command::new(dir.join("node"));
                command.arg(dir.join("driver.mjs"));
                // The name of the package in `package.json`.
                command.args((sdk == Sdk::JsNext).then_some("wukongimjssdk-next"));
                command
            }
            Sdk::Python => {
                let mut command = Command::new(dir.join("venv/bin/python"));
                command.arg(dir.join("driver.py"));
                command
            }
        };
        let mut child = command
            .envs(env.iter().copied())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()
            .with_context(|| format!("start the driver of {name}"))?;
        let stdin = child.stdin.take().context("stdin was piped")?;
        let stdout = child.stdout.take().context("stdout was piped")?;
        let mut user = Self {
            name: name.into(),
            _child: child,
            stdin,
            stdout_lines: BufReader::new(stdout).lines(),
            pending_events: Vec::new(),
        };
        user.wait_event("up", |_| true).await?;
        Ok(user)
    }

    /// Sends a command to the driver: an object with `cmd`.
    ///
    /// # Errors
    /// The driver has ended.
    pub async fn send_command(&mut self, command: Value) -> anyhow::Result<()> {
        let line = format!("{command}\n");
        self.stdin.write_all(line.as_bytes()).await.with_context(|| format!("{}: driver is gone", self.name))
    }

    /// Logs in and waits for the status.
    ///
    /// # Errors
    /// There was no status in time.
    pub async fn login(&mut self, addr: &str, uid: &str, token: &str, device_flag: u8) -> anyhow::Result<Value> {
        self.send_command(
            json!({"cmd": "connect", "addr": addr, "uid": uid, "token": token, "device_flag": device_flag}),
        )
        .await?;
        self.wait_event("status", |e| e["status"] == 1 || e["status"] == 3).await
    }

    /// Sends a text and waits for its SENDACK.
    ///
    /// # Errors
    /// There was no answer in time.
    pub async fn send(&mut self, channel_id: &str, channel_type: u8, text: &str) -> anyhow::Result<Value> {
        self.send_command(json!({"cmd": "send", "channel_id": channel_id, "channel_type": channel_type, "text": text}))
            .await?;
        self.wait_event("sendack", |_| true).await
    }

    /// Waits for a message with this text.
    ///
    /// # Errors
    /// The message does not arrive in time.
    pub async fn wait_message(&mut self, text: &str) -> anyhow::Result<Value> {
        self.wait_event("message", |e| e["text"] == text).await
    }

    /// Returns earlier events of a kind that no call has returned yet.
    pub fn pending_events(&self, event: &str) -> Vec<&Value> {
        self.pending_events.iter().filter(|e| e["event"] == event).collect()
    }

    /// Waits for an event. Other events are kept for later calls.
    ///
    /// # Errors
    /// There was no such event within [`TEST_TIMEOUT`]. The error lists the other events.
    pub async fn wait_event(&mut self, event: &str, predicate: impl Fn(&Value) -> bool) -> anyhow::Result<Value> {
        let is_match = |e: &Value| e["event"] == event && predicate(e);
        if let Some(index) = self.pending_events.iter().position(is_match) {
            return Ok(self.pending_events.remove(index));
        }
        let deadline = tokio::time::Instant::now() + TEST_TIMEOUT;
        loop {
            let line = tokio::time::timeout_at(deadline, self.stdout_lines.next_line())
                .await
                .with_context(|| format!("{}: no {event} came, but {:?}", self.name, self.pending_events))??
                .with_context(|| {
                    format!("{}: driver ended before {event}; it said {:?}", self.name, self.pending_events)
                })?;
            let value: Value =
                serde_json::from_str(&line).with_context(|| format!("{}: not JSON: {line}", self.name))?;
            if value["event"] == "failed" {
                anyhow::bail!("{}: driver failed: {}", self.name, value["error"]);
            }
            if is_match(&value) {
                return Ok(value);
            }
            self.pending_events.push(value);
        }
    }
}
