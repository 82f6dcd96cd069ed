//! Control thread. It serves `control.sock` for `wkctl` and `node.sock` for the daemons, answers queries from snapshots, and sends commands
//! to the engine through one queue.

use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request as Rq, Response, Status};
use wk_ctl::names;
use wk_ctl::words::state_name;
use wk_proto::lifecycle::v1::ComponentsRequest;
use wk_proto::lifecycle::v1::admin_client::AdminClient;
use wk_proto::node::v1 as node;
use wk_proto::supervisor::v1 as pb;
use wk_proto::supervisor::v1::supervisor_server::Supervisor;
use wk_types::{Daemon, Exit, InstanceName};

use crate::control::roles::Actor;
use crate::engine::{Mark, Snapshot};
use crate::limits::{BACK_AFTER_MAX, METRICS_TIMEOUT, STREAM_QUEUE};
use crate::table::{InstanceView, Kind, Overall, Refusal, Request, State, severity};
use shared::BoxStream;

mod ancestry;
mod answers;
mod node_service;
mod page;
mod peer;
mod program;
pub mod roles;
mod settings;
mod shared;
mod streams;

pub(crate) use answers::{graph, plan as plan_reply};
pub use node_service::NodeService;
pub use peer::{Conn, Guard, accepted};
pub use shared::Shared;

impl Shared {
    /// Status, marked as degraded if a component of a ready daemon does not work. With `deep`, it lists the components of all daemons.
    async fn full_status(&self, snapshot: &Snapshot, names: &[String], deep: bool) -> pb::Snapshot {
        let mut status = self.status(snapshot, names);
        if self.add_troubles(&mut status.instances, deep).await && status.overall == Overall::Ready.name() {
            Overall::Degraded.name().clone_into(&mut status.overall);
        }
        status
    }

    /// Adds components that do not work to the explanation of one instance. Also updates the first entry in the chain of causes, which is
    /// the same instance.
    async fn explain_trouble(&self, reply: &mut pb::WhyReply) {
        let Some(instance) = &mut reply.instance else { return };
        if self.add_troubles(std::slice::from_mut(instance), false).await
            && let Some(first) = reply.chain.first_mut()
        {
            first.state = state_name(State::Degraded.into());
            first.why.clone_from(&instance.why);
        }
    }

    /// Asks the daemons for the state of their components. With `deep`, also adds the components to `instances`. Returns whether a
    /// component of a ready daemon does not work.
    async fn add_troubles(&self, instances: &mut [pb::InstanceStatus], deep: bool) -> bool {
        // Only ask ready daemons that may have something to report. The cluster reports a full disk, the api reports closed channels, and
        // daemons with TLS report problems with their certificate.
        let addresses = self.snapshot.borrow().node.addresses.clone();
        let sealed = |labels: &[&str]| addresses.iter().any(|a| labels.iter().any(|l| a.split(' ').next() == Some(l)));
        let talks = [(Daemon::Cluster, true), (Daemon::Gateway, sealed(&["wss", "tls"])), (Daemon::Api, true)];
        let talks = |i: &pb::InstanceStatus| {
            i.state() == node::State::Ready && talks.iter().any(|(daemon, talks)| *talks && i.name.starts_with(daemon.name()))
        };
        // Ask all daemons in parallel, so that several that do not answer cost only one timeout.
        let asked = instances.iter_mut().filter(|i| i.pid != 0 && (deep || talks(i))).map(|instance| async {
            let Ok(name) = instance.name.parse() else { return false };
            let (health, _) = self.config.sockets(name, instance.generation);
            let mut client = AdminClient::new(wk_rpc::dial_lazy(health));
            // Without an answer there are no components to show. The state of the daemon gives the reason.
            let answer = tokio::time::timeout(METRICS_TIMEOUT, client.components(ComponentsRequest {})).await;
            let Ok(Ok(reply)) = answer else { return false };
            let list = reply.into_inner().components.into_iter();
            instance.components = list.map(|c| pb::Component { name: c.name, serving: c.serving, why: c.why }).collect();
            let degraded = answers::add_trouble(instance);
            if !deep {
                instance.components.clear();
            }
            degraded
        });
        futures_util::future::join_all(asked).await.contains(&true)
    }

    async fn op(&self, kind: Kind, request: Rq<pb::OpRequest>) -> Result<Response<BoxStream<pb::OpEvent>>, Status> {
        let actor = peer::actor(&request);
        let request = Request { kind, asked: request.into_inner() };
        if let Err(refusal) = self.reads_data(kind, &request.asked.names).await {
            return Ok(op_stream(Err(refusal)));
        }
        self.ask(move |engine| engine.operate(request, &actor)).await.map(op_stream)
    }

    async fn mark(&self, mark: Mark, names: Vec<String>, actor: Actor) -> Result<Response<pb::CommandReply>, Status> {
        self.ask(move |engine| engine.mark(mark, &names, &actor)).await.map(answers::done)
    }
}

/// Turns a scale request into a general request for an operation.
fn scale_request(scale: pb::ScaleRequest) -> Result<(Kind, pb::OpRequest), Refusal> {
    let daemon = scale.daemon.parse().map_err(|_| Refusal::new(Exit::Unknown, names::no_pool(&scale.daemon)))?;
    let pb::ScaleRequest { idempotency_key, no_wait, cancel_on_disconnect, .. } = scale;
    let op = pb::OpRequest { idempotency_key, no_wait, cancel_on_disconnect, ..Default::default() };
    Ok((Kind::Scale(daemon, u16::try_from(scale.replicas).unwrap_or(u16::MAX)), op))
}

fn op_stream(begun: Result<mpsc::Receiver<pb::OpEvent>, Refusal>) -> Response<BoxStream<pb::OpEvent>> {
    match begun {
        Ok(events) => Response::new(Box::pin(ReceiverStream::new(events).map(Ok))),
        Err(refusal) => Response::new(Box::pin(tokio_stream::once(Ok(answers::refused(refusal))))),
    }
}

/// Service of `control.sock`.
#[derive(Debug)]
pub struct ControlService(pub Shared);

#[tonic::async_trait]
impl Supervisor for ControlService {
    async fn hello(&self, _: Rq<pb::HelloRequest>) -> Result<Response<pb::HelloReply>, Status> {
        let version = env!("CARGO_PKG_VERSION").to_owned();
        let node_id = self.0.config.node_id.into();
        Ok(Response::new(pb::HelloReply { version, pid: std::process::id(), node_id, exec: self.0.exec }))
    }

    async fn status(&self, request: Rq<pb::StatusRequest>) -> Result<Response<pb::Snapshot>, Status> {
        let snapshot = self.0.snapshot.borrow().clone();
        let request = request.into_inner();
        Ok(Response::new(self.0.full_status(&snapshot, &request.names, request.deep).await))
    }

    type WatchStatusStream = BoxStream<pb::Snapshot>;

    async fn watch_status(&self, request: Rq<pb::StatusRequest>) -> Result<Response<Self::WatchStatusStream>, Status> {
        let (shared, names) = (self.0.clone(), request.into_inner().names);
        let stream = streams::pictures(self.0.snapshot.clone()).then(move |snapshot| {
            let (shared, names) = (shared.clone(), names.clone());
            async move { Ok(shared.full_status(&snapshot, &names, false).await) }
        });
        Ok(Response::new(Box::pin(stream)))
    }

    type StartStream = BoxStream<pb::OpEvent>;

    async fn start(&self, request: Rq<pb::OpRequest>) -> Result<Response<Self::StartStream>, Status> {
        self.0.op(Kind::Start, request).await
    }

    type StopStream = BoxStream<pb::OpEvent>;

    async fn stop(&self, request: Rq<pb::OpRequest>) -> Result<Response<Self::StopStream>, Status> {
        self.0.op(Kind::Stop, request).await
    }

    type RestartStream = BoxStream<pb::OpEvent>;

    async fn restart(&self, request: Rq<pb::OpRequest>) -> Result<Response<Self::RestartStream>, Status> {
        self.0.op(Kind::Restart, request).await
    }

    type RollStream = BoxStream<pb::OpEvent>;

    async fn roll(&self, request: Rq<pb::OpRequest>) -> Result<Response<Self::RollStream>, Status> {
        self.0.op(Kind::Roll, request).await
    }

    type ScaleStream = BoxStream<pb::OpEvent>;

    async fn scale(&self, request: Rq<pb::ScaleRequest>) -> Result<Response<Self::ScaleStream>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        match scale_request(request) {
            Err(refusal) => Ok(op_stream(Err(refusal))),
            Ok((kind, request)) => self.0.op(kind, Rq::from_parts(metadata, extensions, request)).await,
        }
    }

    async fn plan(&self, request: Rq<pb::PlanRequest>) -> Result<Response<pb::PlanReply>, Status> {
        let pb::PlanRequest { kind, op, scale } = request.into_inner();
        let op = op.unwrap_or_default();
        let request = match kind.as_str() {
            "start" => Ok((Kind::Start, op)),
            "stop" => Ok((Kind::Stop, op)),
            "restart" => Ok((Kind::Restart, op)),
            "roll" => Ok((Kind::Roll, op)),
            "scale" => scale_request(scale.unwrap_or_default()),
            _ => return Err(Status::invalid_argument("kind is none of start, stop, restart, roll, scale")),
        };
        let planned = match request {
            Err(refusal) => Err(refusal),
            Ok((kind, asked)) => match self.0.reads_data(kind, &asked.names).await {
                Err(refusal) => Err(refusal),
                Ok(()) => self.0.ask(move |engine| engine.plan(&Request { kind, asked })).await?,
            },
        };
        Ok(Response::new(answers::plan(planned)))
    }

    async fn ops(&self, _: Rq<pb::OpsRequest>) -> Result<Response<pb::OpsReply>, Status> {
        Ok(Response::new(pb::OpsReply { ops: self.0.snapshot.borrow().node.ops.clone() }))
    }

    type WaitOpStream = BoxStream<pb::OpEvent>;

    async fn wait_op(&self, request: Rq<pb::OpId>) -> Result<Response<Self::WaitOpStream>, Status> {
        let op = request.into_inner().op;
        self.0.ask(move |engine| engine.listen(op, false)).await.map(op_stream)
    }

    async fn cancel_op(&self, request: Rq<pb::OpId>) -> Result<Response<pb::CommandReply>, Status> {
        let actor = peer::actor(&request);
        let op = request.into_inner().op;
        self.0.ask(move |engine| engine.cancel(op, &actor)).await.map(answers::done)
    }

    async fn why(&self, request: Rq<pb::WhyRequest>) -> Result<Response<pb::WhyReply>, Status> {
        let wanted = request.into_inner().name;
        let snapshot = self.0.snapshot.borrow().clone();
        // If a daemon is named, explain the slot with the most serious state.
        let named = snapshot.instances.iter().filter(|v| names::means(&wanted, &v.name.to_string()));
        let Some(name) = named.max_by_key(|v| (severity(v.state), std::cmp::Reverse(v.name))).map(|v| v.name) else {
            let message = names::unknown(&wanted, &names::known(snapshot.instances.iter().map(|v| v.name)));
            return Ok(Response::new(pb::WhyReply { code: Exit::Unknown.code().into(), message, ..Default::default() }));
        };
        let why = self.0.ask(move |engine| engine.why(name)).await?;
        let mut reply = why.map_or_else(pb::WhyReply::default, |why| self.0.why(&snapshot, &why));
        self.0.explain_trouble(&mut reply).await;
        Ok(Response::new(reply))
    }

    async fn hold(&self, request: Rq<pb::HoldRequest>) -> Result<Response<pb::CommandReply>, Status> {
        let actor = peer::actor(&request);
        let request = request.into_inner();
        self.0.mark(if request.on { Mark::Hold } else { Mark::Unhold }, request.names, actor).await
    }

    async fn reset(&self, request: Rq<pb::NamesRequest>) -> Result<Response<pb::CommandReply>, Status> {
        let actor = peer::actor(&request);
        self.0.mark(Mark::Reset, request.into_inner().names, actor).await
    }

    async fn signal(&self, request: Rq<pb::SignalRequest>) -> Result<Response<pb::CommandReply>, Status> {
        let actor = peer::actor(&request);
        let request = request.into_inner();
        let worker = |name: &String| name.parse().is_ok_and(|name: InstanceName| matches!(name.daemon, Daemon::Worker(_)));
        if actor.operator.is_some() && (request.names.is_empty() || !request.names.iter().all(worker)) {
            return Err(Status::permission_denied("pages may kill only workers"));
        }
        let back_after = request.back_after_ms.map(|ms| Duration::from_millis(ms).min(BACK_AFTER_MAX));
        self.0.mark(Mark::Signal(request.signal, back_after), request.names, actor).await
    }

    async fn reload(&self, request: Rq<pb::ReloadRequest>) -> Result<Response<pb::ReloadReply>, Status> {
        let actor = peer::actor(&request);
        let pb::ReloadRequest { apply, dry_run } = request.into_inner();
        // Read the configuration on this thread, so that a slow disk cannot block the engine.
        let loaded = self.0.ask(|engine| engine.config()).await?.again().map_err(|error| crate::failure::chain(&error));
        let done = self.0.ask(move |engine| engine.reload(loaded, apply, dry_run, Some(&actor))).await?;
        Ok(Response::new(answers::reloaded(done)))
    }

    type EventsStream = BoxStream<pb::Event>;

    async fn events(&self, request: Rq<pb::EventsRequest>) -> Result<Response<Self::EventsStream>, Status> {
        let (out, events) = mpsc::channel(STREAM_QUEUE);
        tokio::spawn(streams::events(self.0.events.clone(), request.into_inner(), out));
        Ok(Response::new(Box::pin(ReceiverStream::new(events))))
    }

    type LogsStream = BoxStream<pb::LogLine>;

    async fn logs(&self, request: Rq<pb::LogsRequest>) -> Result<Response<Self::LogsStream>, Status> {
        let request = request.into_inner();
        let snapshot = self.0.snapshot.borrow().clone();
        let means = |name: &String, v: &InstanceView| names::means(name, &v.name.to_string());
        let nobody = |name: &&String| *name != "supervisor" && !snapshot.instances.iter().any(|v| means(name, v));
        if let Some(name) = request.names.iter().find(nobody) {
            let known = names::known(snapshot.instances.iter().map(|v| v.name));
            return Err(Status::not_found(names::unknown(name, &known)));
        }
        let named = |v: &&InstanceView| request.names.is_empty() || request.names.iter().any(|n| means(n, v));
        let mut logs: Vec<_> =
            snapshot.instances.iter().filter(named).map(|v| (v.name.to_string(), self.0.config.log_path(v.name))).collect();
        if request.names.iter().any(|n| n == "supervisor") {
            logs.push(("supervisor".into(), self.0.config.own_log_path()));
        }
        let (out, lines) = mpsc::channel(STREAM_QUEUE);
        tokio::spawn(streams::follow(logs, request, out));
        Ok(Response::new(Box::pin(ReceiverStream::new(lines))))
    }

    async fn graph(&self, _: Rq<pb::GraphRequest>) -> Result<Response<pb::GraphReply>, Status> {
        Ok(Response::new(answers::graph(&self.0.config.spec, &self.0.snapshot.borrow().instances)))
    }

    async fn analyze(&self, _: Rq<pb::AnalyzeRequest>) -> Result<Response<pb::AnalyzeReply>, Status> {
        let snapshot = self.0.snapshot.borrow().clone();
        Ok(Response::new(pb::AnalyzeReply { starts: answers::starts(&snapshot) }))
    }

    async fn reexec(&self, request: Rq<pb::ReexecRequest>) -> Result<Response<pb::ReexecReply>, Status> {
        let actor = peer::actor(&request);
        // Programs are installed together. Refuse if the new cluster program cannot read the data, because the upgrade could not be completed.
        if let Err(refusal) = self.0.reads_data(Kind::Roll, &[]).await {
            return Ok(Response::new(pb::ReexecReply { code: refusal.code(), message: refusal.message }));
        }
        let (waiter, refused) = oneshot::channel();
        self.0.order(move |engine| engine.reexec_for(&actor, waiter))?;
        let refusal: Refusal = refused.await.map_err(|_| Status::unavailable("the supervisor is ending"))?;
        Ok(Response::new(pb::ReexecReply { code: refusal.code(), message: refusal.message }))
    }

    async fn settings(&self, _: Rq<pb::SettingsRequest>) -> Result<Response<pb::SettingsReply>, Status> {
        let config = self.0.ask(|engine| engine.config()).await?;
        Ok(Response::new(settings::of(&config)))
    }

    async fn log_level(&self, request: Rq<pb::LogLevelRequest>) -> Result<Response<pb::CommandReply>, Status> {
        let actor = peer::actor(&request);
        Ok(answers::done(self.0.log_level(request.into_inner(), &actor).await))
    }

    async fn metrics(&self, _: Rq<pb::MetricsRequest>) -> Result<Response<pb::MetricsReply>, Status> {
        Ok(Response::new(pb::MetricsReply { text: self.0.metrics_page().await }))
    }
}
