//! Control thread. It serves `control.sock` for `wkctl` and `node.sock` for the daemons, answers queries from
//! snapshots, and sends commands to the engine through one queue.

use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};
use wk_ctl::event_format::state_name;
use wk_ctl::{daemon_sockets, names};
use wk_os::error::error_chain;
use wk_proto::lifecycle::v1::ComponentsRequest;
use wk_proto::lifecycle::v1::admin_client::AdminClient;
use wk_proto::node::v1 as node;
use wk_proto::reasons;
use wk_proto::supervisor::v1 as pb;
use wk_proto::supervisor::v1::supervisor_server::Supervisor;
use wk_types::{Daemon, Exit, InstanceName, Pool};

use crate::check;
use crate::config::LoadError;
use crate::engine::InstanceCommand;
use crate::engine::control_sockets::SocketKind;
use crate::limits::{ADMIN_CALL_TIMEOUT, RESTART_DELAY_MAX, STREAM_QUEUE_MAX};
use crate::observe::snapshot::Snapshot;
use crate::os::blocking::run_blocking;
use crate::process_table::{self, CommandRefusal, NodeState, OpKind, SizeOrigin, State, severity};
use crate::roles::Actor;
use responses::is_selected;
use state::BoxStream;
use upgrade_check::{check_data_compat, check_reload, check_request};

mod ancestry;
mod forward;
mod metrics_page;
mod node_service;
mod peer;
mod pool_status;
mod program_trial;
mod release;
mod responses;
mod settings;
mod state;
mod streams;
mod upgrade_check;

pub use forward::Forwarder;
pub use node_service::NodeService;
pub use peer::{AuthGuard, Conn, identify_peers};
pub(crate) use responses::{graph, plan_response};
pub use state::ControlState;

impl ControlState {
    /// Status, marked as degraded if a component of a ready daemon does not work. With `deep`, it lists the components
    /// of all daemons.
    async fn full_status(&self, snapshot: &Snapshot, names: &[String], deep: bool) -> pb::Snapshot {
        let mut status = self.status(snapshot, names);
        if self.check_components(&mut status.instances, deep).await && status.overall == NodeState::Ready.name() {
            NodeState::Degraded.name().clone_into(&mut status.overall);
        }
        status
    }

    /// Adds components that do not work to the explanation of one instance. Also updates the first entry in the chain
    /// of causes, which is the same instance.
    async fn explain_components(&self, reply: &mut pb::WhyReply) {
        let Some(instance) = &mut reply.instance else { return };
        if self.check_components(std::slice::from_mut(instance), false).await
            && let Some(first) = reply.chain.first_mut()
        {
            first.state = state_name(State::Degraded.into());
            first.why.clone_from(&instance.why);
        }
    }

    /// Asks the daemons for the state of their components. With `deep`, also adds the components to `instances`.
    /// Returns whether a component of a ready daemon does not work.
    async fn check_components(&self, instances: &mut [pb::InstanceStatus], deep: bool) -> bool {
        // Ask all daemons in parallel, so that several that do not answer cost only one timeout.
        let queries =
            instances.iter_mut().filter(|i| i.pid != 0 && (deep || may_report_problems(i))).map(|instance| async {
                let Ok(name) = instance.name.parse() else { return false };
                let (health_socket, _) = self.config.socket_paths(name, instance.generation);
                let mut client = AdminClient::new(wk_rpc::dial_lazy(health_socket));
                // Without a response there are no components to show. The state of the daemon gives the reason.
                let response = tokio::time::timeout(ADMIN_CALL_TIMEOUT, client.components(ComponentsRequest {})).await;
                let Ok(Ok(reply)) = response else { return false };
                let list = reply.into_inner().components.into_iter();
                instance.components = list
                    .map(|c| pb::Component { name: c.name, serving: c.serving, why: c.why, reason: c.reason })
                    .collect();
                let snapshot = self.snapshot.borrow().clone();
                for component in &mut instance.components {
                    pool_status::explain_problem(&snapshot.load.sample, &snapshot.node_status, component);
                }
                let degraded = responses::apply_component_health(instance);
                if !deep {
                    instance.components.clear();
                }
                degraded
            });
        futures_util::future::join_all(queries).await.contains(&true)
    }

    async fn begin_op(
        &self,
        kind: OpKind,
        request: Request<pb::OpRequest>,
    ) -> Result<Response<BoxStream<pb::OpEvent>>, Status> {
        let actor = peer::actor(&request);
        self.begin_request(process_table::Request::with_params(kind, request.into_inner()), actor).await
    }

    async fn begin_request(
        &self,
        request: process_table::Request,
        actor: Actor,
    ) -> Result<Response<BoxStream<pb::OpEvent>>, Status> {
        if let Err(refusal) = check_request(self, &request, &actor).await? {
            return Ok(op_stream(Err(refusal)));
        }
        self.call_engine(move |engine| engine.begin_and_subscribe(request, &actor)).await.map(op_stream)
    }

    async fn run_instance_command(
        &self,
        command: InstanceCommand,
        names: Vec<String>,
        actor: Actor,
    ) -> Result<Response<pb::CommandReply>, Status> {
        self.call_engine(move |engine| engine.run_instance_command(command, &names, &actor))
            .await
            .map(responses::command_response)
    }
}

/// Whether an instance is ready and may have something to report, such as a full disk, closed channels or overload.
fn may_report_problems(instance: &pb::InstanceStatus) -> bool {
    let reporters = [Daemon::Cluster, Daemon::Gateway, Daemon::Api, Daemon::Worker(Pool::Channel)];
    instance.state() == node::State::Ready && reporters.iter().any(|daemon| instance.name.starts_with(daemon.name()))
}

fn is_worker_instance(name: &str) -> bool {
    name.parse().is_ok_and(|name: InstanceName| matches!(name.daemon, Daemon::Worker(_)))
}

/// Turns a scale request into a general request for an operation.
fn scale_request(scale: pb::ScaleRequest) -> Result<process_table::Request, CommandRefusal> {
    let daemon = scale
        .daemon
        .parse()
        .map_err(|_| CommandRefusal::new(Exit::NotFound, names::not_a_pool_message(&scale.daemon)))?;
    let pb::ScaleRequest { idempotency_key, no_wait, cancel_on_disconnect, .. } = scale;
    let op = pb::OpRequest { idempotency_key, no_wait, cancel_on_disconnect, ..Default::default() };
    let kind = OpKind::Scale(daemon, u16::try_from(scale.replicas).unwrap_or(u16::MAX));
    let size_origin = if scale.configured { SizeOrigin::Configuration } else { SizeOrigin::Command };
    Ok(process_table::Request { size_origin, ..process_table::Request::with_params(kind, op) })
}

fn op_stream(result: Result<mpsc::Receiver<pb::OpEvent>, CommandRefusal>) -> Response<BoxStream<pb::OpEvent>> {
    match result {
        Ok(events) => Response::new(Box::pin(ReceiverStream::new(events).map(Ok))),
        Err(refusal) => Response::new(Box::pin(tokio_stream::once(Ok(responses::refusal_event(refusal))))),
    }
}

/// Service of `control.sock`.
#[derive(Debug)]
pub struct ControlService(pub ControlState);

#[tonic::async_trait]
impl Supervisor for ControlService {
    async fn hello(&self, _: Request<pb::HelloRequest>) -> Result<Response<pb::HelloReply>, Status> {
        let version = env!("CARGO_PKG_VERSION").to_owned();
        let node_id = self.0.config.node_id().into();
        Ok(Response::new(pb::HelloReply { version, pid: std::process::id(), node_id, exec: self.0.exec_id }))
    }

    async fn status(&self, request: Request<pb::StatusRequest>) -> Result<Response<pb::Snapshot>, Status> {
        let snapshot = self.0.snapshot.borrow().clone();
        let request = request.into_inner();
        Ok(Response::new(self.0.full_status(&snapshot, &request.names, request.deep).await))
    }

    type WatchStatusStream = BoxStream<pb::Snapshot>;

    async fn watch_status(
        &self,
        request: Request<pb::StatusRequest>,
    ) -> Result<Response<Self::WatchStatusStream>, Status> {
        let state = self.0.clone();
        let names = request.into_inner().names;
        let stream = streams::watch_snapshots(self.0.snapshot.clone()).then(move |snapshot| {
            let state = state.clone();
            let names = names.clone();
            async move { Ok(state.full_status(&snapshot, &names, false).await) }
        });
        Ok(Response::new(Box::pin(stream)))
    }

    type StartStream = BoxStream<pb::OpEvent>;

    async fn start(&self, request: Request<pb::OpRequest>) -> Result<Response<Self::StartStream>, Status> {
        self.0.begin_op(OpKind::Start, request).await
    }

    type StopStream = BoxStream<pb::OpEvent>;

    async fn stop(&self, request: Request<pb::OpRequest>) -> Result<Response<Self::StopStream>, Status> {
        self.0.begin_op(OpKind::Stop, request).await
    }

    type RestartStream = BoxStream<pb::OpEvent>;

    async fn restart(&self, request: Request<pb::OpRequest>) -> Result<Response<Self::RestartStream>, Status> {
        self.0.begin_op(OpKind::Restart, request).await
    }

    type RollStream = BoxStream<pb::OpEvent>;

    async fn roll(&self, request: Request<pb::OpRequest>) -> Result<Response<Self::RollStream>, Status> {
        self.0.begin_op(OpKind::Roll, request).await
    }

    type ScaleStream = BoxStream<pb::OpEvent>;

    async fn scale(&self, request: Request<pb::ScaleRequest>) -> Result<Response<Self::ScaleStream>, Status> {
        let actor = peer::actor(&request);
        match scale_request(request.into_inner()) {
            Err(refusal) => Ok(op_stream(Err(refusal))),
            Ok(request) => self.0.begin_request(request, actor).await,
        }
    }

    async fn plan(&self, request: Request<pb::PlanRequest>) -> Result<Response<pb::PlanReply>, Status> {
        let actor = peer::actor(&request);
        let pb::PlanRequest { kind, op, scale } = request.into_inner();
        let op = op.unwrap_or_default();
        let request = match kind.as_str() {
            "start" => Ok(process_table::Request::with_params(OpKind::Start, op)),
            "stop" => Ok(process_table::Request::with_params(OpKind::Stop, op)),
            "restart" => Ok(process_table::Request::with_params(OpKind::Restart, op)),
            "roll" => Ok(process_table::Request::with_params(OpKind::Roll, op)),
            "scale" => scale_request(scale.unwrap_or_default()),
            _ => return Err(Status::invalid_argument("kind must be one of start, stop, restart, roll, scale")),
        };
        let planned = match request {
            Err(refusal) => Err(refusal),
            Ok(request) => match check_request(&self.0, &request, &actor).await? {
                Err(refusal) => Err(refusal),
                Ok(()) => self.0.call_engine(move |engine| engine.plan(&request)).await?,
            },
        };
        Ok(Response::new(responses::plan_response(planned)))
    }

    async fn ops(&self, _: Request<pb::OpsRequest>) -> Result<Response<pb::OpsReply>, Status> {
        Ok(Response::new(pb::OpsReply { ops: self.0.snapshot.borrow().node_status.ops.clone() }))
    }

    type WaitOpStream = BoxStream<pb::OpEvent>;

    async fn wait_op(&self, request: Request<pb::OpId>) -> Result<Response<Self::WaitOpStream>, Status> {
        let op = request.into_inner().op;
        self.0.call_engine(move |engine| engine.subscribe_op(op, false)).await.map(op_stream)
    }

    async fn cancel_op(&self, request: Request<pb::OpId>) -> Result<Response<pb::CommandReply>, Status> {
        let actor = peer::actor(&request);
        let op = request.into_inner().op;
        self.0.call_engine(move |engine| engine.cancel(op, &actor)).await.map(responses::command_response)
    }

    async fn why(&self, request: Request<pb::WhyRequest>) -> Result<Response<pb::WhyReply>, Status> {
        let pattern = request.into_inner().name;
        let snapshot = self.0.snapshot.borrow().clone();
        // If a daemon is named, explain the slot with the most serious state.
        let matching = snapshot.instances.iter().filter(|v| names::matches_instance(&pattern, &v.name.to_string()));
        let Some(name) = matching.max_by_key(|v| (severity(v.state), std::cmp::Reverse(v.name))).map(|v| v.name) else {
            let message =
                names::unknown_name_message(&pattern, &names::valid_names(snapshot.instances.iter().map(|v| v.name)));
            return Ok(Response::new(pb::WhyReply {
                code: Exit::NotFound.code().into(),
                message,
                ..Default::default()
            }));
        };
        let explanation = self.0.call_engine(move |engine| engine.explain(name)).await?;
        let mut reply =
            explanation.map_or_else(pb::WhyReply::default, |explanation| self.0.why_reply(&snapshot, &explanation));
        self.0.explain_components(&mut reply).await;
        Ok(Response::new(reply))
    }

    async fn hold(&self, request: Request<pb::HoldRequest>) -> Result<Response<pb::CommandReply>, Status> {
        let actor = peer::actor(&request);
        let request = request.into_inner();
        self.0
            .run_instance_command(
                if request.on { InstanceCommand::Hold } else { InstanceCommand::Unhold },
                request.names,
                actor,
            )
            .await
    }

    async fn reset(&self, request: Request<pb::NamesRequest>) -> Result<Response<pb::CommandReply>, Status> {
        let actor = peer::actor(&request);
        self.0.run_instance_command(InstanceCommand::Reset, request.into_inner().names, actor).await
    }

    async fn signal(&self, request: Request<pb::SignalRequest>) -> Result<Response<pb::CommandReply>, Status> {
        let actor = peer::actor(&request);
        let request = request.into_inner();
        if actor.operator.is_some()
            && (request.names.is_empty() || !request.names.iter().all(|name| is_worker_instance(name)))
        {
            return Err(reasons::only_workers_killable().into_status(tonic::Code::PermissionDenied));
        }
        let restart_delay = request.back_after_ms.map(|ms| Duration::from_millis(ms).min(RESTART_DELAY_MAX));
        self.0.run_instance_command(InstanceCommand::Signal(request.signal, restart_delay), request.names, actor).await
    }

    async fn reload(&self, request: Request<pb::ReloadRequest>) -> Result<Response<pb::ReloadReply>, Status> {
        let actor = peer::actor(&request);
        let pb::ReloadRequest { apply, dry_run } = request.into_inner();
        if apply && let Err(refusal) = check_reload(&self.0, &actor).await? {
            return Ok(Response::new(responses::reload_response(Err(refusal))));
        }
        // Read the configuration on this thread, so that a slow disk cannot block the engine.
        let loaded = check::reload(&*self.0.call_engine(|engine| engine.config()).await?);
        let problems = match &loaded {
            Ok(_) => Vec::new(),
            Err(LoadError::Config(error)) => error.problems.iter().map(ToString::to_string).collect(),
            Err(LoadError::Refused(problems)) => problems.clone(),
            Err(error) => vec![error_chain(error)],
        };
        let loaded = loaded.map_err(|error| error_chain(&error));
        let result = self.0.call_engine(move |engine| engine.reload(loaded, apply, dry_run, Some(&actor))).await?;
        Ok(Response::new(pb::ReloadReply { problems, ..responses::reload_response(result) }))
    }

    type EventsStream = BoxStream<pb::Event>;

    async fn events(&self, request: Request<pb::EventsRequest>) -> Result<Response<Self::EventsStream>, Status> {
        let (out, events) = mpsc::channel(STREAM_QUEUE_MAX);
        tokio::spawn(streams::stream_events(self.0.events.clone(), request.into_inner(), out));
        Ok(Response::new(Box::pin(ReceiverStream::new(events))))
    }

    type LogsStream = BoxStream<pb::LogLine>;

    async fn logs(&self, request: Request<pb::LogsRequest>) -> Result<Response<Self::LogsStream>, Status> {
        let request = request.into_inner();
        let snapshot = self.0.snapshot.borrow().clone();
        for name in request.names.iter().filter(|name| *name != "supervisor") {
            if !snapshot.instances.iter().any(|v| names::matches_instance(name, &v.name.to_string())) {
                let known = names::valid_names(snapshot.instances.iter().map(|v| v.name));
                return Err(Status::not_found(names::unknown_name_message(name, &known)));
            }
        }
        let mut logs: Vec<_> = snapshot
            .instances
            .iter()
            .filter(|v| is_selected(&request.names, v.name))
            .map(|v| (v.name.to_string(), self.0.config.log_path(v.name)))
            .collect();
        if request.names.iter().any(|n| n == "supervisor") {
            logs.push(("supervisor".into(), self.0.config.supervisor_log_path()));
        }
        let (out, lines) = mpsc::channel(STREAM_QUEUE_MAX);
        tokio::spawn(streams::stream_logs(logs, request, out));
        Ok(Response::new(Box::pin(ReceiverStream::new(lines))))
    }

    async fn graph(&self, _: Request<pb::GraphRequest>) -> Result<Response<pb::GraphReply>, Status> {
        Ok(Response::new(responses::graph(&self.0.config.spec, &self.0.snapshot.borrow().instances)))
    }

    async fn analyze(&self, _: Request<pb::AnalyzeRequest>) -> Result<Response<pb::AnalyzeReply>, Status> {
        let snapshot = self.0.snapshot.borrow().clone();
        Ok(Response::new(pb::AnalyzeReply { starts: responses::start_timings(&snapshot) }))
    }

    async fn reexec(&self, request: Request<pb::ReexecRequest>) -> Result<Response<pb::ReexecReply>, Status> {
        let actor = peer::actor(&request);
        // Programs are installed together. Refuse if the new cluster program cannot read the data, because the upgrade
        // could not be completed.
        if let Err(refusal) = check_data_compat(&self.0.config, &self.0.latest_snapshot(), &[]).await {
            return Ok(Response::new(pb::ReexecReply { code: refusal.code(), message: refusal.message }));
        }
        let (refusal_tx, refusal_rx) = oneshot::channel();
        self.0.send_command(move |engine| engine.reexec_as(&actor, refusal_tx))?;
        let refusal: CommandRefusal = refusal_rx.await.map_err(|_| Status::unavailable("the supervisor is ending"))?;
        Ok(Response::new(pb::ReexecReply { code: refusal.code(), message: refusal.message }))
    }

    async fn settings(&self, request: Request<pb::SettingsRequest>) -> Result<Response<pb::SettingsReply>, Status> {
        let (config, stale) = self.0.call_engine(|engine| (engine.config(), engine.stale_settings())).await?;
        let mut reply = settings::list_settings(&config);
        if request.get_ref().with_pending {
            (reply.pending, reply.warnings) = run_blocking(move || settings::pending_changes(&config, &stale)).await;
        }
        Ok(Response::new(reply))
    }

    async fn check(&self, request: Request<pb::CheckRequest>) -> Result<Response<pb::CheckReply>, Status> {
        let _permit = self.0.forwarder.permit(&peer::actor(&request))?;
        let pb::CheckRequest { strict } = request.into_inner();
        let config = self.0.call_engine(|engine| engine.config()).await?;
        let findings = run_blocking(move || check::run_for_reload(&config, strict)).await;
        let (report, exit) = check::render_report(&findings);
        Ok(Response::new(pb::CheckReply { code: exit.code().into(), report }))
    }

    async fn locate(&self, request: Request<pb::LocateRequest>) -> Result<Response<pb::LocateReply>, Status> {
        let _permit = self.0.forwarder.permit(&peer::actor(&request))?;
        let daemon = request.get_ref().daemon.parse().map_err(|_| Status::invalid_argument("unknown daemon"))?;
        let node_socket = SocketKind::NodeTable.path(&self.0.config);
        Ok(Response::new(Box::pin(daemon_sockets::locate(&node_socket, daemon)).await))
    }

    async fn log_level(&self, request: Request<pb::LogLevelRequest>) -> Result<Response<pb::CommandReply>, Status> {
        let actor = peer::actor(&request);
        let snapshot = self.0.latest_snapshot();
        let result =
            settings::set_log_level(&self.0.config, &snapshot, &self.0.events, request.into_inner(), &actor).await;
        Ok(responses::command_response(result))
    }

    async fn metrics(&self, request: Request<pb::MetricsRequest>) -> Result<Response<pb::MetricsReply>, Status> {
        let ControlState { config, counters, sampler, .. } = &self.0;
        let snapshot = self.0.latest_snapshot();
        let mut reply = pb::MetricsReply::default();
        if request.get_ref().supervisor_only {
            reply.supervisor_text = metrics_page::supervisor_metrics(&snapshot, counters, sampler);
        } else {
            reply.text = metrics_page::metrics_page(config, &snapshot, counters, sampler).await;
        }
        Ok(Response::new(reply))
    }
}
