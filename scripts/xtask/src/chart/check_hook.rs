//! Runs the command of the hook that tries the new settings before an upgrade.

use std::path::Path;

use anyhow::{Context, ensure};
use serde_json::Value;

use super::{ALL_OPTIONS, Manifests, pod_settings};

pub(super) fn check(package: &Path, bin_dir: &Path) -> anyhow::Result<()> {
    for args in [["--set", "replicas=1"], ["--set", "hooks=null"], ["--values", ALL_OPTIONS]] {
        run_hook(package, bin_dir, args)?;
    }
    for (setting, reason) in [
        ("config.stress=true", "stress"),
        ("config.mangerToken=fH3nJ8cYd5GsA6uE", "managerToken"),
        ("config.jwt.secret=changeme", "jwt.secret"),
        ("config.wssAddr=wss://0.0.0.0:5210,config.tls.certFile=/no.crt,config.tls.keyFile=/no.key", "certificate"),
        ("env.WK_MANGERTOKEN=fH3nJ8cYd5GsA6uE", "WK_MANAGERTOKEN"),
    ] {
        let outcome = run_hook(package, bin_dir, ["--set", setting]).map_err(|err| format!("{err:#}"));
        ensure!(outcome.as_ref().is_err_and(|text| text.contains(reason)), "{setting} gives {outcome:?}");
    }
    for args in [&[][..], &["--is-upgrade", "--set", "hooks.check=false"]] {
        ensure!(!Manifests::template(package, args)?.0.iter().any(is_hook), "{args:?} renders the hook");
    }
    Ok(())
}

fn run_hook(package: &Path, bin_dir: &Path, [flag, value]: [&str; 2]) -> anyhow::Result<()> {
    let manifests = Manifests::template(package, &["--is-upgrade", flag, value])?;
    let pod = &manifests.0.iter().find(|object| is_hook(object)).context("there is no hook")?["spec"]["template"];
    let config = pod["metadata"]["annotations"]["wukongim/config"].as_str().context("the hook has no settings")?;
    ensure!(config.trim() == manifests.config_text()?.trim(), "the hook tries other settings than the pods get");
    let command: Vec<String> = serde_json::from_value(pod["spec"]["containers"][0]["command"].clone())?;
    let args: Vec<&str> = command.iter().skip(1).map(String::as_str).collect();
    pod_settings::run(bin_dir, "hook", &pod["spec"], config, &args).map(drop)
}

fn is_hook(object: &Value) -> bool {
    object["kind"] == "Job" && object["metadata"]["name"] == "chat-wukongim-check"
}
