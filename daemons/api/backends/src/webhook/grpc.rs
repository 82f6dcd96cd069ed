//! Client of a backend that receives events over gRPC. The service is defined by the original server. An event has the
//! same JSON data as over HTTP.

use std::error::Error as _;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request};
use wk_os::clock::unix_ms;
use wk_proto::wkhook::webhook_service_client::WebhookServiceClient;
use wk_proto::wkhook::{EventReq, EventStatus};

use super::sender::{HttpSender, Sender, SenderError, WebhookRequest};
use super::signature::Signer;
use crate::limits::{WEBHOOK_DIAL_TIMEOUT, WEBHOOK_GRPC_TIMEOUT};

/// Interval of TCP keepalive. An idle connection to a dead host is found after a few intervals.
const WEBHOOK_KEEPALIVE: Duration = Duration::from_secs(15);
/// A backend's error text is cut to this many characters.
const DETAIL_CHARS_MAX: usize = 200;

/// Sends over one connection, which is opened when it is needed.
#[derive(Debug)]
pub(super) struct GrpcSender {
    endpoint: Endpoint,
    /// The connection, and its generation, which increases each time the connection is replaced.
    conn: Mutex<(u64, Channel)>,
    /// Client for agent channels, which may have a separate HTTP target.
    agent_sender: Option<HttpSender>,
    signer: Signer,
}

impl GrpcSender {
    /// Creates a client for `address`, a host with a port.
    pub(super) fn new(address: &str, agent_sender: Option<HttpSender>, signer: Signer) -> Self {
        let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("the configuration was checked");
        let endpoint = endpoint.connect_timeout(WEBHOOK_DIAL_TIMEOUT).tcp_keepalive(Some(WEBHOOK_KEEPALIVE));
        let conn = Mutex::new((0, endpoint.connect_lazy()));
        Self { endpoint, conn, agent_sender, signer }
    }

    /// Replaces the connection of this generation, unless it is already replaced. Its host may be gone, which TCP would
    /// report only after 15 minutes. (HTTP/2 pings would find it too, but servers close connections with more than one
    /// ping in 5 minutes.)
    fn reconnect(&self, generation: u64) {
        let mut conn = self.conn.lock();
        if conn.0 == generation {
            *conn = (generation + 1, self.endpoint.connect_lazy());
        }
    }
}

#[tonic::async_trait]
impl Sender for GrpcSender {
    async fn send(&self, webhook: &WebhookRequest<'_>) -> Result<(), SenderError> {
        if webhook.for_agent
            && let Some(http) = &self.agent_sender
        {
            return http.send(webhook).await;
        }
        let mut request = Request::new(EventReq { event: webhook.event.to_owned(), data: webhook.body.clone() });
        for (name, value) in self.signer.headers(webhook, unix_ms() / 1_000) {
            // All values are ASCII.
            if let Ok(value) = value.parse() {
                request.metadata_mut().insert(name, value);
            }
        }
        let (generation, channel) = self.conn.lock().clone();
        let mut client =
            WebhookServiceClient::new(if webhook.isolated { self.endpoint.connect_lazy() } else { channel });
        match timeout(WEBHOOK_GRPC_TIMEOUT, client.send_webhook(request)).await {
            Ok(Ok(response)) if response.get_ref().status() == EventStatus::Success => Ok(()),
            Ok(Ok(_)) => Err(SenderError::Refused),
            Ok(Err(status)) if status.code() != Code::DeadlineExceeded => Err(SenderError::Grpc {
                code: status.code(),
                detail: status.message().chars().take(DETAIL_CHARS_MAX).collect(),
                is_remote_status: status.source().is_none(),
            }),
            Ok(Err(_)) | Err(_) => {
                if !webhook.isolated {
                    self.reconnect(generation);
                }
                Err(SenderError::Timeout(WEBHOOK_GRPC_TIMEOUT))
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
    use wk_journal::{Failure, FailureKind};
    use wk_proto::wkhook::EventResp;
    use wk_proto::wkhook::webhook_service_server::{WebhookService, WebhookServiceServer};

    use super::*;

    #[derive(Default, Clone)]
    struct FakeBackend {
        received: Arc<Mutex<Vec<(bool, EventReq)>>>,
    }

    #[tonic::async_trait]
    impl WebhookService for FakeBackend {
        async fn send_webhook(&self, request: Request<EventReq>) -> Result<Response<EventResp>, Status> {
            let is_signed = request.metadata().contains_key("webhook-signature");
            let request = request.into_inner();
            let status = if *request.data == *b"[2]" { EventStatus::Error } else { EventStatus::Success };
            match &request.data[..] {
                b"[3]" => return Err(Status::unavailable("not now")),
                b"[4]" => return Err(Status::invalid_argument("no such channel")),
                // Answer of a Go server to a message above its limit.
                data if data.len() > 4 << 20 => {
                    return Err(Status::resource_exhausted("grpc: received message larger than max"));
                }
                _ => {}
            }
            self.received.lock().push((is_signed, request));
            Ok(Response::new(EventResp { status: status.into(), data: Bytes::new() }))
        }
    }

    async fn start_backend(backend: FakeBackend) -> std::net::SocketAddr {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let service = WebhookServiceServer::new(backend).max_decoding_message_size(8 << 20);
        tokio::spawn(axum::serve(listener, tonic::service::Routes::new(service).into_axum_router()).into_future());
        addr
    }

    fn webhook_request(event: &'static str, body: impl Into<Bytes>) -> WebhookRequest<'static> {
        WebhookRequest { event, body: body.into(), for_agent: false, replay_id: None, isolated: false }
    }

    #[tokio::test]
    async fn classifies_grpc_statuses() {
        let backend = FakeBackend::default();
        let addr = start_backend(backend.clone()).await;
        let sender = GrpcSender::new(&addr.to_string(), None, Signer::new(&[vec![1; 24]]));
        assert!(
            sender
                .send(&WebhookRequest { for_agent: true, ..webhook_request("msg.offline", &b"{}"[..]) })
                .await
                .is_ok()
        );
        assert_eq!(
            backend.received.lock()[0],
            (true, EventReq { event: "msg.offline".into(), data: Bytes::from_static(b"{}") })
        );
        let oversized = vec![b' '; 5 << 20];
        for (body, expected) in [
            (b"[2]".to_vec(), (FailureKind::Refused, "backend reported a failure")),
            (b"[3]".to_vec(), (FailureKind::UnknownOutcome, "gRPC: Unavailable: not now")),
            (b"[4]".to_vec(), (FailureKind::Refused, "gRPC: InvalidArgument: no such channel")),
            (oversized, (FailureKind::Overloaded, "gRPC: ResourceExhausted: grpc: received message larger than max")),
        ] {
            let failure = Failure::from(sender.send(&webhook_request("msg.notify", body)).await.unwrap_err());
            assert_eq!((failure.kind, failure.reason.as_str()), expected);
        }
        let unused_addr = wk_testkit::reserved_port::ReservedPort::new().unwrap();
        let unreachable_sender = GrpcSender::new(&unused_addr.to_string(), None, Signer::default());
        let failure =
            Failure::from(unreachable_sender.send(&webhook_request("msg.notify", &b"[]"[..])).await.unwrap_err());
        assert_eq!(failure.kind, FailureKind::Unavailable, "{failure:?}");
    }

    /// The host of the backend fails, and another one takes over its address. Bytes on the old connection are lost
    /// without an error.
    #[tokio::test]
    async fn reconnects_after_a_call_times_out() {
        let backend = FakeBackend::default();
        let relay = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = start_backend(backend.clone()).await;
        let sender = GrpcSender::new(&relay.local_addr().unwrap().to_string(), None, Signer::default());
        let (outage_tx, outage_rx) = tokio::sync::watch::channel(false);
        tokio::spawn(async move {
            while let Ok((mut client, _)) = relay.accept().await {
                let mut outage_rx = outage_rx.clone();
                let mut server = tokio::net::TcpStream::connect(addr).await.unwrap();
                let is_old_conn = !*outage_rx.borrow();
                tokio::spawn(async move {
                    tokio::select! {
                        _ = tokio::io::copy_bidirectional(&mut client, &mut server) => {}
                        () = async { drop(outage_rx.wait_for(|is_down| *is_down && is_old_conn).await) } =>
                            std::future::pending::<()>().await,
                    }
                });
            }
        });
        let send = async || sender.send(&webhook_request("msg.notify", &b"[1]"[..])).await;
        send().await.unwrap();
        outage_tx.send_replace(true);
        assert!(matches!(send().await, Err(SenderError::Timeout(WEBHOOK_GRPC_TIMEOUT))));
        send().await.unwrap();
        assert_eq!(backend.received.lock().len(), 2);
    }
}
