//! Client of a backend that receives events over gRPC. The service is defined by the original server. An event has the same JSON data as over HTTP.

use std::error::Error as _;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request};
use wk_proto::wkhook::webhook_service_client::WebhookServiceClient;
use wk_proto::wkhook::{EventReq, EventStatus};
use wk_rpc::clock::unix_ms;

use super::sender::{HttpSender, Post, Sender, SenderError};
use super::signature::Signer;
use crate::limits::{WEBHOOK_CALL_TIMEOUT, WEBHOOK_DIAL_TIMEOUT};

/// Interval of TCP keepalive. An idle connection to a dead host is found after a few intervals.
const WEBHOOK_KEEPALIVE: Duration = Duration::from_secs(15);
/// A backend's error text is cut to this many characters.
const DETAIL_CHARS_MAX: usize = 200;

/// Sends over one connection, which is opened when it is needed.
#[derive(Debug)]
pub(super) struct GrpcSender {
    endpoint: Endpoint,
    /// The connection, and a number that increases each time the connection is replaced.
    conn: Mutex<(u64, Channel)>,
    /// Client for agent channels, which may have a separate HTTP target.
    agent: Option<HttpSender>,
    signer: Signer,
}

impl GrpcSender {
    /// Creates a client for `address`, a host with a port.
    pub(super) fn new(address: &str, agent: Option<HttpSender>, signer: Signer) -> Self {
        let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("the configuration was checked");
        let endpoint = endpoint.connect_timeout(WEBHOOK_DIAL_TIMEOUT).tcp_keepalive(Some(WEBHOOK_KEEPALIVE));
        let conn = Mutex::new((0, endpoint.connect_lazy()));
        Self { endpoint, conn, agent, signer }
    }

    /// Replaces the connection with this number, unless it is already replaced. Its host may be gone, which TCP would report only after 15 minutes.
    /// (HTTP/2 pings would find it too, but servers close connections with more than one ping in 5 minutes.)
    fn leave(&self, number: u64) {
        let mut conn = self.conn.lock();
        if conn.0 == number {
            *conn = (number + 1, self.endpoint.connect_lazy());
        }
    }
}

#[tonic::async_trait]
impl Sender for GrpcSender {
    async fn send(&self, post: &Post<'_>) -> Result<(), SenderError> {
        if let Some(http) = self.agent.as_ref().filter(|_| post.agent) {
            return http.send(post).await;
        }
        let mut request = Request::new(EventReq { event: post.event.to_owned(), data: post.body.clone() });
        for (name, value) in self.signer.headers(post, unix_ms() / 1_000) {
            // All values are ASCII.
            if let Ok(value) = value.parse() {
                request.metadata_mut().insert(name, value);
            }
        }
        let (number, channel) = self.conn.lock().clone();
        let mut client = WebhookServiceClient::new(if post.apart { self.endpoint.connect_lazy() } else { channel });
        match timeout(WEBHOOK_CALL_TIMEOUT, client.send_webhook(request)).await {
            Ok(Ok(answer)) if answer.get_ref().status() == EventStatus::Success => Ok(()),
            Ok(Ok(_)) => Err(SenderError::Refused),
            Ok(Err(status)) if status.code() != Code::DeadlineExceeded => Err(SenderError::Grpc {
                code: status.code(),
                detail: status.message().chars().take(DETAIL_CHARS_MAX).collect(),
                is_answer: status.source().is_none(),
            }),
            Ok(Err(_)) | Err(_) => {
                if !post.apart {
                    self.leave(number);
                }
                Err(SenderError::Late(WEBHOOK_CALL_TIMEOUT))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;
    use parking_lot::Mutex;
    use tonic::{Response, Status};
    use wk_journal::{Failure, Trouble};
    use wk_proto::wkhook::EventResp;
    use wk_proto::wkhook::webhook_service_server::{WebhookService, WebhookServiceServer};

    use super::*;

    #[derive(Default, Clone)]
    struct Backend {
        seen: Arc<Mutex<Vec<(bool, EventReq)>>>,
    }

    #[tonic::async_trait]
    impl WebhookService for Backend {
        async fn send_webhook(&self, request: Request<EventReq>) -> Result<Response<EventResp>, Status> {
            let signed = request.metadata().contains_key("webhook-signature");
            let request = request.into_inner();
            let status = if *request.data == *b"[2]" { EventStatus::Error } else { EventStatus::Success };
            match &request.data[..] {
                b"[3]" => return Err(Status::unavailable("not now")),
                b"[4]" => return Err(Status::invalid_argument("no such channel")),
                // Answer of a Go server to a message above its limit.
                data if data.len() > 4 << 20 => return Err(Status::resource_exhausted("grpc: received message larger than max")),
                _ => {}
            }
            self.seen.lock().push((signed, request));
            Ok(Response::new(EventResp { status: status.into(), data: Bytes::new() }))
        }
    }

    async fn start(backend: Backend) -> std::net::SocketAddr {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let service = WebhookServiceServer::new(backend).max_decoding_message_size(8 << 20);
        tokio::spawn(axum::serve(listener, tonic::service::Routes::new(service).into_axum_router()).into_future());
        addr
    }

    fn post(event: &'static str, body: impl Into<Bytes>) -> Post<'static> {
        Post { event, body: body.into(), agent: false, replay: None, apart: false }
    }

    #[tokio::test]
    async fn only_success_is_success() {
        let backend = Backend::default();
        let addr = start(backend.clone()).await;
        let sender = GrpcSender::new(&addr.to_string(), None, Signer::new(&[vec![1; 24]]));
        assert!(sender.send(&Post { agent: true, ..post("msg.offline", &b"{}"[..]) }).await.is_ok());
        assert_eq!(backend.seen.lock()[0], (true, EventReq { event: "msg.offline".into(), data: Bytes::from_static(b"{}") }));
        let big = vec![b' '; 5 << 20];
        for (body, expected) in [
            (b"[2]".to_vec(), (Trouble::Refused, "backend answered that it failed")),
            (b"[3]".to_vec(), (Trouble::Unclear, "gRPC: Unavailable: not now")),
            (b"[4]".to_vec(), (Trouble::Refused, "gRPC: InvalidArgument: no such channel")),
            (big, (Trouble::TooMuch, "gRPC: ResourceExhausted: grpc: received message larger than max")),
        ] {
            let failure = Failure::from(sender.send(&post("msg.notify", body)).await.unwrap_err());
            assert_eq!((failure.trouble, failure.reason.as_str()), expected);
        }
        let place = wk_testkit::place::Place::new().unwrap();
        let nobody = GrpcSender::new(&place.to_string(), None, Signer::default());
        let failure = Failure::from(nobody.send(&post("msg.notify", &b"[]"[..])).await.unwrap_err());
        assert_eq!(failure.trouble, Trouble::Away, "{failure:?}");
    }

    /// The host of the backend fails, and another one takes over its address. Bytes on the old connection are lost without an error.
    #[tokio::test]
    async fn a_connection_that_has_gone_silent_is_left() {
        let (backend, relay) = (Backend::default(), tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap());
        let addr = start(backend.clone()).await;
        let sender = GrpcSender::new(&relay.local_addr().unwrap().to_string(), None, Signer::default());
        let (silent, fails) = tokio::sync::watch::channel(false);
        tokio::spawn(async move {
            while let Ok((mut client, _)) = relay.accept().await {
                let (mut fails, mut server) = (fails.clone(), tokio::net::TcpStream::connect(addr).await.unwrap());
                let is_old = !*fails.borrow();
                tokio::spawn(async move {
                    tokio::select! {
                        _ = tokio::io::copy_bidirectional(&mut client, &mut server) => {}
                        () = async { drop(fails.wait_for(|fails| *fails && is_old).await) } => std::future::pending::<()>().await,
                    }
                });
            }
        });
        let send = async || sender.send(&post("msg.notify", &b"[1]"[..])).await;
        send().await.unwrap();
        silent.send_replace(true);
        assert!(matches!(send().await, Err(SenderError::Late(WEBHOOK_CALL_TIMEOUT))));
        send().await.unwrap();
        assert_eq!(backend.seen.lock().len(), 2);
    }
}
