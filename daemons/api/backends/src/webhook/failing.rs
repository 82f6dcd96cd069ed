//! Saves failing endpoints in a file, so that the next process knows how long they have been failing.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use tokio::task::spawn_blocking;
use wk_business::saved;

use super::endpoint::{Endpoint, Health};
use super::operate::shown;

/// Content of the file.
#[derive(Debug)]
pub(super) struct Failing {
    file: PathBuf,
    /// The key is the endpoint's name and address, so that an endpoint with a new address starts as healthy.
    known: BTreeMap<String, Health>,
}

fn key(endpoint: &Endpoint) -> String {
    format!("{} {}", endpoint.name(), shown(&endpoint.settings.address))
}

impl Failing {
    /// Reads the file, and sets the health of the endpoints.
    pub(super) async fn resume(file: PathBuf, endpoints: &[Arc<Endpoint>]) -> Self {
        let path = file.clone();
        let known: BTreeMap<String, Health> = spawn_blocking(move || saved::read(&path)).await.ok().flatten().unwrap_or_default();
        for endpoint in endpoints {
            if let Some(before) = known.get(&key(endpoint)) {
                endpoint.resume(before.clone());
            }
        }
        Self { file, known }
    }

    /// Writes the file when the health has changed.
    pub(super) async fn keep(&mut self, endpoints: &[Arc<Endpoint>]) {
        let now: BTreeMap<String, Health> =
            endpoints.iter().map(|endpoint| (key(endpoint), endpoint.health())).filter(|(_, health)| health.failing_since_ms > 0).collect();
        if now == self.known {
            return;
        }
        let (file, written) = (self.file.clone(), now.clone());
        match spawn_blocking(move || saved::write(&file, &written)).await {
            Ok(Ok(())) => self.known = now,
            // The next call tries again.
            failed => tracing::debug!(?failed, "cannot save the list of failing webhook endpoints"),
        }
    }
}
