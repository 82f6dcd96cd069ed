//! Writes the report of this node about its processes (`proto/wk/api/v1/report.proto`).

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;

use futures_util::future::{OptionFuture, join_all};
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};
use wk_os::clock::{monotonic_us, unix_ms};
use wk_proto::api::v1::reports_server::{Reports, ReportsServer};
use wk_proto::api::v1::{NodeReport, ProcessReport, ReportRequest, StateEvents};
use wk_proto::lifecycle::v1::MetricsRequest;
use wk_proto::lifecycle::v1::admin_client::AdminClient;
use wk_proto::node::v1::Addresses;
use wk_proto::supervisor::v1::supervisor_client::SupervisorClient;
use wk_proto::supervisor::v1::{EventsRequest, StatusRequest, WhyRequest};
use wk_rpc::limits::MESSAGE_BYTES_MAX;
use wk_rpc::{InstanceRow, NodeTableWatch, dial, dial_lazy};

use crate::config::Config;
use crate::limits::{REPORT_DEADLINE, REPORT_EVENTS_MAX};

/// Asks the daemons and the supervisor of this node. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Reporter {
    config: Arc<Config>,
    table: NodeTableWatch,
    supervisor: SupervisorClient<Channel>,
}

impl Reporter {
    pub fn new(config: Arc<Config>, table: NodeTableWatch, runtime_dir: &Path) -> Self {
        let supervisor = SupervisorClient::new(dial_lazy(runtime_dir.join("control.sock")));
        Self { config, table, supervisor: supervisor.max_decoding_message_size(MESSAGE_BYTES_MAX) }
    }

    /// Creates the service for the link socket.
    pub fn into_service(self) -> ReportsServer<Self> {
        ReportsServer::new(self)
    }

    /// Returns within [`REPORT_DEADLINE`], without the parts that have not arrived.
    pub(super) async fn report(&self, request: &ReportRequest) -> NodeReport {
        let table = self.table.get();
        let node = u32::from(self.config.node.0);
        let rows = table.instances().filter(|row| is_requested(request, row));
        let status = async { self.supervisor.clone().status(StatusRequest::default()).await };
        let explain = |name| async { self.supervisor.clone().why(WhyRequest { name }).await };
        let (processes, status, explanation, events) = tokio::join!(
            join_all(rows.map(|row| read_part(Some(read_process(row, request))))),
            read_part(request.status.then_some(status)),
            read_part(request.explain.get(&node).cloned().map(explain)),
            read_part(request.events_since_ms.get(&node).map(|since_ms| self.read_events(*since_ms))),
        );
        let [tcp, ws, wss, _] = self.config.client_addrs();
        NodeReport {
            monotonic_us: monotonic_us(),
            now_ms: unix_ms(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            client_addrs: Some(Addresses { tcp, ws, wss, ..Addresses::default() }),
            api_url: self.config.monitoring.api_url.clone(),
            manager_addr: self.config.monitoring.manager_addr.clone(),
            incomplete: processes.contains(&None),
            processes: processes.into_iter().flatten().collect(),
            status: status.map(Response::into_inner),
            explanation: explanation.map(Response::into_inner),
            events,
        }
    }

    async fn read_events(&self, since_ms: u64) -> Result<StateEvents, Status> {
        let request = EventsRequest { since_ms, ..EventsRequest::default() };
        let mut stream = self.supervisor.clone().events(request).await?.into_inner();
        let mut events = VecDeque::new();
        while let Some(event) = stream.message().await? {
            events.extend((event.kind == "state").then_some(event));
            if events.len() > REPORT_EVENTS_MAX {
                events.pop_front();
            }
        }
        Ok(StateEvents { events: events.into() })
    }
}

#[tonic::async_trait]
impl Reports for Reporter {
    async fn get(&self, request: Request<ReportRequest>) -> Result<Response<NodeReport>, Status> {
        Ok(Response::new(self.report(request.get_ref()).await))
    }
}

fn is_requested(request: &ReportRequest, row: &InstanceRow) -> bool {
    (!request.metrics.is_empty() || request.trace.is_some())
        && (request.daemons.is_empty() || request.daemons.iter().any(|name| name == row.name.daemon.name()))
        && row.is_dialable()
        && !row.health_socket.as_os_str().is_empty()
}

/// `None`: the part was not requested, or it has failed or timed out.
async fn read_part<T>(call: Option<impl Future<Output = Result<T, Status>>>) -> Option<T> {
    let result = timeout(REPORT_DEADLINE, OptionFuture::from(call.map(Box::pin))).await.ok()??;
    result.inspect_err(|err| tracing::debug!(%err, "a part of a report is missing")).ok()
}

async fn read_process(row: &InstanceRow, request: &ReportRequest) -> Result<ProcessReport, Status> {
    let channel = dial(&row.health_socket).await.map_err(|err| Status::unavailable(err.to_string()))?;
    let mut client = AdminClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let mut report = ProcessReport { name: row.name.to_string(), ..ProcessReport::default() };
    if !request.metrics.is_empty() {
        let page = client.metrics(MetricsRequest {}).await?.into_inner().text;
        let is_wanted = |line: &&str| request.metrics.iter().any(|prefix| line.starts_with(prefix));
        report.metrics = page.split_inclusive('\n').filter(is_wanted).collect();
    }
    if let Some(trace) = request.trace {
        report.trace = Some(client.hops(trace).await?.into_inner());
    }
    Ok(report)
}

/// Returns the values of a metric in all processes of a report, with any labels.
pub fn metric_values(report: &NodeReport, name: &str) -> impl Iterator<Item = f64> {
    report.processes.iter().flat_map(|process| process.metrics.lines()).filter_map(move |line| {
        let rest = line.strip_prefix(name)?;
        // Another metric may have a name that begins with this one.
        rest.starts_with([' ', '{']).then(|| rest.rsplit(' ').next()?.parse().ok())?
    })
}

/// Returns the sum of [`metric_values`], without its fraction. `None`: no process has the metric.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a float is cut to the range of the type")]
pub fn metric_sum(report: &NodeReport, name: &str) -> Option<u64> {
    metric_values(report, name).reduce(|sum, value| sum + value).map(|sum| sum as u64)
}
