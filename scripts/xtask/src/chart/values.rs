//! Checks the effect of single values on the rendered objects.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};
use serde_json::Value;

use super::Manifests;
use crate::steps::stdout_of;

/// Removes the defaults that `helm upgrade --reuse-values` lacks after an installation of 0.4.
const VALUES_OF_0_4: &str = "hooks=null,ipv6=null,apiWithoutToken=null,config.customerService=null";

pub(super) fn tokens(package: &Path) -> anyhow::Result<()> {
    for (settings, allows_visitors, has_api_token) in [
        ("replicas=3", false, true),
        (VALUES_OF_0_4, false, true),
        ("config.customerService.visitorsOn=true", true, true),
        ("apiWithoutToken=true,networkPolicy.enabled=true", false, false),
    ] {
        let manifests = Manifests::render(package, &["--set", settings])?;
        let config: Value = serde_saphyr::from_str(manifests.config_text()?)?;
        ensure!(config["customerService"]["visitorsOn"] == allows_visitors, "{settings} gives {config}");
        ensure!((config["managerToken"] == "") != has_api_token, "{settings} gives {config}");
        let env = container(manifests.object("StatefulSet")?)["env"].to_string();
        ensure!(env.contains("WK_MANAGERTOKEN_FILE") == has_api_token, "{settings} gives {env}");
    }
    for setting in ["config.tokenAuthOn=null", "config.tokenAuthOn=", "config.customerService.visitorsOn="] {
        let unset = Manifests::template(package, &["--set", setting]);
        ensure!(unset.is_err_and(|err| err.to_string().contains("tokenAuthOn: false")), "{setting} is accepted");
    }
    let open = Manifests::render(package, &["--set", "apiWithoutToken=true"]);
    ensure!(open.is_err_and(|err| err.to_string().contains("networkPolicy.enabled")), "the API is open to all pods");
    Ok(())
}

pub(super) fn hooks(package: &Path) -> anyhow::Result<()> {
    let manifests = Manifests::render(package, &["--set", VALUES_OF_0_4])?;
    let job = manifests.object("Job")?;
    ensure!(container(job)["resources"]["limits"]["cpu"].is_string(), "there is no CPU limit: {job}");
    ensure!(job["spec"]["template"]["spec"]["volumes"][0]["secret"]["optional"] == true, "{job} needs the Secret");
    let manifests = Manifests::render(package, &["--values", super::ALL_OPTIONS, "--set", "restore=true"])?;
    let job = manifests.object("Job")?;
    ensure!(container(job)["resources"]["limits"]["cpu"] == 1, "hooks.resources has no effect: {job}");
    for metadata in [&job["spec"]["template"]["metadata"], &manifests.object("Pod")?["metadata"]] {
        ensure!(metadata["labels"]["team"] == "chat", "a label is missing: {metadata}");
        ensure!(metadata["annotations"]["example.com/team"] == "chat", "an annotation is missing: {metadata}");
    }
    Ok(())
}

pub(super) fn backup(package: &Path) -> anyhow::Result<()> {
    for settings in ["replicas=3", "backup=null"] {
        ensure!(render_sidecar(package, settings)?.is_null(), "{settings} turns backups on");
    }
    // `helm upgrade --reuse-values` lacks the defaults.
    let sidecar = render_sidecar(package, "backup.secretName=restic,backup.time=null,backup.keep=null")?;
    let script = sidecar["command"][2].as_str().context("there is no script")?;
    let script = format!("exec() {{ echo \"$@\"; exit; }}; sleep() {{ :; }}; {script}");
    for (pod, expected) in [("chat-0", "wkctl backup --restic --daily 03:00 --keep 7"), ("chat-10", "")] {
        let output = stdout_of(Command::new("bash").args(["-c", &script]).env("POD_NAME", pod))?;
        ensure!(output.trim() == expected, "{pod} runs {output}");
    }
    let manifests = Manifests::render(package, &["--set", "backup.secretName=restic,restore=true"])?;
    let restore = &manifests.object("Pod")?["spec"]["containers"][0];
    ensure!(restore["envFrom"][0]["secretRef"]["name"] == "restic", "a restore has no credentials: {restore}");
    Ok(())
}

fn render_sidecar(package: &Path, settings: &str) -> anyhow::Result<Value> {
    let manifests = Manifests::render(package, &["--set", settings])?;
    Ok(manifests.object("StatefulSet")?["spec"]["template"]["spec"]["containers"][1].clone())
}

pub(super) fn numeric_tag(package: &Path) -> anyhow::Result<()> {
    // `--set-json` gives a float, as a file of values does.
    for (flag, tag) in [("--set", "20261228"), ("--set-json", "20261228"), ("--set-json", "0.4")] {
        let manifests = Manifests::render(package, &[flag, &format!("image.tag={tag}")])?;
        let image = &container(manifests.object("StatefulSet")?)["image"];
        ensure!(*image == format!("wukongim-rust:{tag}"), "{flag} with {tag} gives {image}");
    }
    Ok(())
}

pub(super) fn ipv6(package: &Path) -> anyhow::Result<()> {
    for (setting, host) in [("ipv6=false", "0.0.0.0:"), ("ipv6=true", "[::]:")] {
        let manifests = Manifests::render(package, &["--set", setting, "--set", "tls.secretName=own"])?;
        let config = manifests.config_text()?;
        ensure!(config.matches(host).count() == 8, "{setting} gives {config}");
    }
    Ok(())
}

pub(super) fn metrics(package: &Path) -> anyhow::Result<()> {
    let manifests = Manifests::with_all_options(package)?;
    let endpoint = &manifests.object("ServiceMonitor")?["spec"]["endpoints"][0];
    ensure!(endpoint["honorLabels"] == true, "the label of the webhooks is replaced: {endpoint}");
    let rules = manifests.object("PrometheusRule")?["spec"]["groups"][0]["rules"].as_array().context("no rules")?;
    let expected = r#"absent(up{job="wukongim", namespace="im", service="chat-wukongim-api"})"#;
    ensure!(rules.iter().any(|rule| rule["expr"] == expected), "no rule is {expected}");
    Ok(())
}

fn container(workload: &Value) -> &Value {
    &workload["spec"]["template"]["spec"]["containers"][0]
}
