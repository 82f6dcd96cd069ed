//! Applies the output of `helm template`: with its hooks in the order of Argo CD, and without them.

use std::fs;

use anyhow::ensure;
use xtask::steps::run_quiet;

use super::helm_release::{HelmRelease, reset_namespace};
use super::installation::REPLICAS;
use super::pods::{self, NAME, kubectl, kubectl_command, pod_name};

const SECRET: &str = "apiVersion: v1
kind: Secret
metadata: {name: own}
stringData: {clusterToken: kR7vQ2mXp9LtW4zB, managerToken: fH3nJ8cYd5GsA6uE, managerPassword: bT4wN9xKq2VmZ7rC}";

/// Replaces the release with five pods, and scales them down in both ways.
pub(super) fn install_and_scale_down(release: &HelmRelease) -> anyhow::Result<()> {
    let render =
        |flag, replicas: usize| release.render(&[flag], &["existingSecret=own", &format!("replicas={replicas}")]);
    reset_namespace()?;
    for replicas in [REPLICAS + 2, REPLICAS + 1] {
        apply(&render("--show-only=templates/hooks.yaml", replicas)?)?;
        wait_jobs()?;
        // The Secret belongs to the same application, so it comes after the hooks.
        apply(SECRET)?;
        apply(&render("--no-hooks", replicas)?)?;
        pods::wait_one_cluster(replicas)?;
    }
    let address = format!("{}.{NAME}-headless.{NAME}.svc:11110", pod_name(REPLICAS));
    kubectl(&["exec", &pod_name(0), "--", "wkctl", "nodes", "remove", &address])?;
    apply(&render("--no-hooks", REPLICAS)?)?;
    pods::wait_one_cluster(REPLICAS)
}

fn apply(objects: &str) -> anyhow::Result<()> {
    let file = tempfile::NamedTempFile::new()?;
    fs::write(&file, objects)?;
    run_quiet(kubectl_command(&["apply", "--filename"]).arg(file.path()))
}

/// Waits until both hooks have succeeded, and deletes them.
fn wait_jobs() -> anyhow::Result<()> {
    pods::wait_for(|| {
        let states = kubectl(&["get", "jobs", "--output=jsonpath={.items[*].status.conditions[*].type}"])?;
        ensure!(!states.contains("Failed"), "a hook has failed");
        let have_ended = states.matches("Complete").count() >= 2;
        Ok(if have_ended { None } else { Some("the hooks have not ended".into()) })
    })?;
    kubectl(&["delete", "jobs", "--all"]).map(drop)
}
