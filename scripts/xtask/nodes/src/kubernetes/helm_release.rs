//! Installs and changes the release with Helm, in a namespace at the Pod Security level `restricted`.

use std::path::PathBuf;
use std::process::Command;

use anyhow::Context;
use serde_json::Value;
use xtask::steps::stdout_of;

use super::pods::{NAME, kubectl};

/// The release of the packed chart.
#[derive(Debug)]
pub(super) struct HelmRelease {
    package: PathBuf,
    ipv6: bool,
}

impl HelmRelease {
    pub(super) fn new(package: PathBuf, ipv6: bool) -> Self {
        Self { package, ipv6 }
    }

    /// Deletes everything of an earlier release, also its volumes and secrets, and installs a new one.
    pub(super) fn install(&self, settings: &[&str]) -> anyhow::Result<()> {
        reset_namespace()?;
        stdout_of(self.helm("install", settings).arg("--wait")).map(drop)
    }

    /// Changes values. Returns after the hooks, and before the pods have changed.
    pub(super) fn upgrade(&self, settings: &[&str]) -> anyhow::Result<()> {
        stdout_of(self.helm("upgrade", settings).arg("--reuse-values")).map(drop)
    }

    /// Runs `helm template` with these flags.
    pub(super) fn render(&self, flags: &[&str], settings: &[&str]) -> anyhow::Result<String> {
        stdout_of(self.helm("template", settings).args(flags))
    }

    fn helm(&self, verb: &str, settings: &[&str]) -> Command {
        let mut command = helm(verb);
        command.args(["--set", "env.WK_LOG_FORMAT=json"]);
        if self.ipv6 {
            command.arg("--set=ipv6=true");
        }
        command.arg(&self.package).args(settings.iter().flat_map(|setting| ["--set", setting]));
        command
    }
}

/// Replaces the namespace with an empty one.
pub(super) fn reset_namespace() -> anyhow::Result<()> {
    kubectl(&["delete", "namespace", NAME, "--ignore-not-found"])?;
    kubectl(&["create", "namespace", NAME])?;
    kubectl(&["label", "namespace", NAME, "pod-security.kubernetes.io/enforce=restricted"]).map(drop)
}

/// Text that Helm has printed after the last upgrade.
pub(super) fn notes() -> anyhow::Result<String> {
    stdout_of(Command::new("helm").args(["get", "notes", NAME, "--namespace", NAME]))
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
