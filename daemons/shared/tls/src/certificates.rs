//! The TLS certificate in use. It is reloaded when its files change, so a renewal needs no restart and closes no
//! connection.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use rustls::ServerConfig;
use rustls::crypto::ring::Ticketer;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::cert_pair::{CertError, CertFiles, CertPair, CertProblem};

/// Interval at which the files are read.
const RELOAD_INTERVAL: Duration = Duration::from_secs(10);
/// If a new problem is found, the files are read again after this delay before it is reported. A renewal writes one
/// file after the other, so they may not match for a moment.
const RECHECK_DELAY: Duration = Duration::from_secs(1);

/// Certificate that is reloaded from its files. Cheap to clone; all clones share the certificate.
#[derive(Debug, Clone)]
pub struct Certificates(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    files: CertFiles,
    current: ArcSwapOption<CertPair>,
    reload_now: Notify,
}

impl ResolvesServerCert for Inner {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.current.load().as_ref().map(|pair| pair.certified_key())
    }
}

impl Certificates {
    /// Reads the files. If they are not usable, handshakes fail until the files are fixed. [`Certificates::watch`]
    /// reports the problem.
    pub fn open(files: CertFiles, now_s: u64) -> Self {
        let this = Self(Arc::new(Inner { files, current: ArcSwapOption::empty(), reload_now: Notify::new() }));
        this.0.reload(now_s);
        this
    }

    /// Returns server settings that always use the current certificate. `protocols` are offered by ALPN. If the list is
    /// empty, ALPN is not used.
    ///
    /// # Panics
    /// Never: the provider has cipher suites for TLS 1.2 and 1.3.
    pub fn server_config(&self, protocols: &[&str]) -> Arc<ServerConfig> {
        let builder = ServerConfig::builder_with_provider(Arc::new(crate::crypto_provider()))
            .with_safe_default_protocol_versions();
        let builder = builder.expect("the provider has cipher suites of TLS 1.2 and 1.3");
        let resolver: Arc<dyn ResolvesServerCert> = Arc::clone(&self.0) as _;
        let mut config = builder.with_no_client_auth().with_cert_resolver(resolver);
        config.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
        // Session tickets let a returning client resume its session, which saves the server a signature.
        match Ticketer::new() {
            Ok(ticketer) => (config.ticketer, config.send_tls13_tickets) = (ticketer, 1),
            Err(err) => tracing::warn!(%err, "tls sessions cannot be resumed"),
        }
        Arc::new(config)
    }

    /// Reads the files now, without waiting for the interval.
    pub fn request_reload(&self) {
        self.0.reload_now.notify_one();
    }

    /// Reloads the files periodically, and never returns. When a problem appears or changes, it is logged and passed to
    /// `report`. When it is gone, `report` gets `None`.
    ///
    /// # Cancel safety
    /// The current certificate stays in use.
    pub async fn watch(&self, now_s: fn() -> u64, mut report: impl FnMut(Option<&CertProblem>)) {
        let mut reported = None;
        loop {
            let mut problem = self.reload(now_s).await;
            if problem.is_some() && problem != reported {
                sleep(RECHECK_DELAY).await;
                problem = self.reload(now_s).await;
            }
            if problem != reported {
                match &problem {
                    Some(problem) if problem.is_serving => tracing::warn!(%problem, "certificate"),
                    Some(problem) => tracing::error!(%problem, "certificate"),
                    None => tracing::info!("the problem with the certificate is gone"),
                }
                report(problem.as_ref());
                reported = problem;
            }
            // A timeout means that the interval is over.
            drop(timeout(RELOAD_INTERVAL, self.0.reload_now.notified()).await);
        }
    }

    /// Reads the files on another thread, because the disk may be slow.
    async fn reload(&self, now_s: fn() -> u64) -> Option<CertProblem> {
        let inner = Arc::clone(&self.0);
        tokio::task::spawn_blocking(move || inner.reload(now_s())).await.unwrap_or_default()
    }
}

impl Inner {
    fn reload(&self, now_s: u64) -> Option<CertProblem> {
        let current = self.current.load_full();
        let (next, problem) = select_certificate(current.clone(), CertPair::read(&self.files).map(Arc::new), now_s);
        if let Some(next) = next.filter(|next| current.is_none_or(|current| !current.is_same(next))) {
            tracing::info!(file = %self.files.certificate.display(), last_day = next.expiry_date(),
                "certificate in use");
            self.current.store(Some(next));
        }
        problem
    }
}

/// Returns the certificate to use, and the problem to report. The old certificate stays in use if the new one cannot be
/// read, or if the old one is valid now and the new one is not.
fn select_certificate(
    current: Option<Arc<CertPair>>,
    loaded: Result<Arc<CertPair>, CertError>,
    now_s: u64,
) -> (Option<Arc<CertPair>>, Option<CertProblem>) {
    let rejection = match loaded {
        Ok(new) => match &current {
            Some(old) if old.is_valid_at(now_s) && !new.is_valid_at(now_s) => new.problem(now_s),
            _ => {
                let problem = new.problem(now_s);
                return (Some(new), problem);
            }
        },
        Err(err) => Some(err.into()),
    };
    let fallback = current.as_ref().map(|old| {
        (old.is_valid_at(now_s), format!("; still using the previous one, which expires on {}", old.expiry_date()))
    });
    let problem = rejection.map(|rejection| match fallback {
        Some((is_serving, suffix)) => {
            CertProblem { is_serving, advice: rejection.advice + &suffix, validity: None, ..rejection }
        }
        None => rejection,
    });
    (current, problem)
}

#[cfg(test)]
mod tests;
