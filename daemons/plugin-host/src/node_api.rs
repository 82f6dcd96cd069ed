//! Client of this node's HTTP API, used to carry out requests from plugins. The API treats a message from a plugin like one from a backend.

use std::time::Duration;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::Instant;
use wk_proto::api::v1 as pb;
use wk_rpc::http::{ApiHttp, HttpError};

use crate::limits::ANSWER_WITHIN;
use crate::requests::Refusal;

/// Error response of the API.
#[derive(Deserialize)]
struct Error {
    msg: String,
}

/// Client of the API. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct NodeApi(pub(crate) ApiHttp);

impl NodeApi {
    /// Sends a POST request, which must be idempotent. It is retried if the outcome is unknown, for example because the api process has ended.
    pub(crate) async fn post<T: DeserializeOwned>(&self, path: &str, body: &Value) -> Result<T, Refusal> {
        self.ask("POST", path, body.to_string()).await
    }

    /// Sends a GET request.
    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, Refusal> {
        self.ask("GET", path, String::new()).await
    }

    async fn ask<T: DeserializeOwned>(&self, method: &str, target: &str, body: String) -> Result<T, Refusal> {
        let until = Instant::now() + ANSWER_WITHIN;
        let request = pb::Request { method: method.into(), target: target.into(), headers: Vec::new(), body: body.into() };
        let response = loop {
            match self.0.call(request.clone(), until.saturating_duration_since(Instant::now())).await {
                Err(HttpError::UnknownOutcome(why)) if Instant::now() < until => {
                    tracing::debug!(target, why, "a plugin's request is repeated");
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
                answered => break answered.map_err(|err| Refusal::error(err.to_string()))?,
            }
        };
        if response.status != 200 {
            let text = serde_json::from_slice::<Error>(&response.body).map(|error| error.msg);
            return Err(Refusal::error(text.unwrap_or_else(|_| format!("the API answers {}", response.status))));
        }
        serde_json::from_slice(&response.body).map_err(|err| Refusal::error(format!("the API's answer: {err}")))
    }
}
