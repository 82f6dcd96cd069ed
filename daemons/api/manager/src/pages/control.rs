//! Connection to the supervisor, through which the pages read its state and send the commands of operators.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::timeout;
use tonic::metadata::MetadataValue;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use wk_business::limits::PAGE_DEADLINE;
use wk_business::operators::Operator;
use wk_proto::supervisor::v1::supervisor_client::SupervisorClient;
use wk_proto::supervisor::v1::{InstanceStatus, Snapshot};
use wk_rpc::{Row, Table};

use super::lang::{Lang, texts};

texts! {
    supervisor_is_silent = "the supervisor does not answer", "supervisor 没有响应";
}

/// Client of the supervisor that acts for one operator.
pub(crate) type Supervisor = SupervisorClient<InterceptedService<Channel, Acting>>;

/// Connection to `control.sock` of this node.
#[derive(Debug, Clone)]
pub struct Control {
    channel: Channel,
    socket: PathBuf,
    busy: Arc<Mutex<Busy>>,
}

/// Age and processor time of each process at the last two checks, to calculate the current load. Unit: ms.
#[derive(Debug, Default)]
struct Busy(HashMap<u32, [(u64, u64); 2]>);

/// Minimum time between two checks that are compared. Unit: ms.
const LOOKS_APART_MS: u64 = 1500;

impl Busy {
    /// Returns the processor use of a process since an earlier check, or since its start. Unit: thousandths of a core.
    fn of(&mut self, one: &InstanceStatus) -> u64 {
        let (now, whole) = ((one.up_ms, one.cpu_ms), one.cpu_ms * 1000 / one.up_ms.max(1));
        let [old, new] = self.0.entry(one.pid).or_insert([now; 2]);
        if now.0 < new.0 {
            // The pid now belongs to another process.
            (*old, *new) = (now, now);
        } else if now.0 - new.0 >= LOOKS_APART_MS {
            (*old, *new) = (*new, now);
        }
        match now.0 - old.0 {
            past @ 1000.. => now.1.saturating_sub(old.1) * 1000 / past,
            _ => whole,
        }
    }
}

/// Names the operator in each call, so that the supervisor can record it.
#[derive(Debug, Clone)]
pub struct Acting(Option<MetadataValue<tonic::metadata::Ascii>>);

impl Interceptor for Acting {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(name) = &self.0 {
            request.metadata_mut().insert("wk-operator", name.clone());
        }
        Ok(request)
    }
}

impl Control {
    pub fn new(runtime: &Path) -> Self {
        let socket = runtime.join("control.sock");
        Self { channel: wk_rpc::dial_lazy(&socket), socket, busy: Arc::default() }
    }

    /// Returns whether this node has a supervisor. Does not check that the supervisor answers.
    pub(crate) fn is_there(&self) -> bool {
        self.socket.exists()
    }

    /// Returns the processor use of each process, in the given order. Unit: thousandths of a core.
    pub fn busy(&self, all: &[InstanceStatus]) -> Vec<u64> {
        let mut busy = self.busy.lock();
        busy.0.retain(|pid, _| all.iter().any(|one| one.pid == *pid));
        all.iter().map(|one| busy.of(one)).collect()
    }

    /// Returns a client that acts for this operator.
    pub fn of(&self, operator: &Operator) -> Supervisor {
        // Names may contain characters that are not allowed in a header.
        self.acting(Acting(operator.name.escape_default().to_string().parse().ok()))
    }

    /// Returns a client for this process's own calls, which name no operator.
    pub fn own(&self) -> Supervisor {
        self.acting(Acting(None))
    }

    fn acting(&self, acting: Acting) -> Supervisor {
        SupervisorClient::with_interceptor(self.channel.clone(), acting).max_decoding_message_size(wk_rpc::limits::MESSAGE_BYTES_MAX)
    }
}

/// Waits for the answer to a call, at most for [`PAGE_DEADLINE`].
pub async fn answer<T>(call: impl Future<Output = Result<tonic::Response<T>, Status>>) -> Result<T, Status> {
    let answer = timeout(PAGE_DEADLINE, call).await.unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer in time")));
    answer.map(tonic::Response::into_inner)
}

/// Says why a call failed, for an operator. A refusal has the supervisor's own text, or its translation.
pub(crate) fn why_not(t: Lang, status: &Status) -> String {
    match status.code() {
        Code::Unavailable | Code::DeadlineExceeded => t.supervisor_is_silent().to_owned(),
        _ => t.quoted(status.message()),
    }
}

/// Creates a status from the node table, for nodes whose supervisor does not answer. `None`: there is no table yet.
pub(crate) fn of_table(table: &Table) -> Option<Snapshot> {
    let instance = |row: &Row| InstanceStatus {
        name: row.name.to_string(),
        state: row.state.into(),
        pid: row.pid,
        generation: row.generation,
        wanted: true,
        ..InstanceStatus::default()
    };
    let instances = table.instances().map(instance).collect();
    (table.epoch > 0).then(|| Snapshot { admitted: table.admitted, instances, ..Snapshot::default() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_a_supervisor_the_table_says_how_the_processes_are() {
        use wk_proto::node::v1::{Instance, State, Table as Told};
        let instance = Instance { name: "api@0".into(), state: State::Ready.into(), ..Instance::default() };
        let status =
            of_table(&Table::from(Told { epoch: 3, node_id: 1, admitted: true, instances: vec![instance], ..Told::default() })).unwrap();
        assert!(status.admitted && status.instances.len() == 1 && status.instances[0].state() == State::Ready);
        assert_eq!(of_table(&Table::default()), None);
    }

    #[test]
    fn use_is_that_since_the_last_look() {
        let mut busy = Busy::default();
        let mut of = |cpu_ms, up_ms| busy.of(&InstanceStatus { pid: 7, cpu_ms, up_ms, ..InstanceStatus::default() });
        assert_eq!(of(1000, 10_000), 100, "since its start");
        assert_eq!(of(1010, 10_500), 96, "too close");
        assert_eq!(of(2000, 12_000), 500);
        assert_eq!(of(2000, 14_000), 0);
        assert_eq!(of(30, 100), 300, "another process");
    }
}
