//! Packs the Helm chart, and checks it without Kubernetes. The checks use the package, as users do.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};
use serde_json::Value;

use crate::archive::tar;
use crate::build::{Profile, build_programs};
use crate::steps::{Steps, run_quiet, stdout_of};
use crate::workspace::{VERSION, root};

mod check_hook;
mod pod_settings;
mod quorum_hook;
mod values;

/// File name of the packed chart, as `helm package` would choose it.
pub const PACKAGE_NAME: &str = concat!("wukongim-", env!("CARGO_PKG_VERSION"), ".tgz");
/// Values that turn on every optional object.
pub const ALL_OPTIONS: &str = "scripts/helm/all-options.yaml";
const OPTIONAL_KINDS: [&str; 4] = ["Ingress", "NetworkPolicy", "PrometheusRule", "ServiceMonitor"];

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Use the programs in this folder, and build none
    #[arg(long, value_name = "FOLDER")]
    programs: Option<PathBuf>,
}

/// Rendered objects of a release.
#[derive(Debug)]
struct Manifests(Vec<Value>);

impl Manifests {
    /// Lints the chart with these arguments for Helm, and renders it.
    fn render(package: &Path, args: &[&str]) -> anyhow::Result<Self> {
        stdout_of(helm().args(["lint", "--strict"]).arg(package).args(args))?;
        Self::template(package, args)
    }

    /// Renders the chart. Unlike the linter, this takes `--is-upgrade`.
    fn template(package: &Path, args: &[&str]) -> anyhow::Result<Self> {
        let text = stdout_of(helm().args(["template", "chat", "--namespace", "im"]).arg(package).args(args))?;
        Ok(Self(serde_saphyr::from_multiple(&text).context("read the output of helm template")?))
    }

    fn with_replicas(package: &Path, replicas: u32) -> anyhow::Result<Self> {
        Self::render(package, &["--set", &format!("replicas={replicas}")])
    }

    fn with_all_options(package: &Path) -> anyhow::Result<Self> {
        let rules = "metrics.rules=docs/prometheus/wukongim.rules.yml";
        Self::render(package, &["--values", ALL_OPTIONS, "--set-file", rules])
    }

    /// First object of this kind.
    fn object(&self, kind: &str) -> anyhow::Result<&Value> {
        self.0.iter().find(|object| object["kind"] == kind).with_context(|| format!("there is no {kind}"))
    }

    fn config_text(&self) -> anyhow::Result<&str> {
        self.object("ConfigMap")?["data"]["wk.yaml"].as_str().context("the ConfigMap has no wk.yaml")
    }

    /// Checks the settings of each pod of the StatefulSet.
    fn check_nodes(&self, bin_dir: &Path) -> anyhow::Result<()> {
        let set = self.object("StatefulSet")?;
        let config = self.config_text()?;
        let name = set["metadata"]["name"].as_str().context("the StatefulSet has no name")?;
        (0..set["spec"]["replicas"].as_u64().context("the StatefulSet has no size")?).try_for_each(|ordinal| {
            pod_settings::check(bin_dir, &format!("{name}-{ordinal}"), &set["spec"]["template"]["spec"], config)
        })
    }
}

/// Runs all checks.
pub fn run(options: &Options) -> anyhow::Result<()> {
    run_quiet(helm().arg("version")).context("Helm is missing. This installs it: eval \"$(scripts/helm/install)\"")?;
    let bin_dir = options.programs.clone().map_or_else(|| build_programs(&root(), Profile::Dev, &[]), Ok)?;
    let work_dir = tempfile::tempdir()?;
    let package = work_dir.path().join(PACKAGE_NAME);
    pack(&package)?;
    let mut steps = Steps::default();
    for replicas in [1, 2, 3, 5, 16] {
        steps.run(&format!("replicas={replicas}"), || {
            Manifests::with_replicas(&package, replicas)?.check_nodes(&bin_dir)
        });
    }
    steps.run("every optional object", || {
        let manifests = Manifests::with_all_options(&package)?;
        OPTIONAL_KINDS.iter().try_for_each(|kind| manifests.object(kind).map(drop))?;
        ensure!(manifests.object("Secret").is_err(), "a Secret is generated in spite of existingSecret");
        manifests.check_nodes(&bin_dir)
    });
    steps.run("a restore starts no node", || {
        let manifests = Manifests::render(&package, &["--set", "restore=true"])?;
        ensure!(manifests.object("StatefulSet").is_err(), "there is a StatefulSet");
        pod_settings::check(&bin_dir, "restore", &manifests.object("Pod")?["spec"], manifests.config_text()?)
    });
    steps.run("scaling from 3 to 16 restarts no pod", || {
        let mut templates = BTreeSet::new();
        for replicas in [3, 4, 5, 16] {
            let manifests = Manifests::with_replicas(&package, replicas)?;
            templates.insert(manifests.object("StatefulSet")?["spec"]["template"].to_string());
        }
        ensure!(templates.len() == 1, "the template of the pods depends on their number");
        Ok(())
    });
    steps.run("an upgrade is refused while only some pods are ready", || {
        let hook = |args| Manifests::render(&package, args).map(|all| all.0.into_iter().find(quorum_hook::is_hook));
        ensure!(hook(&["--set", "allowUnreadyPods=true"])?.is_none(), "the override has no effect");
        quorum_hook::check(&hook(&["--set", "replicas=3"])?.context("there is no hook")?)
    });
    steps.run("an upgrade is refused if the new pods would refuse their settings", || {
        check_hook::check(&package, &bin_dir)
    });
    steps.run("tokens are required unless a value says otherwise", || values::tokens(&package));
    steps.run("hooks fit quotas and policies", || values::hooks(&package));
    steps.run("only the first pod makes backups, and only if asked", || values::backup(&package));
    steps.run("a tag may be a number", || values::numeric_tag(&package));
    steps.run("ipv6 applies to all listeners", || values::ipv6(&package));
    steps.run("Prometheus tells webhooks and releases apart", || values::metrics(&package));
    steps.run("other sizes are refused", || {
        for replicas in [0, 17] {
            ensure!(Manifests::with_replicas(&package, replicas).is_err(), "{replicas} pods are accepted");
        }
        Ok(())
    });
    steps.finish()
}

/// Writes the packed chart. It is a plain archive, so a release can be made without Helm.
pub fn pack(package: &Path) -> anyhow::Result<()> {
    let charts = root().join("scripts/helm");
    let chart: Value = serde_saphyr::from_str(&fs::read_to_string(charts.join("wukongim/Chart.yaml"))?)?;
    ensure!(
        chart["version"] == VERSION && chart["appVersion"] == VERSION,
        "set version and appVersion in scripts/helm/wukongim/Chart.yaml to {VERSION}"
    );
    tar(&charts, &["wukongim"], package)
}

fn helm() -> Command {
    let mut command = Command::new("helm");
    command.current_dir(root());
    command
}
