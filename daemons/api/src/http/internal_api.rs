//! The business API for other processes of the node (`proto/wk/api/v1/api.proto`). Their requests are handled like
//! those from the network, but need no token.

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::{HeaderName, HeaderValue, Request};
use tokio_util::task::TaskTracker;
use tonic::{Response, Status};
use tower::ServiceExt as _;
use wk_proto::api::v1 as pb;
use wk_proto::api::v1::http_server::{Http, HttpServer};
use wk_proto::cluster::v1::Code;
use wk_rpc::limits::MESSAGE_BYTES_MAX;
use wk_rpc::status::with_code;

use crate::http::auth::InternalRequest;
use crate::limits::INTERNAL_HEADERS_BYTES;

/// The gRPC service. Cheap to clone.
#[derive(Debug, Clone)]
pub struct InternalApi {
    router: Router,
    calls: TaskTracker,
}

impl InternalApi {
    /// Creates a service that passes requests to `router`.
    pub fn new(router: Router) -> Self {
        Self { router, calls: TaskTracker::new() }
    }

    /// Creates the service for the link socket.
    pub fn into_service(self) -> HttpServer<Self> {
        HttpServer::new(self).max_decoding_message_size(MESSAGE_BYTES_MAX).max_encoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Waits for the requests in flight. New ones are already answered with 503 at this point.
    pub async fn drain(&self) {
        self.calls.close();
        self.calls.wait().await;
    }
}

#[tonic::async_trait]
impl Http for InternalApi {
    async fn call(&self, request: tonic::Request<pb::Request>) -> Result<Response<pb::Response>, Status> {
        let request = to_http_request(request.into_inner())?;
        self.calls.track_future(dispatch(self.router.clone(), request)).await.map(Response::new)
    }
}

fn to_http_request(request: pb::Request) -> Result<Request<Body>, Status> {
    let mut builder = Request::builder().method(request.method.as_str()).uri(request.target).extension(InternalRequest);
    for header in request.headers {
        builder = builder.header(header.name, header.value);
    }
    // The middleware uses this header to limit the memory of bodies.
    builder = builder.header(axum::http::header::CONTENT_LENGTH, request.body.len());
    builder.body(Body::from(request.body)).map_err(|err| with_code(Code::Rejected, err.to_string()))
}

async fn dispatch(router: Router, request: Request<Body>) -> Result<pb::Response, Status> {
    let (head, body) = match router.oneshot(request).await {
        Ok(response) => response.into_parts(),
        Err(never) => match never {},
    };
    let body = to_bytes(body, MESSAGE_BYTES_MAX - INTERNAL_HEADERS_BYTES)
        .await
        .map_err(|err| with_code(Code::TooLarge, format!("answer: {err}")))?;
    Ok(pb::Response {
        status: head.status.as_u16().into(),
        headers: head.headers.iter().map(to_header).collect(),
        body,
    })
}

fn to_header((name, value): (&HeaderName, &HeaderValue)) -> pb::Header {
    pb::Header { name: name.to_string(), value: value.as_bytes().to_vec() }
}
