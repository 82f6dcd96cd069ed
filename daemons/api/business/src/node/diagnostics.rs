//! Reads metrics and problems from all daemons of the node, and merges their metrics into one page.
//!
//! The pages are read from the admin sockets of the daemons, all in parallel. Samples get the labels `daemon` and
//! `slot`, which separate the same metric of several processes. The HELP and TYPE lines of each family appear once. No
//! label names the node, because the scraper adds it. The supervisor labels its own series.

use std::path::Path;

use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use futures_util::future::join_all;
use tokio::time::timeout;
use wk_proto::lifecycle::v1::admin_client::AdminClient;
use wk_proto::lifecycle::v1::{ComponentsRequest, MetricsRequest};
use wk_proto::supervisor::v1 as supervisor;
use wk_proto::supervisor::v1::supervisor_client::SupervisorClient;
use wk_rpc::limits::MESSAGE_BYTES_MAX;
use wk_rpc::{InstanceRow, Table, dial};
use wk_types::{Daemon, InstanceName};

use crate::limits::METRICS_FETCH_DEADLINE;
use crate::metrics::ApiMetrics;

/// Components of the cluster daemon that report a full disk and damaged files.
const STORAGE_COMPONENTS: [&str; 2] = ["wk.cluster.room", "wk.cluster.integrity"];

/// Reads the pages of all other instances in the table. Pages that do not arrive in time are left out. Also returns
/// the number of missing pages.
pub async fn fetch_metrics(table: &Table, local_name: InstanceName) -> (Vec<(InstanceName, String)>, u64) {
    let others = table.instances().filter(|row| row.name != local_name);
    let rows = others.filter(|row| row.is_dialable() && !row.health_socket.as_os_str().is_empty());
    let requests = rows.cloned().map(|row| async move {
        let page = timeout(METRICS_FETCH_DEADLINE, fetch_page(&row)).await;
        match page {
            Ok(Ok(text)) => Ok((row.name, text)),
            Ok(Err(err)) => Err((row.name, err)),
            Err(_) => Err((row.name, "no answer in time".to_owned())),
        }
    });
    let mut found = Vec::new();
    let mut failures = 0;
    for result in join_all(requests).await {
        match result {
            Ok(page) => found.push(page),
            Err((instance, err)) => {
                failures += 1;
                tracing::warn!(%instance, err, "metrics are missing");
            }
        }
    }
    (found, failures)
}

/// Problem of a cluster daemon that is ready, with its text for the operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClusterProblem {
    /// A disk is full, or a file is damaged. Some requests fail or go to other nodes, and everything else works.
    Storage(String),
    /// Clients of this node are not served.
    NotServing(String),
}

/// Returns the worst problem of this node's cluster daemon. `None`: it has no problem, or does not respond in time.
pub async fn cluster_problem(table: &Table) -> Option<ClusterProblem> {
    let row = table.instances().find(|row| row.name.daemon == Daemon::Cluster && row.is_dialable())?;
    let request = async {
        let mut client = AdminClient::new(dial(&row.health_socket).await.ok()?);
        let components = client.components(ComponentsRequest {}).await.ok()?.into_inner().components;
        let problems = components.into_iter().filter(|component| !component.serving && !component.why.is_empty());
        let is_storage = |name: &str| STORAGE_COMPONENTS.contains(&name);
        // Any other problem is worse.
        let worst = problems.min_by_key(|component| is_storage(&component.name))?;
        Some(if is_storage(&worst.name) {
            ClusterProblem::Storage(worst.why)
        } else {
            ClusterProblem::NotServing(worst.why)
        })
    };
    timeout(METRICS_FETCH_DEADLINE, request).await.ok().flatten()
}

async fn fetch_page(row: &InstanceRow) -> Result<String, String> {
    let channel = dial(&row.health_socket).await.map_err(|e| e.to_string())?;
    let mut client = AdminClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
    Ok(client.metrics(MetricsRequest {}).await.map_err(|e| e.message().to_owned())?.into_inner().text)
}

/// Reads the series of the supervisor. `None`: the node has none, because systemd runs its daemons. A supervisor that
/// was killed has left its socket behind.
async fn fetch_supervisor_page(runtime_dir: &Path) -> Option<Result<String, String>> {
    let socket = runtime_dir.join("control.sock");
    if !socket.exists() {
        return None;
    }
    let request = async {
        let channel = dial(&socket).await.map_err(|e| e.to_string())?;
        let mut client = SupervisorClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let reply = client.metrics(supervisor::MetricsRequest { supervisor_only: true }).await;
        Ok(reply.map_err(|e| e.message().to_owned())?.into_inner().supervisor_text)
    };
    Some(timeout(METRICS_FETCH_DEADLINE, request).await.unwrap_or_else(|_| Err("no answer in time".to_owned())))
}

/// The series that says whether the supervisor has answered.
fn supervisor_up_series(is_up: bool) -> String {
    let [name, kind, help] =
        ["wk_supervisor_up", "gauge", "0 while the supervisor is dead or hangs. Absent with wukongim.target."];
    format!("# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {}\n", u8::from(is_up))
}

/// The response to `/metrics`: the pages of the daemons, and the series of the supervisor if it answers in time.
pub async fn metrics_response(
    daemon_pages: impl Future<Output = Vec<(InstanceName, String)>>,
    runtime_dir: &Path,
    metrics: &ApiMetrics,
) -> Response {
    let (daemon_pages, supervisor_page) = tokio::join!(daemon_pages, fetch_supervisor_page(runtime_dir));
    let mut page = merge_metrics(&daemon_pages);
    match supervisor_page {
        None => {}
        Some(Ok(text)) => page += &(text + &supervisor_up_series(true)),
        Some(Err(err)) => {
            metrics.gather_failures.inc();
            tracing::warn!(instance = "supervisor", err, "metrics are missing");
            page += &supervisor_up_series(false);
        }
    }
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8; escaping=values")], page).into_response()
}

/// Merges pages into one valid page, with the labels `daemon` and `slot`.
pub fn merge_metrics(pages: &[(InstanceName, String)]) -> String {
    let labels = |instance: &InstanceName| wk_telemetry::daemon_labels(instance.daemon, instance.slot);
    wk_telemetry::merge_metrics(pages.iter().map(|(instance, page)| (labels(instance), page.as_str())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merges_metric_families_of_several_daemons() {
        let page = "# HELP a_total A.\n# TYPE a_total counter\na_total 1\n\
                    # HELP h H.\n# TYPE h histogram\nh_bucket{le=\"1\"} 0\nh_bucket{le=\"+Inf\"} 2\nh_sum 3\n\
                    h_count 2\n";
        let user = ("worker.user@0".parse().unwrap(), page.to_owned());
        let push = (
            "worker.push@1".parse().unwrap(),
            "# HELP a_total A.\n# TYPE a_total counter\na_total{x=\"y\"} 4\n".to_owned(),
        );
        assert_eq!(
            merge_metrics(&[user, push]),
            "# HELP a_total A.\n# TYPE a_total counter\n\
             a_total{daemon=\"worker.user\",slot=\"0\"} 1\n\
             a_total{daemon=\"worker.push\",slot=\"1\",x=\"y\"} 4\n\
             # HELP h H.\n# TYPE h histogram\n\
             h_bucket{daemon=\"worker.user\",slot=\"0\",le=\"1\"} 0\n\
             h_bucket{daemon=\"worker.user\",slot=\"0\",le=\"+Inf\"} 2\n\
             h_sum{daemon=\"worker.user\",slot=\"0\"} 3\n\
             h_count{daemon=\"worker.user\",slot=\"0\"} 2\n"
        );
    }

    #[test]
    fn merge_labels_every_sample_of_a_real_registry() {
        let metrics = wk_telemetry::Metrics::new();
        let api = crate::metrics::ApiMetrics::new(&metrics);
        api.count_response(crate::metrics::ResponseClass::Ok);
        let merged = merge_metrics(&[("api@0".parse().unwrap(), metrics.gather())]);
        assert!(merged.contains("wk_api_requests_total{daemon=\"api\",slot=\"0\",class=\"ok\"} 1\n"), "{merged}");
        let types = merged.lines().filter(|l| l.starts_with("# TYPE wk_api_request_seconds ")).count();
        assert_eq!(types, 1);
        for line in merged.lines().filter(|l| !l.starts_with('#')) {
            assert!(line.contains("{daemon=\"api\",slot=\"0\""), "{line}");
        }
    }
}
