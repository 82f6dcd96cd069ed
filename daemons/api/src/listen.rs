//! Serves a port: accepts connections, answers their requests, and closes idle ones to make room for others.
//!
//! Unauthenticated clients cannot block a port. The head of a request has a deadline. At the connection limit, a new
//! connection replaces the one that has been idle for longest ([`connection_limit`]). On the port for clients, busy
//! connections are never replaced, so the new connection waits.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, HttpBody as _};
use axum::extract::ConnectInfo;
use axum::http::StatusCode;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use rustls::ServerConfig;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower::ServiceExt as _;
use wk_business::client_info::PeerAddr;
use wk_telemetry::IntGauge;

use crate::limits::{CONNECTIONS_MAX, FIRST_BYTE_TIMEOUT, HEAD_BYTES_MAX, IDLE_CONNECTION_TIMEOUT};

mod conn;
mod connection_limit;
mod split_body;
mod stream;

use conn::Conn;
use connection_limit::ConnectionLimit;
use stream::MaybeTlsStream;

/// Pause after an accept error such as EMFILE, so that the loop does not spin.
const ACCEPT_ERROR_DELAY: Duration = Duration::from_millis(50);

/// Timeouts of the connections of a port.
#[derive(Debug, Clone, Copy)]
pub struct Timeouts {
    /// A connection without a request is closed after this time.
    pub idle: Duration,
    /// Time limit for a client to fetch an answer. After it, the connection is closed. `None`: it is closed only when
    /// the client reads nothing for a while.
    ///
    /// With a limit, every connection becomes idle sooner or later. So at the connection limit, a new connection waits
    /// for an idle one. It never replaces a connection that has a request in flight or is downloading a large answer.
    pub response: Option<Duration>,
}

impl Default for Timeouts {
    fn default() -> Self {
        Self { idle: IDLE_CONNECTION_TIMEOUT, response: None }
    }
}

/// Serves `router` on a copy of `listener` until `stop` is cancelled, with TLS when `tls_config` is set. Returns a
/// future that ends when the requests in flight are finished and the connections closed, and a handle to watch the end.
/// The listener itself stays open, so clients wait in its queue.
///
/// On a stop, an accepted connection is closed only after its first bytes, or [`FIRST_BYTE_TIMEOUT`] after its accept.
/// So no client is refused, and a silent client does not delay the stop.
///
/// # Errors
/// The listener cannot be used with the runtime.
pub fn serve(
    listener: &std::net::TcpListener,
    tls_config: Option<Arc<ServerConfig>>,
    router: Router,
    connection_gauge: IntGauge,
    timeouts: Timeouts,
    stop: CancellationToken,
) -> io::Result<(impl Future<Output = io::Result<()>> + Send + 'static, ShutdownWatch)> {
    serve_with_limit(CONNECTIONS_MAX, listener, PortContext { router, tls_config, connection_gauge, timeouts }, stop)
}

/// Like [`serve`], with at most `max` connections at a time.
fn serve_with_limit(
    max: usize,
    listener: &std::net::TcpListener,
    port: PortContext,
    stop: CancellationToken,
) -> io::Result<(impl Future<Output = io::Result<()>> + Send + 'static, ShutdownWatch)> {
    listener.set_nonblocking(true)?;
    let listener = TcpListener::from_std(listener.try_clone()?)?;
    let (stopped_tx, stopped_rx) = watch::channel(false);
    let (silent_tx, silent_rx) = watch::channel(0);
    let shutdown = ShutdownWatch { accept_stopped: stopped_rx, silent_conns: silent_rx };
    let acceptor = Acceptor { listener, _stop_guard: AcceptStopGuard(stopped_tx) };
    let mut shutdown_watch = shutdown.clone();
    let limit = ConnectionLimit::new(max, port.timeouts.response.is_none());
    let server = async move {
        let conn_tasks = TaskTracker::new();
        let closing = CancellationToken::new();
        // Cancel-safe: a connection that is not returned stays in the queue.
        while let Some((stream, peer)) = stop.run_until_cancelled(acceptor.accept()).await {
            let conn = Conn::new(
                stream,
                limit.acquire(&stop).await,
                port.connection_gauge.clone(),
                port.timeouts,
                SilentConnGuard::new(silent_tx.clone()),
            );
            conn_tasks.spawn(port.clone().serve_connection(conn, peer, closing.clone()));
        }
        drop(acceptor);
        // `closing` immediately ends connections that have sent nothing yet. So first give them time to send their
        // request.
        shutdown_watch.wait_first_bytes().await;
        closing.cancel();
        conn_tasks.close();
        conn_tasks.wait().await;
        Ok(())
    };
    Ok((server, shutdown))
}

/// Everything that is needed to answer the requests of a port.
#[derive(Clone)]
struct PortContext {
    router: Router,
    tls_config: Option<Arc<ServerConfig>>,
    connection_gauge: IntGauge,
    timeouts: Timeouts,
}

impl PortContext {
    /// Answers the requests of a connection until it ends, or until `closing` is cancelled and no request is in flight.
    async fn serve_connection(self, conn: Conn, peer_addr: SocketAddr, closing: CancellationToken) {
        let router = self.router;
        let state = Arc::clone(conn.state());
        let is_tls = self.tls_config.is_some();
        let handle_request = move |request: hyper::Request<Incoming>| {
            let router = router.clone();
            let state = Arc::clone(&state);
            let mut request = request.map(Body::new);
            request.extensions_mut().insert(ConnectInfo(PeerAddr(peer_addr)));
            state.begin_request(request.extensions_mut());
            async move {
                let response = router.oneshot(request).await?;
                // After an upgrade the connection carries no requests.
                if response.status() != StatusCode::SWITCHING_PROTOCOLS {
                    state.end_request(response.body().size_hint().lower());
                }
                Ok::<_, Infallible>(if is_tls { response.map(split_body::wrap) } else { response })
            }
        };
        let io = TokioIo::new(MaybeTlsStream::new(conn, self.tls_config.as_ref()));
        let mut http = http1::Builder::new();
        let mut connection =
            pin!(http.max_header_size(HEAD_BYTES_MAX).serve_connection(io, service_fn(handle_request)).with_upgrades());
        // Cancel-safe: `connection` continues below.
        let result = tokio::select! {
            result = &mut connection => result,
            () = closing.cancelled() => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        };
        if let Err(err) = result {
            tracing::trace!(%err, %peer_addr, "connection ended");
        }
    }
}

/// Progress of a port towards its end.
#[derive(Debug, Clone)]
pub struct ShutdownWatch {
    accept_stopped: watch::Receiver<bool>,
    /// Accepted connections that have not sent a byte yet.
    silent_conns: watch::Receiver<usize>,
}

impl ShutdownWatch {
    /// Waits until the port has stopped accepting connections.
    ///
    /// # Cancel safety
    /// It only waits.
    pub async fn wait_accept_stopped(&mut self) {
        // An error means that the listener is already dropped. The same applies in `wait_first_bytes`.
        drop(self.accept_stopped.wait_for(|done| *done).await);
    }

    /// Waits for [`Self::accept_stopped`], and then until every connection has sent something or has had
    /// [`FIRST_BYTE_TIMEOUT`] since its accept.
    ///
    /// # Cancel safety
    /// It only waits.
    pub async fn wait_first_bytes(&mut self) {
        self.wait_accept_stopped().await;
        drop(timeout(FIRST_BYTE_TIMEOUT, self.silent_conns.wait_for(|count| *count == 0)).await);
    }
}

/// Counts a connection that has not sent a byte yet, until it is dropped.
struct SilentConnGuard(watch::Sender<usize>);

impl SilentConnGuard {
    fn new(count: watch::Sender<usize>) -> Self {
        count.send_modify(|count| *count += 1);
        Self(count)
    }
}

impl Drop for SilentConnGuard {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

/// When it is dropped, reports that the port has stopped accepting connections.
struct AcceptStopGuard(watch::Sender<bool>);

impl Drop for AcceptStopGuard {
    fn drop(&mut self) {
        self.0.send_replace(true);
    }
}

/// A listener that accepts connections.
struct Acceptor {
    // INVARIANT: dropped first, so that the copy of the listener is closed before `AcceptStopGuard` reports it.
    listener: TcpListener,
    _stop_guard: AcceptStopGuard,
}

impl Acceptor {
    /// Accepts the next connection.
    async fn accept(&self) -> (TcpStream, SocketAddr) {
        loop {
            match self.listener.accept().await {
                Ok((stream, peer)) => {
                    if let Err(err) = stream.set_nodelay(true) {
                        tracing::debug!(%err, "nodelay");
                    }
                    return (stream, peer);
                }
                Err(err) => {
                    tracing::warn!(%err, "accept failed");
                    sleep(ACCEPT_ERROR_DELAY).await;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use axum::body::Bytes;
    use axum::routing::get;
    use rustls::pki_types::CertificateDer;
    use rustls::pki_types::pem::PemObject;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::task::{JoinHandle, yield_now};
    use tokio::time::Instant;
    use wk_testkit::cert_authority::CertAuthority;
    use wk_tls::{CertFiles, Certificates};

    use super::*;

    /// Serves a port, and connects a client that is accepted and has sent nothing.
    async fn serve_with_idle_client() -> (TcpStream, CancellationToken, ShutdownWatch, JoinHandle<io::Result<()>>) {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let gauge = wk_telemetry::Metrics::new().gauge("wk_api_test", "Open.");
        let stop = CancellationToken::new();
        let router = Router::new().route("/", get(|| async { "hello" }));
        let (server, shutdown) =
            serve(&listener, None, router, gauge.clone(), Timeouts::default(), stop.clone()).unwrap();
        let server = tokio::spawn(server);
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        while gauge.get() == 0 {
            yield_now().await;
        }
        (client, stop, shutdown, server)
    }

    /// Time is paused until the client has sent something.
    #[tokio::test(start_paused = true)]
    async fn connection_accepted_before_stop_is_served() {
        let (mut client, stop, mut shutdown, server) = serve_with_idle_client().await;
        stop.cancel();
        shutdown.wait_accept_stopped().await;
        for _ in 0..100 {
            yield_now().await;
        }
        client.write_all(b"GET / HTTP/1.1\r\nHost: h\r\n\r\n").await.unwrap();
        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        assert!(response.starts_with("HTTP/1.1 200"), "{response:?}");
        assert!(response.ends_with("hello"), "{response:?}");
        shutdown.wait_first_bytes().await;
        server.await.unwrap().unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn silent_connection_delays_stop_only_briefly() {
        let (mut client, stop, _, server) = serve_with_idle_client().await;
        let start = Instant::now();
        stop.cancel();
        server.await.unwrap().unwrap();
        assert!(start.elapsed() >= FIRST_BYTE_TIMEOUT, "{:?}", start.elapsed());
        assert!(start.elapsed() < FIRST_BYTE_TIMEOUT * 2, "{:?}", start.elapsed());
        assert_eq!(client.read(&mut [0; 1]).await.unwrap(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn long_silent_connection_does_not_delay_stop() {
        let (mut client, stop, mut shutdown, server) = serve_with_idle_client().await;
        sleep(FIRST_BYTE_TIMEOUT * 2).await;
        let start = Instant::now();
        stop.cancel();
        shutdown.wait_first_bytes().await;
        server.await.unwrap().unwrap();
        assert!(start.elapsed() < FIRST_BYTE_TIMEOUT / 10, "{:?}", start.elapsed());
        assert_eq!(client.read(&mut [0; 1]).await.unwrap(), 0);
    }

    /// A port with TLS.
    struct TlsPort {
        addr: SocketAddr,
        /// Trusts the certificate of the port.
        connector: tokio_rustls::TlsConnector,
        stop: CancellationToken,
        server: JoinHandle<io::Result<()>>,
        _certificate: tempfile::TempDir,
    }

    impl TlsPort {
        fn serve(router: Router) -> Self {
            let cert_authority = CertAuthority::new("root").unwrap();
            let dir = tempfile::tempdir().unwrap();
            let (chain, key) = cert_authority.issue().unwrap();
            let file = dir.path().join("both.pem");
            std::fs::write(&file, chain + &key).unwrap();
            let tls_config =
                Certificates::open(CertFiles { certificate: file.clone(), key: file }, wk_os::clock::unix_s())
                    .server_config(&["http/1.1"]);
            let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
            let gauge = wk_telemetry::Metrics::new().gauge("wk_api_test", "Open.");
            let stop = CancellationToken::new();
            let (server, _) =
                serve(&listener, Some(tls_config), router, gauge, Timeouts::default(), stop.clone()).unwrap();
            let mut roots = rustls::RootCertStore::empty();
            roots.add(CertificateDer::from_pem_slice(cert_authority.pem().as_bytes()).unwrap()).unwrap();
            let provider = Arc::new(wk_tls::crypto_provider());
            let builder =
                rustls::ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
            let connector =
                tokio_rustls::TlsConnector::from(Arc::new(builder.with_root_certificates(roots).with_no_client_auth()));
            let addr = listener.local_addr().unwrap();
            let server = tokio::spawn(server);
            Self { addr, connector, stop, server, _certificate: dir }
        }

        async fn connect(&self) -> tokio_rustls::client::TlsStream<TcpStream> {
            let stream = TcpStream::connect(self.addr).await.unwrap();
            self.connector.connect("localhost".try_into().unwrap(), stream).await.unwrap()
        }
    }

    /// The handler waits without reading the body, like a request that waits for a permit.
    #[tokio::test]
    async fn request_is_cancelled_when_its_client_leaves() {
        let (started_tx, mut started_rx) = tokio::sync::mpsc::channel(1);
        let handler = move |_request: axum::extract::Request| async move {
            let (_alive_tx, alive_rx) = tokio::sync::oneshot::channel::<()>();
            started_tx.send(alive_rx).await.unwrap();
            std::future::pending::<()>().await;
        };
        let port = TlsPort::serve(Router::new().route("/", axum::routing::post(handler)));
        let mut client = port.connect().await;
        client.write_all(b"POST / HTTP/1.1\r\nHost: h\r\nContent-Length: 2\r\n\r\n{}").await.unwrap();
        let alive_rx = started_rx.recv().await.unwrap();
        drop(client);
        assert!(timeout(wk_testkit::TEST_TIMEOUT, alive_rx).await.is_ok());
    }

    /// Two clients at once: the first one never ends its handshake, and does not delay the other.
    #[tokio::test]
    async fn slow_tls_handshake_does_not_block_other_clients() {
        let port = TlsPort::serve(Router::new().route("/", get(|| async { "hello" })));
        let mut slow = TcpStream::connect(port.addr).await.unwrap();
        slow.write_all(&[0x16, 3, 1]).await.unwrap();
        let mut plain = TcpStream::connect(port.addr).await.unwrap();
        plain.write_all(b"GET / HTTP/1.1\r\nHost: h\r\n\r\n").await.unwrap();
        let mut client = port.connect().await;
        client.write_all(b"GET / HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n").await.unwrap();
        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        assert!(response.starts_with("HTTP/1.1 200"), "{response:?}");
        assert!(response.ends_with("hello"), "{response:?}");
        let mut alert = Vec::new();
        plain.read_to_end(&mut alert).await.unwrap();
        assert_eq!(alert.first(), Some(&21), "no HTTP without TLS");
        drop(slow);
        port.stop.cancel();
        port.server.await.unwrap().unwrap();
    }

    /// Bytes that set a flag when they are dropped.
    struct DropFlagged(Vec<u8>, Arc<AtomicBool>);

    impl AsRef<[u8]> for DropFlagged {
        fn as_ref(&self) -> &[u8] {
            &self.0
        }
    }

    impl Drop for DropFlagged {
        fn drop(&mut self) {
            self.1.store(true, Ordering::Relaxed);
        }
    }

    /// If the answer were copied, its memory would be returned to the budget while the copy still waits for the client.
    #[tokio::test]
    async fn large_tls_response_is_not_copied_at_once() {
        const BYTES: usize = LARGE_BODY_BYTES / 4;
        let is_dropped = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&is_dropped);
        let large = move || {
            let flag = Arc::clone(&flag);
            async move { Bytes::from_owner(DropFlagged(vec![7; BYTES], flag)) }
        };
        let port = TlsPort::serve(Router::new().route("/", get(large)));
        let mut client = port.connect().await;
        client.write_all(b"GET / HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n").await.unwrap();
        client.read_exact(&mut [0; 1]).await.unwrap();
        assert!(!is_dropped.load(Ordering::Relaxed), "the body was buffered before it was sent");
        let mut rest = Vec::new();
        client.read_to_end(&mut rest).await.unwrap();
        let head = String::from_utf8_lossy(&rest[..200]).to_lowercase();
        assert!(head.contains(&format!("content-length: {BYTES}\r\n")), "{head}");
        assert!(rest.len() > BYTES);
        assert!(rest[rest.len() - BYTES..].iter().all(|byte| *byte == 7));
    }

    /// Size of an answer that no socket can buffer. Unit: bytes.
    const LARGE_BODY_BYTES: usize = 64 << 20;

    /// Serves a port for `max` connections.
    fn serve_test_port(max: usize) -> SocketAddr {
        serve_test_port_with(max, Timeouts::default())
    }

    fn serve_test_port_with(max: usize, timeouts: Timeouts) -> SocketAddr {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let connection_gauge = wk_telemetry::Metrics::new().gauge("wk_api_test", "Open.");
        let router = Router::new()
            .route("/", get(|| async { "hello" }))
            .route("/large", get(|| async { vec![0_u8; LARGE_BODY_BYTES] }));
        let slow = || async {
            sleep(Duration::from_secs(29)).await;
            "slow"
        };
        // As long as the largest request may take.
        let slowest = || async {
            sleep(Duration::from_secs(269)).await;
            "slowest"
        };
        let router = router.route("/slow", get(slow)).route("/slowest", get(slowest));
        let (server, _) = serve_with_limit(
            max,
            &listener,
            PortContext { router, tls_config: None, connection_gauge, timeouts },
            CancellationToken::new(),
        )
        .unwrap();
        tokio::spawn(server);
        listener.local_addr().unwrap()
    }

    async fn get_root(client: &mut TcpStream) -> String {
        client.write_all(b"GET / HTTP/1.1\r\nHost: h\r\n\r\n").await.unwrap();
        let mut response = vec![0; 1000];
        let length = client.read(&mut response).await.unwrap();
        String::from_utf8(response[..length].to_vec()).unwrap()
    }

    #[tokio::test]
    async fn stalled_connections_do_not_lock_out_new_ones() {
        let addr = serve_test_port(4);
        let mut stalled = Vec::new();
        for _ in 0..8 {
            let mut client = TcpStream::connect(addr).await.unwrap();
            client.write_all(b"GET / HTTP/1.1\r\nX: ").await.unwrap();
            stalled.push(client);
        }
        let mut backend = TcpStream::connect(addr).await.unwrap();
        assert!(get_root(&mut backend).await.ends_with("hello"));
        assert_eq!(stalled[0].read(&mut [0; 1]).await.unwrap_or(0), 0, "the oldest stalled connection was evicted");
    }

    /// Connections stay open after an answer, as with browsers.
    #[tokio::test]
    async fn longest_idle_connection_is_evicted_at_the_limit() {
        let addr = serve_test_port(4);
        let mut open = Vec::new();
        for _ in 0..4 {
            let mut client = TcpStream::connect(addr).await.unwrap();
            assert!(get_root(&mut client).await.ends_with("hello"));
            open.push(client);
        }
        assert!(get_root(&mut open[0]).await.ends_with("hello"));
        let mut next = TcpStream::connect(addr).await.unwrap();
        assert!(get_root(&mut next).await.ends_with("hello"));
        assert_eq!(open[1].read(&mut [0; 1]).await.unwrap_or(0), 0, "it was idle for longest");
        for index in [0, 2, 3] {
            assert!(get_root(&mut open[index]).await.ends_with("hello"), "{index}");
        }
    }

    /// An unread answer is dropped before the idle timeout of the connection.
    #[tokio::test(start_paused = true)]
    async fn unread_response_times_out() {
        let mut client = TcpStream::connect(serve_test_port(4)).await.unwrap();
        client.write_all(b"GET /large HTTP/1.1\r\nHost: h\r\n\r\n").await.unwrap();
        client.read_exact(&mut [0; 1]).await.unwrap();
        sleep(IDLE_CONNECTION_TIMEOUT - Duration::from_secs(1)).await;
        let mut rest = Vec::new();
        drop(client.read_to_end(&mut rest).await);
        assert!(rest.len() < LARGE_BODY_BYTES, "{}", rest.len());
    }

    /// A client that reads a little now and then would hold the memory of an answer forever.
    #[tokio::test(start_paused = true)]
    async fn slowly_read_response_times_out() {
        let timeouts = Timeouts { response: Some(Duration::from_secs(60)), ..Timeouts::default() };
        let mut client = TcpStream::connect(serve_test_port_with(4, timeouts)).await.unwrap();
        client.write_all(b"GET /large HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n").await.unwrap();
        let mut buf = vec![0; 1 << 20];
        let mut fetched = 0;
        while let Ok(bytes @ 1..) = client.read(&mut buf).await {
            fetched += bytes;
            sleep(Duration::from_secs(20)).await;
        }
        assert!(fetched < LARGE_BODY_BYTES, "{fetched}");
    }

    /// When all clients reconnect at once, each keeps its connection until it has its answer.
    #[tokio::test(start_paused = true)]
    async fn new_connection_waits_if_responses_have_a_timeout() {
        let addr = serve_test_port_with(1, Timeouts { response: Some(Duration::from_secs(60)), ..Timeouts::default() });
        let mut first = TcpStream::connect(addr).await.unwrap();
        first.write_all(b"GET /slow HTTP/1.1\r\nHost: h\r\n\r\n").await.unwrap();
        // The port reads the request meanwhile. Paused time jumps, so one long sleep would not be enough.
        for _ in 0..100 {
            sleep(Duration::from_millis(1)).await;
        }
        let mut next = TcpStream::connect(addr).await.unwrap();
        let mut response = String::new();
        assert!(get_root(&mut next).await.ends_with("hello"));
        first.read_to_string(&mut response).await.unwrap();
        assert!(response.ends_with("slow"), "{response}");
    }

    /// A request may take longer than the connection may be idle.
    #[tokio::test(start_paused = true)]
    async fn idle_timeout_does_not_apply_during_a_request() {
        let idle = Duration::from_secs(10);
        let mut client =
            TcpStream::connect(serve_test_port_with(4, Timeouts { idle, ..Timeouts::default() })).await.unwrap();
        client.write_all(b"GET /slow HTTP/1.1\r\nHost: h\r\n\r\n").await.unwrap();
        let mut response = vec![0; 1000];
        let length = client.read(&mut response).await.unwrap();
        assert!(response[..length].ends_with(b"slow"), "{:?}", String::from_utf8_lossy(&response[..length]));
        let started = Instant::now();
        assert_eq!(client.read(&mut response).await.unwrap_or(0), 0);
        assert!(started.elapsed() >= idle, "{:?}", started.elapsed());
        assert!(started.elapsed() < idle * 2, "{:?}", started.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn long_request_keeps_its_connection() {
        let mut client = TcpStream::connect(serve_test_port(4)).await.unwrap();
        client.write_all(b"GET /slowest HTTP/1.1\r\nHost: h\r\n\r\n").await.unwrap();
        let mut response = vec![0; 1000];
        let length = client.read(&mut response).await.unwrap();
        assert!(response[..length].ends_with(b"slowest"), "{:?}", String::from_utf8_lossy(&response[..length]));
    }

    #[tokio::test(start_paused = true)]
    async fn slow_head_times_out_but_idle_connection_does_not() {
        let addr = serve_test_port(4);
        let mut slow = TcpStream::connect(addr).await.unwrap();
        let mut backend = TcpStream::connect(addr).await.unwrap();
        assert!(get_root(&mut backend).await.ends_with("hello"));
        let started = Instant::now();
        while slow.write_all(b"G").await.is_ok() && started.elapsed() < crate::limits::HEAD_TIMEOUT * 3 {
            sleep(crate::limits::HEAD_TIMEOUT / 4).await;
        }
        assert!(started.elapsed() < crate::limits::HEAD_TIMEOUT * 2, "{:?}", started.elapsed());
        assert!(get_root(&mut backend).await.ends_with("hello"));
    }
}
