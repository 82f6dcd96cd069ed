//! Client of this node's HTTP API, used to carry out requests from plugins. The API treats a message from a plugin like
//! one from a backend.

use std::time::Duration;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::Instant;
use wk_proto::api::v1 as pb;
use wk_rpc::http::{ApiHttpClient, HttpError};

use crate::limits::RESPONSE_TIMEOUT;
use crate::requests::RequestError;

/// Error response of the API.
#[derive(Deserialize)]
struct ErrorBody {
    msg: String,
}

/// Client of the API. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct NodeApi(pub(crate) ApiHttpClient);

impl NodeApi {
    /// Sends a POST request, which must be idempotent. It is retried if the outcome is unknown, for example because the
    /// api process has ended.
    pub(crate) async fn post<T: DeserializeOwned>(&self, path: &str, body: &Value) -> Result<T, RequestError> {
        parse_response(&self.call("POST", path, body.to_string()).await?)
    }

    /// Like [`Self::post`], but returns `None` for the status 409.
    pub(crate) async fn post_unless_conflict<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &Value,
    ) -> Result<Option<T>, RequestError> {
        let response = self.call("POST", path, body.to_string()).await?;
        if response.status == 409 { Ok(None) } else { parse_response(&response).map(Some) }
    }

    /// Sends a GET request.
    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, RequestError> {
        parse_response(&self.call("GET", path, String::new()).await?)
    }

    /// Sends any request, and returns the response whatever its status is. The request may not be idempotent, so it is
    /// not repeated if the outcome is unknown.
    pub(crate) async fn call_once(&self, request: pb::Request) -> Result<pb::Response, RequestError> {
        self.0.call(request, RESPONSE_TIMEOUT).await.map_err(|err| RequestError::new(err.to_string()))
    }

    async fn call(&self, method: &str, target: &str, body: String) -> Result<pb::Response, RequestError> {
        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        let request =
            pb::Request { method: method.into(), target: target.into(), headers: Vec::new(), body: body.into() };
        loop {
            match self.0.call(request.clone(), deadline.saturating_duration_since(Instant::now())).await {
                Err(HttpError::UnknownOutcome(reason)) if Instant::now() < deadline => {
                    tracing::debug!(target, reason, "retrying a plugin's request");
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
                result => return result.map_err(|err| RequestError::new(err.to_string())),
            }
        }
    }
}

fn parse_response<T: DeserializeOwned>(response: &pb::Response) -> Result<T, RequestError> {
    if response.status != 200 {
        let text = serde_json::from_slice::<ErrorBody>(&response.body).map(|error_body| error_body.msg);
        return Err(RequestError::new(text.unwrap_or_else(|_| format!("the API answers {}", response.status))));
    }
    serde_json::from_slice(&response.body).map_err(|err| RequestError::new(format!("the API's answer: {err}")))
}
