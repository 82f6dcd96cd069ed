//! Handles the commands that operators give for processes. Each arrives as a form, and becomes a call to the
//! supervisor.

use axum::extract::State;
use axum::http::HeaderValue;
use axum::http::header::SET_COOKIE;
use axum::response::Response;
use tokio::time::timeout;
use tonic::{Status, Streaming};
use wk_business::audit_actions::{Action, Details};
use wk_business::limits::MANAGER_PAGE_DEADLINE;
use wk_business::operators::rights::RESOURCE_NODE;
use wk_proto::supervisor::v1::{
    CommandReply, HoldRequest, NamesRequest, OpEvent, OpId, OpRequest, ScaleRequest, SignalRequest, StatusRequest,
    op_event,
};
use wk_types::{Daemon, Pool};

use super::{can_kill, dialog, read_client_counters, roll};
use crate::lang::Lang;
use crate::pages::Pages;
use crate::pages::context::PostedForm;
use crate::supervisor_client::{Supervisor, call_with_timeout, call_with_trial, describe_error};

/// SIGKILL.
const SIGKILL: i32 = 9;

/// Carries out the command of a form.
pub(super) async fn handle_action(State(pages): State<Pages>, form: PostedForm) -> Response {
    if let Some(refusal) = form.check_right(RESOURCE_NODE) {
        return refusal;
    }
    let t = form.ctx.t;
    let name = form.field("name");
    let action_name = form.field("do");
    let mut supervisor = pages.supervisor.client_for(&form.ctx.operator);
    let names = vec![name.to_owned()];
    let process = name.into();
    let (action, outcome) = match action_name {
        "upgrade" => return upgrade(&pages, supervisor, &form).await,
        "restart" => {
            // Do not wait for a restart of the api: that is this process, and it must answer before it exits.
            let wait_for_end = !name.starts_with(Daemon::Api.name());
            // `no_wait`: a second click would otherwise wait for the first restart, and then restart again.
            let started = start_operation(
                t,
                supervisor.restart(OpRequest { names, no_wait: true, ..OpRequest::default() }),
                wait_for_end,
            )
            .await;
            (
                Action::Restart { process },
                started.map(|is_finished| if is_finished { t.flash_restarted(name) } else { t.flash_restarting(name) }),
            )
        }
        "hold" => (
            Action::Hold { process },
            run_command(t, supervisor.hold(HoldRequest { names, on: true })).await.map(|()| t.flash_held(name)),
        ),
        "release" => (
            Action::Release { process },
            run_command(t, supervisor.hold(HoldRequest { names, on: false })).await.map(|()| t.flash_released(name)),
        ),
        // `reset` ends the backoff of a crashed process. `start` also starts a process that was stopped.
        "start" => {
            let started = match run_command(t, supervisor.reset(NamesRequest { names: names.clone() })).await {
                Ok(()) => start_operation(t, supervisor.start(OpRequest { names, ..OpRequest::default() }), true).await,
                Err(error) => Err(error),
            };
            (Action::Start { process }, started.map(|_| t.flash_started(name)))
        }
        "kill" if can_kill(&pages, name) => {
            let killed =
                run_command(t, supervisor.signal(SignalRequest { names, signal: SIGKILL, back_after_ms: None })).await;
            (Action::Kill { process }, killed.map(|()| t.flash_killed(name)))
        }
        "scale" => (
            Action::Scale { with: Details::default() },
            scale(supervisor, &form).await.map(|()| t.flash_scaled().to_owned()),
        ),
        "stop-here" => {
            let op = form.field("op").parse().unwrap_or(0);
            (
                Action::CancelOrder {},
                run_command(t, supervisor.cancel_op(OpId { op })).await.map(|()| t.flash_upgrade_stopped().to_owned()),
            )
        }
        _ => return form.redirect_back(t.form_expired()),
    };
    let result = outcome.unwrap_or_else(|error| t.flash_failed(error));
    form.audit_and_redirect(&action, &result)
}

/// Replaces outdated processes, and saves the current counters in a cookie.
async fn upgrade(pages: &Pages, mut supervisor: Supervisor, form: &PostedForm) -> Response {
    let t = form.ctx.t;
    let status = match call_with_timeout(supervisor.status(StatusRequest::default())).await {
        Ok(status) => status,
        Err(status) => {
            return form.audit_and_redirect(&Action::Upgrade {}, &t.flash_failed(describe_error(t, &status)));
        }
    };
    let include_gateway = form.field("gateway") == "1"
        || dialog::keeps_connections(supervisor.clone(), dialog::outdated_processes(&status, true)).await;
    let names = dialog::outdated_processes(&status, include_gateway);
    let before = read_client_counters(pages, &status).await;
    if names.is_empty() {
        return form.audit_and_redirect(&Action::Upgrade {}, t.nothing_to_upgrade());
    }
    let canary = u32::from(form.field("first") == "1");
    let request = OpRequest { names, canary, ..OpRequest::default() };
    let op = match call_with_trial(supervisor.roll(request)).await {
        Ok(stream) => first_event(t, stream).await,
        Err(status) => Err(describe_error(t, &status)),
    };
    match op {
        Err(error) => form.audit_and_redirect(&Action::Upgrade {}, &t.flash_failed(error)),
        Ok(event) => {
            let mut response = form.audit_and_redirect(&Action::Upgrade {}, t.flash_upgrade_started());
            let name = form.ctx.cookie_name(super::COUNTERS_COOKIE);
            let cookie = format!(
                "{name}={}; Path=/web; Max-Age=3600; HttpOnly; SameSite=Strict",
                roll::encode_cookie(event.op, &before)
            );
            if let Ok(value) = HeaderValue::try_from(cookie) {
                response.headers_mut().append(SET_COOKIE, value);
            }
            response
        }
    }
}

/// Scales one pool after the other. Pools whose number of workers has not changed are skipped.
async fn scale(mut supervisor: Supervisor, form: &PostedForm) -> Result<(), String> {
    for pool in Pool::ALL {
        let daemon = Daemon::Worker(pool).name();
        let Ok(replicas) = form.field(daemon).parse() else { continue };
        let configured = !form.field(&format!("{daemon}.auto")).is_empty();
        if configured || form.field(&format!("{daemon}.was")).parse() != Ok(replicas) {
            let replicas = if configured { 0 } else { replicas };
            let request = ScaleRequest { daemon: daemon.into(), replicas, configured, ..ScaleRequest::default() };
            start_operation(form.ctx.t, supervisor.scale(request), false).await?;
        }
    }
    Ok(())
}

/// Returns the first event of an operation, or the error text if it was refused.
async fn first_event(t: Lang, mut stream: Streaming<OpEvent>) -> Result<OpEvent, String> {
    let event =
        timeout(MANAGER_PAGE_DEADLINE, stream.message()).await.map_err(|_| t.supervisor_timeout().to_owned())?;
    let event = event.map_err(|status| describe_error(t, &status))?.unwrap_or_default();
    match &event.end {
        Some(op_event::End::Done(end)) if end.code != 0 => Err(end.message.clone()),
        _ => Ok(event),
    }
}

/// Starts an operation. If `wait_for_end` is true, waits for the operation to finish, at most for
/// [`MANAGER_PAGE_DEADLINE`]. Returns whether it has finished.
async fn start_operation(
    t: Lang,
    call: impl Future<Output = Result<tonic::Response<Streaming<OpEvent>>, Status>>,
    wait_for_end: bool,
) -> Result<bool, String> {
    let mut stream = call_with_timeout(call).await.map_err(|status| describe_error(t, &status))?;
    let follow = async {
        while let Ok(Some(event)) = stream.message().await {
            match event.end {
                Some(op_event::End::Done(end)) if end.code != 0 => return Err(end.message),
                Some(op_event::End::Done(_)) => return Ok(true),
                None if !wait_for_end => return Ok(false),
                None => {}
            }
        }
        Ok(false)
    };
    timeout(MANAGER_PAGE_DEADLINE, follow).await.unwrap_or(Ok(false))
}

/// Returns the error text if a command has failed.
async fn run_command(
    t: Lang,
    call: impl Future<Output = Result<tonic::Response<CommandReply>, Status>>,
) -> Result<(), String> {
    let reply = call_with_timeout(call).await.map_err(|status| describe_error(t, &status))?;
    if reply.code == 0 { Ok(()) } else { Err(reply.message) }
}
