//! Client that calls the business API through the Unix socket of the api daemon. It needs no network and no `managerToken`.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};
use tonic::transport::Channel;
use wk_proto::api::v1 as pb;
use wk_proto::api::v1::http_client::HttpClient;
use wk_types::Daemon;

use crate::backoff::Backoff;
use crate::limits::MESSAGE_BYTES_MAX;
use crate::neighbour::Neighbour;
use crate::table::TableWatch;

/// Status of an api that is starting or stopping. The request was not carried out.
const UNAVAILABLE: u32 = 503;

/// A request has no answer.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    /// No api accepted the request in time, so it was not carried out.
    #[error("api is out of reach")]
    NotSent,
    /// The api got the request, but no answer came. It may have been carried out or not.
    #[error("outcome is unknown: {0}")]
    UnknownOutcome(String),
}

/// Client of the business API. Cheap to clone.
#[derive(Debug, Clone)]
pub struct ApiHttp(Neighbour);

impl ApiHttp {
    /// Creates a client that finds the api in `table`.
    pub fn new(table: TableWatch) -> Self {
        Self(Neighbour::new(Daemon::Api, table))
    }

    /// Sends a request and returns the response, whatever its status is. Waits while no api is available, or while it starts or stops. A request that
    /// may have been carried out is not repeated.
    ///
    /// # Errors
    /// [`HttpError`], at the latest after `within`.
    ///
    /// # Cancel safety
    /// The request may have been carried out.
    pub async fn call(&self, request: pb::Request, within: Duration) -> Result<pb::Response, HttpError> {
        let until = Instant::now() + within;
        let mut pause = Backoff::default();
        let mut refused = None;
        loop {
            match timeout_at(until, self.0.connect()).await {
                Ok(Ok(channel)) => match self.ask(channel, request.clone(), until).await? {
                    answer if answer.status == UNAVAILABLE => refused = Some(answer),
                    answer => return Ok(answer),
                },
                Ok(Err(err)) => tracing::debug!(%err, "api does not accept"),
                Err(_) => return refused.ok_or(HttpError::NotSent),
            }
            if timeout_at(until, sleep(pause.pause())).await.is_err() {
                return refused.ok_or(HttpError::NotSent);
            }
        }
    }

    async fn ask(&self, channel: Channel, request: pb::Request, until: Instant) -> Result<pb::Response, HttpError> {
        let mut client = HttpClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX).max_encoding_message_size(MESSAGE_BYTES_MAX);
        match timeout_at(until, client.call(request)).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(HttpError::UnknownOutcome(status.message().to_owned())),
            Err(_) => Err(HttpError::UnknownOutcome("no answer in time".to_owned())),
        }
    }
}
