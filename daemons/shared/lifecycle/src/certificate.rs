//! TLS certificate of a daemon.

use wk_rpc::clock::unix_s;
use wk_tls::{Certificates, Files, Notice};

use crate::context::Context;

impl Context {
    /// Returns the configured certificate. It is reloaded when its files change, until the drain begins.
    /// Its state is reported as the health of `component`.
    #[must_use]
    pub fn certificates(&self, component: &'static str) -> Certificates {
        let (certificate, key) = self.config().tls_files();
        let certificates = Certificates::open(Files { certificate, key }, unix_s());
        let (followed, again) = (certificates.clone(), certificates.clone());
        self.set_reread(move || again.read_again());
        self.component(component).serving();
        let (told, stop) = (self.clone(), self.shutdown_token());
        self.tasks().spawn(async move {
            let tell =
                |notice: Option<&Notice>| told.set_notice(component, notice.is_none_or(|n| n.serves), notice.map(ToString::to_string));
            stop.run_until_cancelled(followed.follow(unix_s, tell)).await
        });
        certificates
    }
}
