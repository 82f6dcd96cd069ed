//! `/chatdemo/ws`: relays the page's WebSocket to the gateway, for pages that can reach only the demo's port, for example behind a proxy with TLS.
//!
//! The gateway's own port may not be public, so the relay serves only users of the session: the first message has to log in one of them. The
//! gateway accepts no second login on a connection.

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
use wk_types::demo::session;

use super::socket::{PageSocket, take};
use super::{Demo, Person};
use crate::limits::{DEMO_DIAL_DEADLINE, DEMO_RELAY_IDLE};

type Gateway = WebSocketStream<TcpStream>;

/// Accepts the page's WebSocket and opens one to the gateway.
pub(super) async fn open(State(demo): State<Demo>, person: Person, mut request: Request) -> Response {
    let (answer, page) = match take(&mut request) {
        Ok(taken) => taken,
        Err(refused) => return refused.into_response(),
    };
    let Ok(room) = demo.relays.clone().try_acquire_owned() else { return StatusCode::TOO_MANY_REQUESTS.into_response() };
    let gateway = match timeout(DEMO_DIAL_DEADLINE, dial(demo.config.gateway, demo.config.proxied)).await {
        Ok(Ok(gateway)) => gateway,
        failed => {
            tracing::warn!(err = ?failed.err(), "the demo cannot connect to the gateway");
            return StatusCode::BAD_GATEWAY.into_response();
        }
    };
    let stop = demo.stop.clone();
    demo.tasks.spawn(async move {
        let _room = room;
        let relayed = async { relay(page.await?, gateway, &person.session).await };
        if let Some(Err(err)) = stop.run_until_cancelled(relayed).await {
            tracing::debug!(%err, "a relayed connection of the demo ended");
        }
    });
    answer
}

async fn dial(gateway: SocketAddr, proxied: bool) -> Result<Gateway, Error> {
    let mut stream = TcpStream::connect(gateway).await?;
    stream.set_nodelay(true)?;
    if proxied {
        stream.write_all(b"PROXY UNKNOWN\r\n").await?;
    }
    Ok(client_async_with_config(format!("ws://{gateway}/"), stream, None).await?.0)
}

/// Relays messages in both directions until one side closes the connection, or the page is idle for too long.
async fn relay(mut page: PageSocket, mut gateway: Gateway, own: &str) -> Result<(), Error> {
    let first = timeout(DEMO_DIAL_DEADLINE, page.next()).await.ok().flatten().transpose()?;
    let Some(login) = first.and_then(|first| login(&first, own)) else { return page.close(None).await };
    gateway.send(login).await?;
    loop {
        // Cancel-safe: a message that was not returned stays in its stream.
        let (message, from_page) = tokio::select! {
            message = timeout(DEMO_RELAY_IDLE, page.next()) => (message, true),
            message = gateway.next() => (Ok(message), false),
        };
        let Ok(Some(message)) = message else { break };
        match (message?, from_page) {
            (Message::Ping(_) | Message::Pong(_), _) => {}
            (Message::Close(_), _) => break,
            (message, true) => timeout(DEMO_RELAY_IDLE, gateway.send(message)).await.map_err(io::Error::from)??,
            (message, false) => timeout(DEMO_RELAY_IDLE, page.send(message)).await.map_err(io::Error::from)??,
        }
    }
    let (of_page, of_gateway) = tokio::join!(page.close(None), gateway.close(None));
    of_page.and(of_gateway)
}

/// Returns the message if it is a `connect` of a user of this session. It is serialized again, which drops duplicate fields, so the gateway
/// sees only what was checked.
fn login(message: &Message, own: &str) -> Option<Message> {
    let Message::Text(text) = message else { return None };
    let request: serde_json::Value = serde_json::from_str(text).ok()?;
    let uid = request.get("params")?.get("uid")?.as_str()?;
    let fits = request.get("method")? == "connect" && session(uid) == Some(own);
    fits.then(|| Message::text(request.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_people_of_the_session_log_in() {
        let own = "0123456789ab";
        let ask = |text: &str| login(&Message::text(text), own);
        let twice = r#"{"method":"connect","params":{"uid":"ann","uid":"demo-ann-0123456789ab"}}"#;
        assert_eq!(ask(twice), Some(Message::text(r#"{"method":"connect","params":{"uid":"demo-ann-0123456789ab"}}"#)));
        for text in [
            r#"{"method":"connect","id":"1","params":{"uid":"ann"}}"#,
            r#"{"method":"connect","id":"1","params":{"uid":"demo-ann-ba9876543210"}}"#,
            r#"{"method":"connect","id":"1","params":{"uid":"demo-ann-0123456789ab"}}{"method":"connect","params":{"uid":"ann"}}"#,
            r#"{"method":"ping"}"#,
            "",
        ] {
            assert_eq!(ask(text), None, "{text}");
        }
        assert_eq!(login(&Message::binary(&b"{}"[..]), own), None);
    }
}
