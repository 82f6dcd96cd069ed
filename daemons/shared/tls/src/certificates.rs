//! The TLS certificate in use. It is reloaded when its files change, so a renewal needs no restart and closes no connection.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use rustls::ServerConfig;
use rustls::crypto::ring::{Ticketer, default_provider};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::pair::{Files, Notice, Pair, PairError};

/// Interval at which the files are read.
const READ_EVERY: Duration = Duration::from_secs(10);
/// If a new problem is found, the files are read again after this delay before it is reported. A renewal writes one file after the other, so they may
/// not match for a moment.
const SETTLE: Duration = Duration::from_secs(1);

/// Certificate that is reloaded from its files. Cheap to clone; all clones share the certificate.
#[derive(Debug, Clone)]
pub struct Certificates(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    files: Files,
    used: ArcSwapOption<Pair>,
    again: Notify,
}

impl ResolvesServerCert for Inner {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.used.load().as_ref().map(|pair| pair.certified())
    }
}

impl Certificates {
    /// Reads the files. If they are not usable, handshakes fail until the files are fixed. [`Certificates::follow`] reports the problem.
    pub fn open(files: Files, now_s: u64) -> Self {
        let this = Self(Arc::new(Inner { files, used: ArcSwapOption::empty(), again: Notify::new() }));
        this.0.look(now_s);
        this
    }

    /// Returns server settings that always use the current certificate. `protocols` are offered by ALPN. If the list is empty, ALPN is not used.
    ///
    /// # Panics
    /// Never: the provider has cipher suites for TLS 1.2 and 1.3.
    pub fn server(&self, protocols: &[&str]) -> Arc<ServerConfig> {
        let builder = ServerConfig::builder_with_provider(Arc::new(default_provider())).with_safe_default_protocol_versions();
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
    pub fn read_again(&self) {
        self.0.again.notify_one();
    }

    /// Reloads the files periodically, and never returns. When a problem appears or changes, it is logged and passed to `tell`. When it is gone,
    /// `tell` gets `None`.
    ///
    /// # Cancel safety
    /// The current certificate stays in use.
    pub async fn follow(&self, now_s: fn() -> u64, mut tell: impl FnMut(Option<&Notice>)) {
        let mut told = None;
        loop {
            let mut notice = self.look(now_s).await;
            if notice.is_some() && notice != told {
                sleep(SETTLE).await;
                notice = self.look(now_s).await;
            }
            if notice != told {
                match &notice {
                    Some(notice) if notice.serves => tracing::warn!(%notice, "certificate"),
                    Some(notice) => tracing::error!(%notice, "certificate"),
                    None => tracing::info!("the problem with the certificate is gone"),
                }
                tell(notice.as_ref());
                told = notice;
            }
            // A timeout means that the interval is over.
            drop(timeout(READ_EVERY, self.0.again.notified()).await);
        }
    }

    /// Reads the files on another thread, because the disk may be slow.
    async fn look(&self, now_s: fn() -> u64) -> Option<Notice> {
        let inner = Arc::clone(&self.0);
        tokio::task::spawn_blocking(move || inner.look(now_s())).await.unwrap_or_default()
    }
}

impl Inner {
    fn look(&self, now_s: u64) -> Option<Notice> {
        let used = self.used.load_full();
        let (next, notice) = choose(used.clone(), Pair::read(&self.files).map(Arc::new), now_s);
        if let Some(next) = next.filter(|next| used.is_none_or(|used| !used.is(next))) {
            tracing::info!(file = %self.files.certificate.display(), last_day = next.last_day(), "certificate in use");
            self.used.store(Some(next));
        }
        notice
    }
}

/// Returns the certificate to use, and the problem to report. The old certificate stays in use if the new one cannot be read, or if the old one is
/// valid now and the new one is not.
fn choose(used: Option<Arc<Pair>>, read: Result<Arc<Pair>, PairError>, now_s: u64) -> (Option<Arc<Pair>>, Option<Notice>) {
    let refused = match read {
        Ok(new) => match &used {
            Some(old) if old.holds(now_s) && !new.holds(now_s) => new.notice(now_s),
            _ => {
                let notice = new.notice(now_s);
                return (Some(new), notice);
            }
        },
        Err(err) => Some(err.into()),
    };
    let still = used.as_ref().map(|old| (old.holds(now_s), format!("; still using the previous one, which ends on {}", old.last_day())));
    let notice = refused.map(|refused| match still {
        Some((serves, still)) => Notice { serves, next: refused.next + &still, ..refused },
        None => refused,
    });
    (used, notice)
}

#[cfg(test)]
mod tests;
