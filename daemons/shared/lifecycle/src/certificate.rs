//! TLS certificate of a daemon.

use wk_os::clock::unix_s;
use wk_proto::{Reason, reasons};
use wk_tls::{CertFiles, CertProblem, Certificates, Validity};

use crate::context::Context;

impl Context {
    /// Returns the configured certificate. It is reloaded when its files change, until the drain begins.
    /// Its state is reported as the health of `component`.
    #[must_use]
    pub fn certificates(&self, component: &'static str) -> Certificates {
        let (certificate, key) = self.config().tls_files();
        let certificates = Certificates::open(CertFiles { certificate, key }, unix_s());
        let watcher = certificates.clone();
        let reloader = certificates.clone();
        self.set_reload_hook(move || reloader.request_reload());
        self.component(component).set_serving();
        let context = self.clone();
        let shutdown = self.shutdown_token();
        self.tasks().spawn(async move {
            let report = |problem: Option<&CertProblem>| {
                context.set_component_status(
                    component,
                    problem.is_none_or(|problem| problem.is_serving),
                    problem.map(to_reason),
                )
            };
            shutdown.run_until_cancelled(watcher.watch(unix_s, report)).await
        });
        certificates
    }
}

fn to_reason(problem: &CertProblem) -> Reason {
    match &problem.validity {
        Some((Validity::Expiring, file, date)) => reasons::certificate_expiring(problem, file.display(), date),
        Some((Validity::Expired, file, date)) => reasons::certificate_expired(problem, file.display(), date),
        Some((Validity::NotYetValid, file, date)) => reasons::certificate_not_yet_valid(problem, file.display(), date),
        Some((Validity::Valid, ..)) | None => problem.to_string().into(),
    }
}
