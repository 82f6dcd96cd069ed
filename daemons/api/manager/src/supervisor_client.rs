//! Connection to the supervisor, through which the pages read its state and send the commands of operators.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::timeout;
use tonic::metadata::MetadataValue;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use wk_business::limits::{MANAGER_PAGE_DEADLINE, MANAGER_ROLL_DEADLINE};
use wk_business::operators::Operator;
use wk_proto::Reason;
use wk_proto::supervisor::v1::supervisor_client::SupervisorClient;
use wk_proto::supervisor::v1::{InstanceStatus, Snapshot};
use wk_rpc::{InstanceRow, Table};

use super::lang::{Lang, texts};

texts! {
    supervisor_timeout = "the supervisor is not responding", "supervisor 没有响应";
}

/// Client of the supervisor that acts for one operator.
pub(crate) type Supervisor = SupervisorClient<InterceptedService<Channel, OperatorInterceptor>>;

/// Connection to `control.sock` of this node.
#[derive(Debug, Clone)]
pub struct SupervisorConnection {
    channel: Channel,
    socket: PathBuf,
    /// By node.
    cpu_trackers: Arc<Mutex<HashMap<u16, CpuTracker>>>,
}

/// Age and processor time of each process at the last two checks, to calculate the current load. Unit: ms.
#[derive(Debug, Default)]
struct CpuTracker(HashMap<u32, [(u64, u64); 2]>);

/// Minimum time between two checks that are compared. Unit: ms.
const SAMPLE_GAP_MS_MIN: u64 = 1500;

impl CpuTracker {
    /// Returns the processor use of a process since an earlier check, or since its start. Unit: thousandths of a core.
    fn usage(&mut self, instance: &InstanceStatus) -> u64 {
        let sample = (instance.up_ms, instance.cpu_ms);
        let average = instance.cpu_ms * 1000 / instance.up_ms.max(1);
        let [old, new] = self.0.entry(instance.pid).or_insert([sample; 2]);
        if sample.0 < new.0 {
            // The pid now belongs to another process.
            (*old, *new) = (sample, sample);
        } else if sample.0 - new.0 >= SAMPLE_GAP_MS_MIN {
            (*old, *new) = (*new, sample);
        }
        match sample.0 - old.0 {
            elapsed_ms @ 1000.. => sample.1.saturating_sub(old.1) * 1000 / elapsed_ms,
            _ => average,
        }
    }
}

/// Names the operator in each call, so that the supervisor can record it.
#[derive(Debug, Clone)]
pub struct OperatorInterceptor(Option<MetadataValue<tonic::metadata::Ascii>>);

impl Interceptor for OperatorInterceptor {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(name) = &self.0 {
            request.metadata_mut().insert("wk-operator", name.clone());
        }
        Ok(request)
    }
}

impl SupervisorConnection {
    pub fn new(runtime_dir: &Path) -> Self {
        let socket = runtime_dir.join("control.sock");
        Self { channel: wk_rpc::dial_lazy(&socket), socket, cpu_trackers: Arc::default() }
    }

    /// Returns whether this node has a supervisor. Does not check that the supervisor answers.
    pub(crate) fn socket_exists(&self) -> bool {
        self.socket.exists()
    }

    /// Returns the processor use of each process, in the given order. Unit: thousandths of a core.
    pub fn cpu_usage(&self, node: u16, instances: &[InstanceStatus]) -> Vec<u64> {
        let mut trackers = self.cpu_trackers.lock();
        let tracker = trackers.entry(node).or_default();
        tracker.0.retain(|pid, _| instances.iter().any(|instance| instance.pid == *pid));
        instances.iter().map(|instance| tracker.usage(instance)).collect()
    }

    /// Returns a client that acts for this operator.
    pub fn client_for(&self, operator: &Operator) -> Supervisor {
        // Names may contain characters that are not allowed in a header.
        self.client(OperatorInterceptor(operator.name.escape_default().to_string().parse().ok()))
    }

    /// Returns a client for this process's own calls, which name no operator.
    pub fn anonymous_client(&self) -> Supervisor {
        self.client(OperatorInterceptor(None))
    }

    fn client(&self, interceptor: OperatorInterceptor) -> Supervisor {
        SupervisorClient::with_interceptor(self.channel.clone(), interceptor)
            .max_decoding_message_size(wk_rpc::limits::MESSAGE_BYTES_MAX)
    }
}

/// Waits for the answer to a call, at most for [`MANAGER_PAGE_DEADLINE`].
pub async fn call_with_timeout<T>(call: impl Future<Output = Result<tonic::Response<T>, Status>>) -> Result<T, Status> {
    call_within(MANAGER_PAGE_DEADLINE, call).await
}

/// Makes a call for which the supervisor tries the installed programs: a roll, its plan, or a reload.
pub(crate) async fn call_with_trial<T>(
    call: impl Future<Output = Result<tonic::Response<T>, Status>>,
) -> Result<T, Status> {
    call_within(MANAGER_ROLL_DEADLINE, call).await
}

async fn call_within<T>(
    deadline: Duration,
    call: impl Future<Output = Result<tonic::Response<T>, Status>>,
) -> Result<T, Status> {
    let result = timeout(deadline, call).await.unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer in time")));
    result.map(tonic::Response::into_inner)
}

/// Says why a call failed, for an operator. A refusal has the supervisor's own text, or its translation.
pub(crate) fn describe_error(t: Lang, status: &Status) -> String {
    match status.code() {
        Code::Unavailable | Code::DeadlineExceeded => t.supervisor_timeout().to_owned(),
        _ => t.reason(&Reason::from_status(status)),
    }
}

/// Creates a status from the node table, for nodes whose supervisor does not answer. `None`: there is no table yet.
pub(crate) fn status_from_table(table: &Table) -> Option<Snapshot> {
    if table.epoch == 0 {
        return None;
    }
    let instances = table.instances().map(status_from_row).collect();
    Some(Snapshot { admitted: table.accepts_clients, instances, ..Snapshot::default() })
}

fn status_from_row(row: &InstanceRow) -> InstanceStatus {
    InstanceStatus {
        name: row.name.to_string(),
        state: row.state.into(),
        pid: row.pid,
        generation: row.generation,
        wanted: true,
        ..InstanceStatus::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_falls_back_to_the_node_table() {
        use wk_proto::node::v1::{Instance, State, Table as TableProto};
        let instance = Instance { name: "api@0".into(), state: State::Ready.into(), ..Instance::default() };
        let status = status_from_table(&Table::from(TableProto {
            epoch: 3,
            node_id: 1,
            admitted: true,
            instances: vec![instance],
            ..TableProto::default()
        }))
        .unwrap();
        assert!(status.admitted);
        assert_eq!(status.instances.len(), 1);
        assert!(status.instances[0].state() == State::Ready);
        assert_eq!(status_from_table(&Table::default()), None);
    }

    #[test]
    fn cpu_usage_is_measured_between_samples() {
        let mut tracker = CpuTracker::default();
        let mut usage =
            |cpu_ms, up_ms| tracker.usage(&InstanceStatus { pid: 7, cpu_ms, up_ms, ..InstanceStatus::default() });
        assert_eq!(usage(1000, 10_000), 100, "the first value is the average since the start");
        assert_eq!(usage(1010, 10_500), 96, "the previous sample is too recent to compare with");
        assert_eq!(usage(2000, 12_000), 500);
        assert_eq!(usage(2000, 14_000), 0);
        assert_eq!(usage(30, 100), 300, "another process");
    }
}
