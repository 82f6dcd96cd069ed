//! Gives the files and variables of a rendered pod to `wksupervisor`.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};
use serde_json::Value;

use crate::steps::{run_quiet, stdout_of};

/// Folder below which the chart mounts the ConfigMap and the Secrets.
const MOUNT_ROOT: &str = "/etc/wukongim";
/// Keys that values.yaml demands of an existing Secret.
const SECRET_KEYS: [&str; 3] = ["clusterToken", "managerToken", "managerPassword"];
/// Makes a certificate in the files of a Secret of type `kubernetes.io/tls`.
const OPENSSL_ARGS: &str = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 90 -subj /CN=test \
    -addext subjectAltName=DNS:im.example.com -addext basicConstraints=CA:FALSE -keyout tls.key -out tls.crt";

/// Checks the first container of a pod. `config` is the text of its wk.yaml.
pub(super) fn check(bin_dir: &Path, pod_name: &str, pod_spec: &Value, config: &str) -> anyhow::Result<()> {
    let args = ["check", "--strict", "--config", "/etc/wukongim/config/wk.yaml"];
    let report = run(bin_dir, pod_name, pod_spec, config, &args)?;
    // A known key without effect is only a warning, also with --strict.
    ensure!(!report.contains("no effect"), "{pod_name} has a setting without effect:\n{report}");
    Ok(())
}

/// Runs the supervisor as in the first container of a pod, and returns its output. The files are in a temporary folder,
/// which replaces [`MOUNT_ROOT`].
pub(super) fn run(
    bin_dir: &Path,
    pod_name: &str,
    pod_spec: &Value,
    config: &str,
    args: &[&str],
) -> anyhow::Result<String> {
    let work_dir = tempfile::tempdir()?;
    let relocate = |text: &str| text.replace(MOUNT_ROOT, &work_dir.path().to_string_lossy());
    let container = &pod_spec["containers"][0];
    for mount in container["volumeMounts"].as_array().into_iter().flatten() {
        let Some(path) = mount["mountPath"].as_str().filter(|path| path.starts_with(MOUNT_ROOT)) else { continue };
        let dir = Path::new(&relocate(path)).to_owned();
        fs::create_dir(&dir)?;
        match mount["name"].as_str() {
            Some("config") => fs::write(dir.join("wk.yaml"), relocate(config))?,
            Some("tls") => run_quiet(Command::new("openssl").args(OPENSSL_ARGS.split(' ')).current_dir(dir))?,
            _ => SECRET_KEYS.iter().try_for_each(|key| fs::write(dir.join(key), format!("{key}-0123456789")))?,
        }
    }
    let mut command = supervisor(bin_dir);
    command.args(args.iter().copied().map(relocate));
    // The first three are those of the image.
    command.env_clear().env("HOME", work_dir.path()).env("XDG_RUNTIME_DIR", work_dir.path()).env("WK_CONTAINER", "1");
    for variable in container["env"].as_array().into_iter().flatten() {
        if let Some(name) = variable["name"].as_str()
            && let Some(value) = variable["value"].as_str()
        {
            command.env(name, relocate(value).replace("$(POD_NAME)", pod_name));
        }
    }
    stdout_of(&mut command).with_context(|| format!("check {pod_name}"))
}

/// As root, the supervisor gets an empty network, so that a node of this machine does not occupy its ports.
fn supervisor(bin_dir: &Path) -> Command {
    let program = bin_dir.join("wksupervisor");
    if !nix::unistd::geteuid().is_root() {
        return Command::new(program);
    }
    let mut command = Command::new("unshare");
    command.arg("--net").arg(program);
    command
}
