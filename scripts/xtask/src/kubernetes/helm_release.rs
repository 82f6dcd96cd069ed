//! Installs and changes the release with Helm, in a namespace at the Pod Security level `restricted`.

use std::path::PathBuf;
use std::process::Command;

use anyhow::Context;
use serde_json::Value;

use super::pods::{NAME, kubectl};
use crate::steps::stdout_of;

/// The release of the packed chart.
#[derive(Debug)]
pub(super) struct HelmRelease {
    package: PathBuf,
}

impl HelmRelease {
    pub(super) fn new(package: PathBuf) -> Self {
        Self { package }
    }

    /// Deletes everything of an earlier release, also its volumes and secrets, and installs a new one.
    pub(super) fn install(&self, settings: &[&str]) -> anyhow::Result<()> {
        kubectl(&["delete", "namespace", NAME, "--ignore-not-found"])?;
        kubectl(&["create", "namespace", NAME])?;
        kubectl(&["label", "namespace", NAME, "pod-security.kubernetes.io/enforce=restricted"])?;
        let mut command = self.helm("install", settings);
        stdout_of(command.args(["--set", "env.WK_LOG_FORMAT=json", "--wait"])).map(drop)
    }

    /// Changes values. Returns after the hooks, and before the pods have changed.
    pub(super) fn upgrade(&self, settings: &[&str]) -> anyhow::Result<()> {
        stdout_of(self.helm("upgrade", settings).arg("--reuse-values")).map(drop)
    }

    /// Renders the objects with a file of values.
    pub(super) fn render(&self, values: &str, settings: &[&str]) -> anyhow::Result<String> {
        stdout_of(self.helm("template", settings).args(["--values", values]))
    }

    fn helm(&self, verb: &str, settings: &[&str]) -> Command {
        let mut command = helm(verb);
        command.arg(&self.package).args(settings.iter().flat_map(|setting| ["--set", setting]));
        command
    }
}

/// Returns to the previous revision.
pub(super) fn rollback() -> anyhow::Result<()> {
    stdout_of(&mut helm("rollback")).map(drop)
}

/// Value of a key of the generated Secret.
pub(super) fn secret(key: &str) -> anyhow::Result<String> {
    kubectl(&["get", "secret", NAME, &format!("--output=go-template={{{{.data.{key} | base64decode}}}}")])
}

/// Address of a Service. Its name is not used, because DNS keeps the address of a deleted one for 30 s.
pub(super) fn service_address(name: &str) -> anyhow::Result<String> {
    let service: Value = serde_json::from_str(&kubectl(&["get", "service", name, "--output=json"])?)?;
    service["spec"]["clusterIP"].as_str().map(str::to_owned).context("the Service has no address")
}

fn helm(verb: &str) -> Command {
    let mut command = Command::new("helm");
    command.args([verb, NAME, "--namespace", NAME]);
    command
}
