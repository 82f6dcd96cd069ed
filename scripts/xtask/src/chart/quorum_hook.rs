//! Runs the script of the hook that protects the quorum, with simulated answers of the pods.

use std::process::Command;

use anyhow::{Context, ensure};
use serde_json::Value;

/// Replaces `timeout`, through which the script sends each request. Its sixth argument is the name of the pod.
const FAKE_PODS: &str = r#"() { [[ " $UNREADY " != *" ${6%%.*} "* ]] && printf 'HTTP/1.0 200 OK\n\nready'; }"#;

pub(super) fn is_hook(object: &Value) -> bool {
    object["kind"] == "Job" && object["metadata"]["annotations"]["helm.sh/hook"] == "pre-upgrade"
}

/// `job` is rendered for three pods.
pub(super) fn check(job: &Value) -> anyhow::Result<()> {
    let container = &job["spec"]["template"]["spec"]["containers"][0];
    let script = container["command"][2].as_str().context("the hook has no script")?;
    for (old_replicas, unready, is_allowed) in [
        ("3", "", true),
        ("3", "p-1", false),
        ("3", "p-0 p-2", false),
        ("3", "p-0 p-1 p-2", true),
        ("5", "p-4", true),
        ("1", "p-1 p-2", true),
    ] {
        let mut command = Command::new("bash");
        command.args(["-c", script]).env("BASH_FUNC_timeout%%", FAKE_PODS);
        command.envs([("OLD_REPLICAS", old_replicas), ("NEW_REPLICAS", "3"), ("UNREADY", unready)]);
        let output = command.envs([("POD_PREFIX", "p"), ("POD_DOMAIN", "test"), ("READY_SECONDS", "0")]).output()?;
        let text = String::from_utf8_lossy(&output.stdout);
        let expected = if is_allowed { "pods are ready".to_owned() } else { format!("not ready: {unready}.") };
        ensure!(
            output.status.success() == is_allowed && text.contains(&expected),
            "with {unready:?} unready: {output:?}"
        );
    }
    Ok(())
}
