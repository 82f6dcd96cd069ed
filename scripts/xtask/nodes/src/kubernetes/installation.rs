//! An installed release with the messages that it has acknowledged. Runs actions under load, and checks the guarantees
//! after each.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::Context;
use xtask::steps::print_status;

use super::api::Api;
use super::helm_release::{HelmRelease, secret, service_address};
use super::history::{self, Message};
use super::load::{self, Load};
use super::pods::{self, NAME};

/// Number of pods before and after each step.
pub(super) const REPLICAS: usize = 3;

#[derive(Debug)]
pub(super) struct Installation<'a> {
    pub(super) release: &'a HelmRelease,
    pub(super) load: Load,
    pub(super) acknowledged: Vec<Message>,
    runs: usize,
}

impl<'a> Installation<'a> {
    /// Installs the chart with empty volumes.
    pub(super) fn new(release: &'a HelmRelease) -> anyhow::Result<Self> {
        let start = Instant::now();
        release.install(&[])?;
        pods::wait_ready(REPLICAS)?;
        print_status(&format!("        installed and ready after {:.0?}", start.elapsed()));
        let load = find_services()?;
        load.prepare()?;
        pods::wait_one_cluster(REPLICAS)?;
        Ok(Self { release, load, acknowledged: Vec::new(), runs: 0 })
    }

    /// Runs an action under load, until `replicas` pods form one cluster. Then each pod must have every message that
    /// was ever acknowledged, once. Returns the longest pause of a sender.
    pub(super) fn under_load(
        &mut self,
        name: &str,
        replicas: usize,
        action: impl FnOnce() -> anyhow::Result<()>,
    ) -> anyhow::Result<Duration> {
        self.runs += 1;
        let start = Instant::now();
        let outcome = self.load.during(self.runs, || action().and_then(|()| pods::wait_one_cluster(replicas)));
        let report = outcome.context(name.to_owned())?;
        let (pause, count) = (report.longest_pause, report.acknowledged.len());
        print_status(&format!(
            "        {name}: longest pause {:.1} s, {count} messages in {:.0?}\n          {}",
            pause.length.as_secs_f64(),
            start.elapsed(),
            pause.details
        ));
        self.acknowledged.extend(report.acknowledged);
        for pod in pods::list()? {
            let stored = load::stored_messages(&Api { host: pod.address, ..self.load.api.clone() });
            let outcome = stored.and_then(|stored| history::compare(&self.acknowledged, &stored));
            outcome.with_context(|| format!("{name}: history of {}", pod.name))?;
        }
        Ok(pause.length)
    }
}

/// Reads the addresses and the token of the present release.
pub(super) fn find_services() -> anyhow::Result<Load> {
    let api = Api { host: service_address(&format!("{NAME}-api"))?, token: secret("managerToken")? };
    Ok(Load { api, gateway: SocketAddr::new(service_address(NAME)?.parse()?, 5100) })
}
