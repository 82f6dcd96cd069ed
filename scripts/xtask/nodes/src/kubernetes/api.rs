//! Requests to the HTTP API, with curl as in the documentation.

use std::net::SocketAddr;
use std::process::Command;

use anyhow::Context;
use serde_json::Value;
use xtask::steps::stdout_of;

/// The API of a pod or of a Service.
#[derive(Debug, Clone)]
pub(super) struct Api {
    pub(super) host: String,
    pub(super) token: String,
}

impl Api {
    /// Returns the client of the test kit, for the load.
    pub(super) fn client(&self) -> anyhow::Result<wk_testkit::http::Api> {
        wk_testkit::http::Api::through_balancer(self.base_url()?, &self.token)
    }

    fn base_url(&self) -> anyhow::Result<String> {
        Ok(format!("http://{}", SocketAddr::new(self.host.parse()?, 5001)))
    }

    /// Sends a request over a new connection. It must be answered with 200.
    pub(super) fn post(&self, path: &str, body: &Value) -> anyhow::Result<Value> {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--show-error", "--fail-with-body", "--connect-timeout", "1", "--max-time", "15"]);
        curl.args(["--header", &format!("token: {}", self.token), "--data", &body.to_string()]);
        let response = stdout_of(curl.arg(self.base_url()? + path))?;
        serde_json::from_str(&response).with_context(|| format!("POST {path} was answered with {response}"))
    }
}
