//! Client that calls the business API through the Unix socket of the api daemon. It needs no network and no
//! `managerToken`.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};
use tonic::transport::Channel;
use wk_proto::api::v1 as pb;
use wk_proto::api::v1::http_client::HttpClient;
use wk_types::Daemon;

use crate::limits::{MESSAGE_BYTES_MAX, RECONNECT_BACKOFF};
use crate::local_daemon::LocalDaemon;
use crate::table::NodeTableWatch;

/// Status of an api that is starting or stopping. The request was not carried out.
const UNAVAILABLE: u32 = 503;

/// A request has no response.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    /// No api accepted the request in time, so it was not carried out.
    #[error("api is out of reach")]
    NotSent,
    /// The api got the request, but no response came. It may have been carried out or not.
    #[error("outcome is unknown: {0}")]
    UnknownOutcome(String),
}

/// Client of the business API. Cheap to clone.
#[derive(Debug, Clone)]
pub struct ApiHttpClient(LocalDaemon);

impl ApiHttpClient {
    /// Creates a client that finds the api in `table`.
    pub fn new(table: NodeTableWatch) -> Self {
        Self(LocalDaemon::new(Daemon::Api, table))
    }

    /// Sends a request and returns the response, whatever its status is. Waits while no api is available, or while it
    /// starts or stops. A request that may have been carried out is not repeated.
    ///
    /// # Errors
    /// [`HttpError`], at the latest after `timeout`.
    ///
    /// # Cancel safety
    /// The request may have been carried out.
    pub async fn call(&self, request: pb::Request, timeout: Duration) -> Result<pb::Response, HttpError> {
        let deadline = Instant::now() + timeout;
        let mut backoff = RECONNECT_BACKOFF;
        let mut last_unavailable = None;
        loop {
            match timeout_at(deadline, self.0.connect()).await {
                Ok(Ok(channel)) => match self.call_once(channel, request.clone(), deadline).await? {
                    response if response.status == UNAVAILABLE => last_unavailable = Some(response),
                    response => return Ok(response),
                },
                Ok(Err(err)) => tracing::debug!(%err, "api does not accept"),
                Err(_) => return last_unavailable.ok_or(HttpError::NotSent),
            }
            if timeout_at(deadline, sleep(backoff.next_delay())).await.is_err() {
                return last_unavailable.ok_or(HttpError::NotSent);
            }
        }
    }

    async fn call_once(
        &self,
        channel: Channel,
        request: pb::Request,
        deadline: Instant,
    ) -> Result<pb::Response, HttpError> {
        let mut client = HttpClient::new(channel)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        match timeout_at(deadline, client.call(request)).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(HttpError::UnknownOutcome(status.message().to_owned())),
            Err(_) => Err(HttpError::UnknownOutcome("no answer in time".to_owned())),
        }
    }
}
