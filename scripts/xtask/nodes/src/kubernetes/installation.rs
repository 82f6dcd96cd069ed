//! An installed release with the messages that it has acknowledged. Runs actions under load, and checks the guarantees
//! after each.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::Context;
use wk_testkit::load::Recording;
use xtask::steps::print_status;

use super::api::Api;
use super::helm_release::{HelmRelease, secret, service_address};
use super::load;
use super::load::Services;
use super::pods::{self, NAME};

/// Number of pods before and after each step.
pub(super) const REPLICAS: usize = 3;

#[derive(Debug)]
pub(super) struct Installation<'a> {
    pub(super) release: &'a HelmRelease,
    pub(super) services: Services,
    /// Runs of the load whose messages must be stored.
    pub(super) recordings: Vec<Recording>,
    runs: usize,
}

impl<'a> Installation<'a> {
    /// Installs the chart with empty volumes.
    pub(super) fn new(release: &'a HelmRelease) -> anyhow::Result<Self> {
        let start = Instant::now();
        release.install(&[])?;
        pods::wait_ready(REPLICAS)?;
        print_status(&format!("        installed and ready after {:.0?}", start.elapsed()));
        let services = find_services()?;
        pods::wait_one_cluster(REPLICAS)?;
        Ok(Self { release, services, recordings: Vec::new(), runs: 0 })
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
        let outcome =
            self.services.record_during(self.runs, || action().and_then(|()| pods::wait_one_cluster(replicas)));
        let recording = outcome.context(name.to_owned())?;
        let pause = load::longest_pause(&recording);
        let count = recording.acked_count();
        print_status(&format!(
            "        {name}: longest pause {:.1} s, {count} messages in {:.0?}\n          {}",
            pause.length.as_secs_f64(),
            start.elapsed(),
            pause.details
        ));
        self.recordings.push(recording);
        for pod in pods::list()? {
            let api = Api { host: pod.address, ..self.services.api.clone() };
            load::check_histories(&self.recordings, &api)
                .with_context(|| format!("{name}: history of {}", pod.name))?;
        }
        Ok(pause.length)
    }
}

/// Reads the addresses and the token of the present release.
pub(super) fn find_services() -> anyhow::Result<Services> {
    let api = Api { host: service_address(&format!("{NAME}-api"))?, token: secret("managerToken")? };
    Ok(Services { api, gateway: SocketAddr::new(service_address(NAME)?.parse()?, 5100) })
}
