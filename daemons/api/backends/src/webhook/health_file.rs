//! Saves failing endpoints in a file, so that the next process knows how long they have been failing.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use tokio::task::spawn_blocking;
use wk_business::infra::state_file;

use super::admin::display_address;
use super::endpoint::{Endpoint, Health};

/// Content of the file.
#[derive(Debug)]
pub(super) struct HealthFile {
    path: PathBuf,
    /// The key is the endpoint's name and address, so that an endpoint with a new address starts as healthy.
    saved_health: BTreeMap<String, Health>,
}

fn endpoint_key(endpoint: &Endpoint) -> String {
    format!("{} {}", endpoint.name(), display_address(&endpoint.settings.address))
}

impl HealthFile {
    /// Reads the file, and sets the health of the endpoints.
    pub(super) async fn load(file_path: PathBuf, endpoints: &[Arc<Endpoint>]) -> Self {
        let path = file_path.clone();
        let saved_health: BTreeMap<String, Health> =
            spawn_blocking(move || state_file::read(&path)).await.ok().flatten().unwrap_or_default();
        for endpoint in endpoints {
            if let Some(previous) = saved_health.get(&endpoint_key(endpoint)) {
                endpoint.restore_health(previous.clone());
            }
        }
        Self { path: file_path, saved_health }
    }

    /// Writes the file when the health has changed.
    pub(super) async fn save_if_changed(&mut self, endpoints: &[Arc<Endpoint>]) {
        let current: BTreeMap<String, Health> = endpoints
            .iter()
            .map(|endpoint| (endpoint_key(endpoint), endpoint.health()))
            .filter(|(_, health)| health.failing_since_ms > 0)
            .collect();
        if current == self.saved_health {
            return;
        }
        let path = self.path.clone();
        let snapshot = current.clone();
        match spawn_blocking(move || state_file::write(&path, &snapshot)).await {
            Ok(Ok(())) => self.saved_health = current,
            // The next call tries again.
            failed => tracing::debug!(?failed, "cannot save the list of failing webhook endpoints"),
        }
    }
}
