//! Handles the commands (*orders*) that operators give for processes. Each arrives as a form, and becomes a call to the supervisor.

use axum::extract::State;
use axum::http::HeaderValue;
use axum::http::header::SET_COOKIE;
use axum::response::Response;
use tokio::time::timeout;
use tonic::{Status, Streaming};
use wk_business::actions::{Action, With};
use wk_business::limits::PAGE_DEADLINE;
use wk_business::operators::rights::NODE;
use wk_proto::supervisor::v1::{
    CommandReply, HoldRequest, NamesRequest, OpEvent, OpId, OpRequest, ScaleRequest, SignalRequest, StatusRequest, op_event,
};
use wk_types::{Daemon, Pool};

use super::{ask, clients, may_kill, roll};
use crate::pages::Pages;
use crate::pages::control::{Supervisor, answer, why_not};
use crate::pages::lang::Lang;
use crate::pages::visit::Order;

/// SIGKILL.
const KILL: i32 = 9;

/// Carries out the order of a form.
pub(super) async fn act(State(pages): State<Pages>, order: Order) -> Response {
    if let Some(no) = order.refuse(NODE) {
        return no;
    }
    let t = order.visit.t;
    let name = order.field("name");
    let what = order.field("do");
    let mut control = pages.control.of(&order.visit.operator);
    let (names, process) = (vec![name.to_owned()], name.into());
    let (action, done) = match what {
        "upgrade" => return upgrade(&pages, control, &order).await,
        "restart" => {
            // Do not wait for a restart of the api: that is this process, and it must answer before it exits.
            let ends = !name.starts_with(Daemon::Api.name());
            // `no_wait`: a second click would otherwise wait for the first restart, and then restart again.
            let begun = begun(t, control.restart(OpRequest { names, no_wait: true, ..OpRequest::default() }), ends).await;
            (Action::Restart { process }, begun.map(|over| if over { t.said_restarted(name) } else { t.said_restarts(name) }))
        }
        "hold" => (Action::Hold { process }, said(t, control.hold(HoldRequest { names, on: true })).await.map(|()| t.said_held(name))),
        "release" => {
            (Action::Release { process }, said(t, control.hold(HoldRequest { names, on: false })).await.map(|()| t.said_released(name)))
        }
        // `reset` ends the backoff of a crashed process. `start` also starts a process that was stopped.
        "start" => {
            let begun = match said(t, control.reset(NamesRequest { names: names.clone() })).await {
                Ok(()) => begun(t, control.start(OpRequest { names, ..OpRequest::default() }), true).await,
                Err(why) => Err(why),
            };
            (Action::Start { process }, begun.map(|_| t.said_started(name)))
        }
        "kill" if may_kill(&pages, name) => {
            let killed = said(t, control.signal(SignalRequest { names, signal: KILL, back_after_ms: None })).await;
            (Action::Kill { process }, killed.map(|()| t.said_killed(name)))
        }
        "scale" => (Action::Scale { with: With::default() }, scale(control, &order).await.map(|()| t.said_scaled().to_owned())),
        "stop-here" => {
            let op = order.field("op").parse().unwrap_or(0);
            (Action::CancelOrder {}, said(t, control.cancel_op(OpId { op })).await.map(|()| t.said_stopped_here().to_owned()))
        }
        _ => return order.back(t.form_is_old()),
    };
    let result = done.unwrap_or_else(|why| t.said_not_done(why));
    order.done(&action, &result)
}

/// Replaces outdated processes, and saves the current counters in a cookie.
async fn upgrade(pages: &Pages, mut control: Supervisor, order: &Order) -> Response {
    let t = order.visit.t;
    let status = match answer(control.status(StatusRequest::default())).await {
        Ok(status) => status,
        Err(status) => return order.done(&Action::Upgrade {}, &t.said_not_done(why_not(t, &status))),
    };
    let gateway_too = order.field("gateway") == "1" || ask::stay(control.clone(), "roll", ask::old(&status, true)).await;
    let (names, before) = (ask::old(&status, gateway_too), clients(pages, &status).await);
    if names.is_empty() {
        return order.done(&Action::Upgrade {}, t.nothing_to_upgrade());
    }
    let canary = u32::from(order.field("first") == "1");
    let request = OpRequest { names, canary, ..OpRequest::default() };
    let op = match answer(control.roll(request)).await {
        Ok(stream) => first(t, stream).await,
        Err(status) => Err(why_not(t, &status)),
    };
    match op {
        Err(why) => order.done(&Action::Upgrade {}, &t.said_not_done(why)),
        Ok(event) => {
            let mut response = order.done(&Action::Upgrade {}, t.said_upgrade());
            let name = order.visit.own_cookie(super::COUNTED);
            let cookie = format!("{name}={}; Path=/web; Max-Age=3600; HttpOnly; SameSite=Strict", roll::write(event.op, &before));
            if let Ok(value) = HeaderValue::try_from(cookie) {
                response.headers_mut().append(SET_COOKIE, value);
            }
            response
        }
    }
}

/// Scales one pool after the other. Pools whose number of workers has not changed are skipped.
async fn scale(mut control: Supervisor, order: &Order) -> Result<(), String> {
    for pool in Pool::ALL {
        let daemon = Daemon::Worker(pool).name();
        let Ok(replicas) = order.field(daemon).parse() else { continue };
        if order.field(&format!("{daemon}.was")).parse() != Ok(replicas) {
            let request = ScaleRequest { daemon: daemon.into(), replicas, ..ScaleRequest::default() };
            begun(order.visit.t, control.scale(request), false).await?;
        }
    }
    Ok(())
}

/// Returns the first event of an operation, or the error text if it was refused.
async fn first(t: Lang, mut stream: Streaming<OpEvent>) -> Result<OpEvent, String> {
    let event = timeout(PAGE_DEADLINE, stream.message()).await.map_err(|_| t.supervisor_is_silent().to_owned())?;
    let event = event.map_err(|status| why_not(t, &status))?.unwrap_or_default();
    match &event.end {
        Some(op_event::End::Done(end)) if end.code != 0 => Err(end.message.clone()),
        _ => Ok(event),
    }
}

/// Starts an operation. If `ends` is true, waits for the operation to finish, at most for [`PAGE_DEADLINE`]. Returns whether it has finished.
async fn begun(
    t: Lang,
    call: impl Future<Output = Result<tonic::Response<Streaming<OpEvent>>, Status>>,
    ends: bool,
) -> Result<bool, String> {
    let mut stream = answer(call).await.map_err(|status| why_not(t, &status))?;
    let follow = async {
        while let Ok(Some(event)) = stream.message().await {
            match event.end {
                Some(op_event::End::Done(end)) if end.code != 0 => return Err(end.message),
                Some(op_event::End::Done(_)) => return Ok(true),
                None if !ends => return Ok(false),
                None => {}
            }
        }
        Ok(false)
    };
    timeout(PAGE_DEADLINE, follow).await.unwrap_or(Ok(false))
}

/// Returns the error text if a command has failed.
async fn said(t: Lang, call: impl Future<Output = Result<tonic::Response<CommandReply>, Status>>) -> Result<(), String> {
    let reply = answer(call).await.map_err(|status| why_not(t, &status))?;
    if reply.code == 0 { Ok(()) } else { Err(reply.message) }
}
