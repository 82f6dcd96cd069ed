//! Lets operators inspect and manage webhook endpoints with `wkctl webhooks`.
//!
//! [`service`] implements the gRPC calls. [`resend`] builds the requests that resend dead letters (events that were
//! given up). Both reach the endpoints through the trait [`Endpoints`].

mod offline_dead_letters;
mod resend;
mod service;

use bytes::Bytes;
use wk_journal::Failure;
use wk_proto::api::v1 as pb;
use wk_rpc::CallError;

pub use service::EndpointService;

/// The configured endpoints.
#[tonic::async_trait]
pub trait Endpoints: Send + Sync + 'static {
    /// Names of the endpoints, in the order of the configuration.
    fn names(&self) -> Vec<String>;

    /// State of all endpoints. The caller fills in `dead`.
    ///
    /// # Errors
    /// The journal or the spool could not be asked.
    async fn list(&self) -> Result<Vec<pb::Endpoint>, CallError>;

    /// Sends one signed request without a retry. `for_agent`: use the address for agent channels.
    ///
    /// # Errors
    /// [`Failure`] with the endpoint's response.
    async fn send(&self, name: &str, event: &str, body: Bytes, for_agent: bool) -> Result<(), Failure>;

    /// Latest requests to an endpoint, newest first.
    fn deliveries(&self, name: &str) -> Vec<pb::Delivery>;

    /// Skips all events that wait for an endpoint.
    ///
    /// # Errors
    /// The cursors could not be moved.
    async fn skip(&self, name: &str) -> Result<pb::SkipReply, CallError>;

    /// Sends all messages since `from_ms` once more, while new messages are still sent as usual. Returns when the
    /// replay has started.
    ///
    /// # Errors
    /// The journal could not be read.
    async fn replay(&self, name: &str, from_ms: u64) -> Result<pb::ReplayReply, CallError>;
}

#[cfg(test)]
mod tests;
