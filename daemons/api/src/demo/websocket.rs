//! Accepts WebSockets on the demo's port.

use std::io;

use axum::extract::Request;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};

use crate::limits::DEMO_FRAME_BYTES_MAX;

/// Server side of a WebSocket to the demo page.
pub(super) type PageSocket = WebSocketStream<TokioIo<Upgraded>>;

/// Returns the answer to a request for a WebSocket, and a future with the socket, which is ready after the answer was
/// sent.
///
/// # Errors
/// Status for a request that does not ask for a WebSocket.
pub(super) fn accept_upgrade(
    request: &mut Request,
) -> Result<(Response, impl Future<Output = io::Result<PageSocket>> + Send + use<>), StatusCode> {
    let key = request.headers().get(header::SEC_WEBSOCKET_KEY).ok_or(StatusCode::UPGRADE_REQUIRED)?;
    let accept = HeaderValue::try_from(derive_accept_key(key.as_bytes())).map_err(|_| StatusCode::BAD_REQUEST)?;
    let upgraded = hyper::upgrade::on(request);
    let socket = async move {
        let socket = TokioIo::new(upgraded.await.map_err(io::Error::other)?);
        Ok(WebSocketStream::from_raw_socket(socket, Role::Server, Some(socket_config())).await)
    };
    let headers = [
        (header::CONNECTION, HeaderValue::from_static("upgrade")),
        (header::UPGRADE, HeaderValue::from_static("websocket")),
        (header::SEC_WEBSOCKET_ACCEPT, accept),
    ];
    Ok(((StatusCode::SWITCHING_PROTOCOLS, headers).into_response(), socket))
}

fn socket_config() -> WebSocketConfig {
    WebSocketConfig::default().max_message_size(Some(DEMO_FRAME_BYTES_MAX)).max_frame_size(Some(DEMO_FRAME_BYTES_MAX))
}
