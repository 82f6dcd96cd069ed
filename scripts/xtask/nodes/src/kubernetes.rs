//! Tests the Helm chart under load, on the Kubernetes of `scripts/kubernetes`.
//!
//! The command builds the image, and then runs itself again inside the network of the cluster. Every step begins and
//! ends with three ready pods, so any selection of steps can run.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;
use clap::ValueEnum;
use xtask::build::{Profile, build_programs, target_dir};
use xtask::steps::{Steps, print_status, run_verbose};
use xtask::workspace::{VERSION, root};
use xtask::{chart, deb};

use crate::container::Image;
use crate::release::IMAGE_NAME;

mod api;
mod helm_release;
mod installation;
mod load;
mod pod_logs;
mod pods;
mod rendered;
mod scenario;

use helm_release::HelmRelease;
use installation::Installation;
use scenario::Step;

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Only these steps, in this order; default: all
    steps: Vec<Step>,
    /// Use the programs in this folder, and build none
    #[arg(long, value_name = "FOLDER")]
    programs: Option<PathBuf>,
    /// Give pods and Services only IPv6 addresses
    #[arg(long)]
    ipv6: bool,
    /// Seed for the choice of the pods that are deleted
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Use the cluster and its image in which this command runs (`scripts/kubernetes run`), and write logs there
    #[arg(long, value_name = "FOLDER")]
    inside: Option<PathBuf>,
}

/// Starts a cluster, runs the steps in it, and ends it.
pub(crate) fn run(options: &Options) -> anyhow::Result<()> {
    if let Some(log_dir) = &options.inside {
        return run_steps(options, log_dir);
    }
    let root = root();
    let script = root.join("scripts/kubernetes");
    let _lock = deb::lock_cache("kubernetes")?;
    run_verbose(Command::new(&script).arg("install"))?;
    let bin_dir = options.programs.clone().map_or_else(|| build_programs(&root, Profile::Dev, &[]), Ok)?;
    let work_dir = tempfile::tempdir()?;
    let image = work_dir.path().join("image.tar");
    print_status("building the container image");
    Image::build(&root, &bin_dir)?.save(&image, &format!("{IMAGE_NAME}:{VERSION}"))?;
    let log_dir = if options.ipv6 { "test-logs/kubernetes-ipv6-pods" } else { "test-logs/kubernetes-pods" };
    let log_dir = std::path::absolute(target_dir(&root).join(log_dir))?;
    let mut command = Command::new(&script);
    command.env("WK_KUBE_IPV6", options.ipv6.to_string());
    command.arg("with").arg(image).arg(std::env::current_exe()?).args(std::env::args_os().skip(1));
    run_verbose(command.arg("--inside").arg(log_dir))
}

fn run_steps(options: &Options, log_dir: &Path) -> anyhow::Result<()> {
    let work_dir = tempfile::tempdir()?;
    let package = work_dir.path().join(chart::PACKAGE_NAME);
    chart::pack(&package)?;
    let release = HelmRelease::new(package, options.ipv6);
    let selected = if options.steps.is_empty() { Step::value_variants() } else { &options.steps };
    let mut steps = Steps::default();
    let mut healthy = None;
    for step in selected {
        let name = step.to_possible_value().context("the step has no name")?;
        steps.run(name.get_name(), || {
            // A failed step may leave anything behind, so the next one gets a new installation.
            let outcome =
                healthy.take().map_or_else(|| Installation::new(&release), Ok).and_then(|mut installation| {
                    step.run(&mut installation, options.seed)?;
                    healthy = Some(installation);
                    Ok(())
                });
            outcome.map_err(|err| anyhow::anyhow!("{err:#}\n{}", pods::describe()))
        });
    }
    pod_logs::copy_to(log_dir)?;
    print_status(&format!("the logs of all pods are in {}", log_dir.display()));
    steps.finish()
}
