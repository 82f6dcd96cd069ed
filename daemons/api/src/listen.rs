//! Serves a port: accepts connections, answers their requests, and closes idle ones to make room for others.
//!
//! Unauthenticated clients cannot block a port. The head of a request has a deadline. At the connection limit, a new connection replaces the one that
//! has been idle for longest ([`places`]). On the port for clients, busy connections are never replaced, so the new connection waits.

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
use wk_business::client::Peer;
use wk_telemetry::IntGauge;

use crate::limits::{CONNECTION_IDLE_MAX, CONNECTIONS_MAX, FIRST_BYTES_MAX, HEAD_BYTES_MAX};

mod conn;
mod places;
mod slices;
mod stream;

use conn::Conn;
use places::Places;
use stream::Stream;

/// Pause after an accept error such as EMFILE, so that the loop does not spin.
const ACCEPT_ERROR_PAUSE: Duration = Duration::from_millis(50);

/// Timeouts of the connections of a port.
#[derive(Debug, Clone, Copy)]
pub struct Timeouts {
    /// A connection without a request is closed after this time.
    pub idle: Duration,
    /// Time limit for a client to fetch an answer. After it, the connection is closed. `None`: it is closed only when the client reads nothing for a
    /// while.
    ///
    /// With a limit, every connection becomes idle sooner or later. So at the connection limit, a new connection waits for an idle one. It never
    /// replaces a connection that has a request in flight or is downloading a large answer.
    pub answer: Option<Duration>,
}

impl Default for Timeouts {
    fn default() -> Self {
        Self { idle: CONNECTION_IDLE_MAX, answer: None }
    }
}

/// Serves `router` on a copy of `listener` until `stop` is cancelled, with TLS when `secure` is set. Returns a future that ends when the requests in
/// flight are finished and the connections closed, and a handle to watch the end. The listener itself stays open, so clients wait in its queue.
///
/// On a stop, an accepted connection is closed only after its first bytes, or [`FIRST_BYTES_MAX`] after its accept. So no client is refused, and a
/// silent client does not delay the stop.
///
/// # Errors
/// The listener cannot be used with the runtime.
pub fn serve(
    listener: &std::net::TcpListener,
    secure: Option<Arc<ServerConfig>>,
    router: Router,
    connections: IntGauge,
    timeouts: Timeouts,
    stop: CancellationToken,
) -> io::Result<(impl Future<Output = io::Result<()>> + Send + 'static, Ending)> {
    serve_at_most(CONNECTIONS_MAX, listener, Port { router, secure, connections, timeouts }, stop)
}

/// Like [`serve`], with at most `max` connections at a time.
fn serve_at_most(
    max: usize,
    listener: &std::net::TcpListener,
    port: Port,
    stop: CancellationToken,
) -> io::Result<(impl Future<Output = io::Result<()>> + Send + 'static, Ending)> {
    listener.set_nonblocking(true)?;
    let listener = TcpListener::from_std(listener.try_clone()?)?;
    let (disarmed, is_disarmed) = watch::channel(false);
    let (silent, are_silent) = watch::channel(0);
    let ending = Ending { disarmed: is_disarmed, silent: are_silent };
    let armed = Armed { listener, _disarmed: Disarmed(disarmed) };
    let (mut ready, places) = (ending.clone(), Places::new(max, port.timeouts.answer.is_none()));
    let serving = async move {
        let (clients, closing) = (TaskTracker::new(), CancellationToken::new());
        // Cancel-safe: a connection that is not returned stays in the queue.
        while let Some((stream, peer)) = stop.run_until_cancelled(armed.next()).await {
            let conn = Conn::new(stream, places.take(&stop).await, port.connections.clone(), port.timeouts, Silent::new(silent.clone()));
            clients.spawn(port.clone().talk(conn, peer, closing.clone()));
        }
        drop(armed);
        // `closing` immediately ends connections that have sent nothing yet. So first give them time to send their request.
        ready.heard_all().await;
        closing.cancel();
        clients.close();
        clients.wait().await;
        Ok(())
    };
    Ok((serving, ending))
}

/// Everything that is needed to answer the requests of a port.
#[derive(Clone)]
struct Port {
    router: Router,
    secure: Option<Arc<ServerConfig>>,
    connections: IntGauge,
    timeouts: Timeouts,
}

impl Port {
    /// Answers the requests of a connection until it ends, or until `closing` is cancelled and no request is in flight.
    async fn talk(self, conn: Conn, peer: SocketAddr, closing: CancellationToken) {
        let router = self.router;
        let place = Arc::clone(conn.place());
        let is_sealed = self.secure.is_some();
        let answer = move |request: hyper::Request<Incoming>| {
            let router = router.clone();
            let place = Arc::clone(&place);
            let mut request = request.map(Body::new);
            request.extensions_mut().insert(ConnectInfo(Peer(peer)));
            place.begin(request.extensions_mut());
            async move {
                let answer = router.oneshot(request).await?;
                // After an upgrade the connection carries no requests.
                if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
                    place.end_request(answer.body().size_hint().lower());
                }
                Ok::<_, Infallible>(if is_sealed { answer.map(slices::cut) } else { answer })
            }
        };
        let io = TokioIo::new(Stream::new(conn, self.secure.as_ref()));
        let mut http = http1::Builder::new();
        let mut serving = pin!(http.max_header_size(HEAD_BYTES_MAX).serve_connection(io, service_fn(answer)).with_upgrades());
        // Cancel-safe: `serving` continues below.
        let ended = tokio::select! {
            ended = &mut serving => ended,
            () = closing.cancelled() => {
                serving.as_mut().graceful_shutdown();
                serving.await
            }
        };
        if let Err(err) = ended {
            tracing::trace!(%err, %peer, "connection ended");
        }
    }
}

/// Progress of a port towards its end.
#[derive(Debug, Clone)]
pub struct Ending {
    disarmed: watch::Receiver<bool>,
    /// Accepted connections that have not sent a byte yet.
    silent: watch::Receiver<usize>,
}

impl Ending {
    /// Waits until the port has stopped accepting connections.
    ///
    /// # Cancel safety
    /// It only waits.
    pub async fn disarmed(&mut self) {
        // An error means that the listener is already dropped. The same applies in `heard_all`.
        drop(self.disarmed.wait_for(|done| *done).await);
    }

    /// Waits for [`Self::disarmed`], and then until every connection has sent something or has had [`FIRST_BYTES_MAX`] since its accept.
    ///
    /// # Cancel safety
    /// It only waits.
    pub async fn heard_all(&mut self) {
        self.disarmed().await;
        drop(timeout(FIRST_BYTES_MAX, self.silent.wait_for(|count| *count == 0)).await);
    }
}

/// Counts a connection that has not sent a byte yet, until it is dropped.
struct Silent(watch::Sender<usize>);

impl Silent {
    fn new(count: watch::Sender<usize>) -> Self {
        count.send_modify(|count| *count += 1);
        Self(count)
    }
}

impl Drop for Silent {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

/// When it is dropped, reports that the port has stopped accepting connections.
struct Disarmed(watch::Sender<bool>);

impl Drop for Disarmed {
    fn drop(&mut self) {
        self.0.send_replace(true);
    }
}

/// A listener that accepts connections.
struct Armed {
    // INVARIANT: dropped first, so that the copy of the listener is closed before `Disarmed` reports it.
    listener: TcpListener,
    _disarmed: Disarmed,
}

impl Armed {
    /// Accepts the next connection.
    async fn next(&self) -> (TcpStream, SocketAddr) {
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
                    sleep(ACCEPT_ERROR_PAUSE).await;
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
    use wk_testkit::authority::Authority;
    use wk_tls::{Certificates, Files};

    use super::*;

    /// Serves a port, and connects a client that is accepted and has sent nothing.
    async fn with_client() -> (TcpStream, CancellationToken, Ending, JoinHandle<io::Result<()>>) {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let (gauge, stop) = (wk_telemetry::Metrics::new().gauge("wk_api_test", "Open."), CancellationToken::new());
        let router = Router::new().route("/", get(|| async { "hello" }));
        let (serving, ending) = serve(&listener, None, router, gauge.clone(), Timeouts::default(), stop.clone()).unwrap();
        let serving = tokio::spawn(serving);
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        while gauge.get() == 0 {
            yield_now().await;
        }
        (client, stop, ending, serving)
    }

    /// Time is paused until the client has sent something.
    #[tokio::test(start_paused = true)]
    async fn who_was_accepted_before_a_stop_is_answered() {
        let (mut client, stop, mut ending, serving) = with_client().await;
        stop.cancel();
        ending.disarmed().await;
        for _ in 0..100 {
            yield_now().await;
        }
        client.write_all(b"GET / HTTP/1.1\r\nHost: h\r\n\r\n").await.unwrap();
        let mut answer = String::new();
        client.read_to_string(&mut answer).await.unwrap();
        assert!(answer.starts_with("HTTP/1.1 200") && answer.ends_with("hello"), "{answer:?}");
        ending.heard_all().await;
        serving.await.unwrap().unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn who_says_nothing_does_not_hold_a_stop() {
        let (mut client, stop, _, serving) = with_client().await;
        let start = Instant::now();
        stop.cancel();
        serving.await.unwrap().unwrap();
        assert!(start.elapsed() >= FIRST_BYTES_MAX && start.elapsed() < FIRST_BYTES_MAX * 2, "{:?}", start.elapsed());
        assert_eq!(client.read(&mut [0; 1]).await.unwrap(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn who_has_said_nothing_for_long_is_not_waited_for_at_all() {
        let (mut client, stop, mut ending, serving) = with_client().await;
        sleep(FIRST_BYTES_MAX * 2).await;
        let start = Instant::now();
        stop.cancel();
        ending.heard_all().await;
        serving.await.unwrap().unwrap();
        assert!(start.elapsed() < FIRST_BYTES_MAX / 10, "{:?}", start.elapsed());
        assert_eq!(client.read(&mut [0; 1]).await.unwrap(), 0);
    }

    /// A port with TLS.
    struct Sealed {
        addr: SocketAddr,
        /// Trusts the certificate of the port.
        client: tokio_rustls::TlsConnector,
        stop: CancellationToken,
        serving: JoinHandle<io::Result<()>>,
        _certificate: tempfile::TempDir,
    }

    impl Sealed {
        fn serve(router: Router) -> Self {
            let (authority, dir) = (Authority::new("root").unwrap(), tempfile::tempdir().unwrap());
            let (chain, key) = authority.issue().unwrap();
            let file = dir.path().join("both.pem");
            std::fs::write(&file, chain + &key).unwrap();
            let secure = Certificates::open(Files { certificate: file.clone(), key: file }, wk_rpc::clock::unix_s()).server(&["http/1.1"]);
            let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
            let (gauge, stop) = (wk_telemetry::Metrics::new().gauge("wk_api_test", "Open."), CancellationToken::new());
            let (serving, _) = serve(&listener, Some(secure), router, gauge, Timeouts::default(), stop.clone()).unwrap();
            let mut roots = rustls::RootCertStore::empty();
            roots.add(CertificateDer::from_pem_slice(authority.pem().as_bytes()).unwrap()).unwrap();
            let provider = Arc::new(rustls::crypto::ring::default_provider());
            let builder = rustls::ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
            let client = tokio_rustls::TlsConnector::from(Arc::new(builder.with_root_certificates(roots).with_no_client_auth()));
            let (addr, serving) = (listener.local_addr().unwrap(), tokio::spawn(serving));
            Self { addr, client, stop, serving, _certificate: dir }
        }

        async fn connect(&self) -> tokio_rustls::client::TlsStream<TcpStream> {
            let stream = TcpStream::connect(self.addr).await.unwrap();
            self.client.connect("localhost".try_into().unwrap(), stream).await.unwrap()
        }
    }

    /// Two clients at once: the first one never ends its handshake, and does not delay the other.
    #[tokio::test]
    async fn requests_come_through_tls_and_a_slow_handshake_holds_up_no_other() {
        let port = Sealed::serve(Router::new().route("/", get(|| async { "hello" })));
        let mut slow = TcpStream::connect(port.addr).await.unwrap();
        slow.write_all(&[0x16, 3, 1]).await.unwrap();
        let mut plain = TcpStream::connect(port.addr).await.unwrap();
        plain.write_all(b"GET / HTTP/1.1\r\nHost: h\r\n\r\n").await.unwrap();
        let mut client = port.connect().await;
        client.write_all(b"GET / HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n").await.unwrap();
        let mut answer = String::new();
        client.read_to_string(&mut answer).await.unwrap();
        assert!(answer.starts_with("HTTP/1.1 200") && answer.ends_with("hello"), "{answer:?}");
        let mut alert = Vec::new();
        plain.read_to_end(&mut alert).await.unwrap();
        assert_eq!(alert.first(), Some(&21), "no HTTP without TLS");
        drop(slow);
        port.stop.cancel();
        port.serving.await.unwrap().unwrap();
    }

    /// Bytes that set a flag when they are dropped.
    struct Held(Vec<u8>, Arc<AtomicBool>);

    impl AsRef<[u8]> for Held {
        fn as_ref(&self) -> &[u8] {
            &self.0
        }
    }

    impl Drop for Held {
        fn drop(&mut self) {
            self.1.store(true, Ordering::Relaxed);
        }
    }

    /// If the answer were copied, its memory would be returned to the budget while the copy still waits for the client.
    #[tokio::test]
    async fn with_tls_a_large_answer_is_not_copied_whole() {
        const BYTES: usize = LARGE / 4;
        let is_free = Arc::new(AtomicBool::new(false));
        let held = Arc::clone(&is_free);
        let large = move || {
            let held = Arc::clone(&held);
            async move { Bytes::from_owner(Held(vec![7; BYTES], held)) }
        };
        let port = Sealed::serve(Router::new().route("/", get(large)));
        let mut client = port.connect().await;
        client.write_all(b"GET / HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n").await.unwrap();
        client.read_exact(&mut [0; 1]).await.unwrap();
        assert!(!is_free.load(Ordering::Relaxed), "it was copied before it was sent");
        let mut rest = Vec::new();
        client.read_to_end(&mut rest).await.unwrap();
        let head = String::from_utf8_lossy(&rest[..200]).to_lowercase();
        assert!(head.contains(&format!("content-length: {BYTES}\r\n")), "{head}");
        assert!(rest.len() > BYTES && rest[rest.len() - BYTES..].iter().all(|byte| *byte == 7));
    }

    /// Size of an answer that no socket can buffer. Unit: bytes.
    const LARGE: usize = 64 << 20;

    /// Serves a port for `max` connections.
    fn port(max: usize) -> SocketAddr {
        port_with(max, Timeouts::default())
    }

    fn port_with(max: usize, timeouts: Timeouts) -> SocketAddr {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let connections = wk_telemetry::Metrics::new().gauge("wk_api_test", "Open.");
        let router = Router::new().route("/", get(|| async { "hello" })).route("/large", get(|| async { vec![0_u8; LARGE] }));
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
        let (serving, _) =
            serve_at_most(max, &listener, Port { router, secure: None, connections, timeouts }, CancellationToken::new()).unwrap();
        tokio::spawn(serving);
        listener.local_addr().unwrap()
    }

    async fn ask(client: &mut TcpStream) -> String {
        client.write_all(b"GET / HTTP/1.1\r\nHost: h\r\n\r\n").await.unwrap();
        let mut answer = vec![0; 1000];
        let length = client.read(&mut answer).await.unwrap();
        String::from_utf8(answer[..length].to_vec()).unwrap()
    }

    #[tokio::test]
    async fn a_stranger_who_holds_every_place_keeps_nobody_out() {
        let addr = port(4);
        let mut held = Vec::new();
        for _ in 0..8 {
            let mut client = TcpStream::connect(addr).await.unwrap();
            client.write_all(b"GET / HTTP/1.1\r\nX: ").await.unwrap();
            held.push(client);
        }
        let mut backend = TcpStream::connect(addr).await.unwrap();
        assert!(ask(&mut backend).await.ends_with("hello"));
        assert_eq!(held[0].read(&mut [0; 1]).await.unwrap_or(0), 0, "the first one had to go");
    }

    /// Connections stay open after an answer, as with browsers.
    #[tokio::test]
    async fn of_open_connections_with_an_answer_the_one_that_was_idle_for_longest_makes_room() {
        let addr = port(4);
        let mut open = Vec::new();
        for _ in 0..4 {
            let mut client = TcpStream::connect(addr).await.unwrap();
            assert!(ask(&mut client).await.ends_with("hello"));
            open.push(client);
        }
        assert!(ask(&mut open[0]).await.ends_with("hello"));
        let mut next = TcpStream::connect(addr).await.unwrap();
        assert!(ask(&mut next).await.ends_with("hello"));
        assert_eq!(open[1].read(&mut [0; 1]).await.unwrap_or(0), 0, "it was idle for longest");
        for kept in [0, 2, 3] {
            assert!(ask(&mut open[kept]).await.ends_with("hello"), "{kept}");
        }
    }

    /// An unread answer is dropped before the idle timeout of the connection.
    #[tokio::test(start_paused = true)]
    async fn an_answer_that_nobody_fetches_is_given_up() {
        let mut client = TcpStream::connect(port(4)).await.unwrap();
        client.write_all(b"GET /large HTTP/1.1\r\nHost: h\r\n\r\n").await.unwrap();
        client.read_exact(&mut [0; 1]).await.unwrap();
        sleep(CONNECTION_IDLE_MAX - Duration::from_secs(1)).await;
        let mut rest = Vec::new();
        drop(client.read_to_end(&mut rest).await);
        assert!(rest.len() < LARGE, "{}", rest.len());
    }

    /// A client that reads a little now and then would hold the memory of an answer forever.
    #[tokio::test(start_paused = true)]
    async fn an_answer_that_is_fetched_too_slowly_is_given_up() {
        let timeouts = Timeouts { answer: Some(Duration::from_secs(60)), ..Timeouts::default() };
        let mut client = TcpStream::connect(port_with(4, timeouts)).await.unwrap();
        client.write_all(b"GET /large HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n").await.unwrap();
        let (mut part, mut fetched) = (vec![0; 1 << 20], 0);
        while let Ok(bytes @ 1..) = client.read(&mut part).await {
            fetched += bytes;
            sleep(Duration::from_secs(20)).await;
        }
        assert!(fetched < LARGE, "{fetched}");
    }

    /// When all clients reconnect at once, each keeps its connection until it has its answer.
    #[tokio::test(start_paused = true)]
    async fn a_new_connection_waits_where_every_answer_ends() {
        let addr = port_with(1, Timeouts { answer: Some(Duration::from_secs(60)), ..Timeouts::default() });
        let mut first = TcpStream::connect(addr).await.unwrap();
        first.write_all(b"GET /slow HTTP/1.1\r\nHost: h\r\n\r\n").await.unwrap();
        // The port reads the request meanwhile. Paused time jumps, so one long sleep would not be enough.
        for _ in 0..100 {
            sleep(Duration::from_millis(1)).await;
        }
        let (mut next, mut answer) = (TcpStream::connect(addr).await.unwrap(), String::new());
        assert!(ask(&mut next).await.ends_with("hello"));
        first.read_to_string(&mut answer).await.unwrap();
        assert!(answer.ends_with("slow"), "{answer}");
    }

    /// A request may take longer than the connection may be idle.
    #[tokio::test(start_paused = true)]
    async fn a_connection_is_idle_only_without_a_request() {
        let idle = Duration::from_secs(10);
        let mut client = TcpStream::connect(port_with(4, Timeouts { idle, ..Timeouts::default() })).await.unwrap();
        client.write_all(b"GET /slow HTTP/1.1\r\nHost: h\r\n\r\n").await.unwrap();
        let mut answer = vec![0; 1000];
        let length = client.read(&mut answer).await.unwrap();
        assert!(answer[..length].ends_with(b"slow"), "{:?}", String::from_utf8_lossy(&answer[..length]));
        let began = Instant::now();
        assert_eq!(client.read(&mut answer).await.unwrap_or(0), 0);
        assert!(began.elapsed() >= idle && began.elapsed() < idle * 2, "{:?}", began.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_request_keeps_its_connection() {
        let mut client = TcpStream::connect(port(4)).await.unwrap();
        client.write_all(b"GET /slowest HTTP/1.1\r\nHost: h\r\n\r\n").await.unwrap();
        let mut answer = vec![0; 1000];
        let length = client.read(&mut answer).await.unwrap();
        assert!(answer[..length].ends_with(b"slowest"), "{:?}", String::from_utf8_lossy(&answer[..length]));
    }

    #[tokio::test(start_paused = true)]
    async fn a_head_that_comes_byte_by_byte_is_given_up_and_an_idle_backend_is_not() {
        let addr = port(4);
        let (mut slow, mut backend) = (TcpStream::connect(addr).await.unwrap(), TcpStream::connect(addr).await.unwrap());
        assert!(ask(&mut backend).await.ends_with("hello"));
        let began = Instant::now();
        while slow.write_all(b"G").await.is_ok() && began.elapsed() < crate::limits::HEAD_WITHIN * 3 {
            sleep(crate::limits::HEAD_WITHIN / 4).await;
        }
        assert!(began.elapsed() < crate::limits::HEAD_WITHIN * 2, "{:?}", began.elapsed());
        assert!(ask(&mut backend).await.ends_with("hello"));
    }
}
