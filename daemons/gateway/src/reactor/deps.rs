//! Dependencies of the reactors.

use std::sync::Arc;

use wk_rpc::IdAllocator;

use super::control::EventHandler;
use super::tls::TlsConfigs;
use crate::config::Settings;
use crate::messages::SharedState;
use crate::metrics::Metrics;

/// Dependencies of every reactor.
#[derive(Debug, Clone)]
pub struct ReactorDeps {
    pub settings: Arc<Settings>,
    /// State shared with the hubs.
    pub shared: Arc<SharedState>,
    pub metrics: Metrics,
    /// Receives the events of all reactors.
    pub hub: Arc<dyn EventHandler>,
    /// Message ids for SENDs.
    pub id_allocator: IdAllocator,
    /// Certificates of the TLS listeners; `None`: there are no TLS listeners.
    pub tls_configs: Option<TlsConfigs>,
}
