//! `/chatdemo/ws`: relays the page's WebSocket to the gateway, for pages that can reach only the demo's port, for
//! example behind a proxy with TLS.
//!
//! The gateway's own port may not be public, so the relay serves only users of the session: the first message has to
//! log in one of them. The gateway accepts no second login on a connection.

use std::io;
use std::net::SocketAddr;

use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use futures_util::{SinkExt as _, StreamExt as _};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_tungstenite::tungstenite::{Error, Message};
use tokio_tungstenite::{WebSocketStream, client_async_with_config};
use wk_types::demo::parse_session;

use super::websocket::{PageSocket, accept_upgrade};
use super::{Demo, DemoUser};
use crate::limits::{DEMO_DIAL_DEADLINE, DEMO_RELAY_IDLE_TIMEOUT};

type GatewaySocket = WebSocketStream<TcpStream>;

/// Accepts the page's WebSocket and opens one to the gateway.
pub(super) async fn open(State(demo): State<Demo>, user: DemoUser, mut request: Request) -> Response {
    let (response, page_socket) = match accept_upgrade(&mut request) {
        Ok(upgrade) => upgrade,
        Err(status) => return status.into_response(),
    };
    let Ok(permit) = demo.relay_permits.clone().try_acquire_owned() else {
        return StatusCode::TOO_MANY_REQUESTS.into_response();
    };
    let gateway_socket =
        match timeout(DEMO_DIAL_DEADLINE, dial(demo.config.gateway, demo.config.needs_proxy_header)).await {
            Ok(Ok(gateway_socket)) => gateway_socket,
            failure => {
                tracing::warn!(err = ?failure.err(), "the demo cannot connect to the gateway");
                return StatusCode::BAD_GATEWAY.into_response();
            }
        };
    let stop = demo.stop.clone();
    demo.tasks.spawn(async move {
        let _permit = permit;
        let relayed = async { relay(page_socket.await?, gateway_socket, &user.session_id).await };
        if let Some(Err(err)) = stop.run_until_cancelled(relayed).await {
            tracing::debug!(%err, "a relayed connection of the demo ended");
        }
    });
    response
}

async fn dial(gateway_addr: SocketAddr, use_proxy_header: bool) -> Result<GatewaySocket, Error> {
    let mut stream = TcpStream::connect(gateway_addr).await?;
    stream.set_nodelay(true)?;
    if use_proxy_header {
        stream.write_all(b"PROXY UNKNOWN\r\n").await?;
    }
    Ok(client_async_with_config(format!("ws://{gateway_addr}/"), stream, None).await?.0)
}

/// Relays messages in both directions until one side closes the connection, or the page is idle for too long.
async fn relay(mut page_socket: PageSocket, mut gateway_socket: GatewaySocket, session_id: &str) -> Result<(), Error> {
    let first = timeout(DEMO_DIAL_DEADLINE, page_socket.next()).await.ok().flatten().transpose()?;
    let Some(login) = first.and_then(|first| checked_login(&first, session_id)) else {
        return page_socket.close(None).await;
    };
    gateway_socket.send(login).await?;
    loop {
        // Cancel-safe: a message that was not returned stays in its stream.
        let (message, from_page) = tokio::select! {
            message = timeout(DEMO_RELAY_IDLE_TIMEOUT, page_socket.next()) => (message, true),
            message = gateway_socket.next() => (Ok(message), false),
        };
        let Ok(Some(message)) = message else { break };
        match (message?, from_page) {
            (Message::Ping(_) | Message::Pong(_), _) => {}
            (Message::Close(_), _) => break,
            (message, true) => {
                timeout(DEMO_RELAY_IDLE_TIMEOUT, gateway_socket.send(message)).await.map_err(io::Error::from)??
            }
            (message, false) => {
                timeout(DEMO_RELAY_IDLE_TIMEOUT, page_socket.send(message)).await.map_err(io::Error::from)??
            }
        }
    }
    let (page_closed, gateway_closed) = tokio::join!(page_socket.close(None), gateway_socket.close(None));
    page_closed.and(gateway_closed)
}

/// Returns the message if it is a `connect` of a user of this session. It is serialized again, which drops duplicate
/// fields, so the gateway sees only what was checked.
fn checked_login(message: &Message, session_id: &str) -> Option<Message> {
    let Message::Text(text) = message else { return None };
    let request: serde_json::Value = serde_json::from_str(text).ok()?;
    let uid = request.get("params")?.get("uid")?.as_str()?;
    if request.get("method")? != "connect" || parse_session(uid) != Some(session_id) {
        return None;
    }
    Some(Message::text(request.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_users_of_the_session_can_log_in() {
        let session_id = "0123456789ab";
        let check = |text: &str| checked_login(&Message::text(text), session_id);
        let duplicate_uid = r#"{"method":"connect","params":{"uid":"ann","uid":"demo-ann-0123456789ab"}}"#;
        assert_eq!(
            check(duplicate_uid),
            Some(Message::text(r#"{"method":"connect","params":{"uid":"demo-ann-0123456789ab"}}"#))
        );
        for text in [
            r#"{"method":"connect","id":"1","params":{"uid":"ann"}}"#,
            r#"{"method":"connect","id":"1","params":{"uid":"demo-ann-ba9876543210"}}"#,
            r#"{"method":"connect","id":"1","params":{"uid":"demo-ann-0123456789ab"}}{"method":"connect","params":{"uid":"ann"}}"#,
            r#"{"method":"ping"}"#,
            "",
        ] {
            assert_eq!(check(text), None, "{text}");
        }
        assert_eq!(checked_login(&Message::binary(&b"{}"[..]), session_id), None);
    }
}
