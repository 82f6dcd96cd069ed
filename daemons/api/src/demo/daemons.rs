//! Shows the live states of the daemons that a message passes through, and lets visitors kill workers.

use std::convert::Infallible;
use std::io;

use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::response::sse::{Event, Sse};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::{SinkExt as _, StreamExt as _, stream};
use serde::Serialize;
use tokio::time::{Instant, sleep, timeout};
use tokio_tungstenite::tungstenite::{Error, Message};
use wk_business::limits::MANAGER_PAGE_DEADLINE;
use wk_business::operators::{Operator, Rights};
use wk_proto::supervisor::v1::{NamesRequest, SignalRequest};
use wk_rpc::{NodeTableWatch, RowState, Table};
use wk_types::{Daemon, Pool};

use super::websocket::{PageSocket, accept_upgrade};
use super::{Demo, DemoUser};
use crate::limits::{DEMO_DOWNTIME_MAX_S, DEMO_PING_INTERVAL, DEMO_RELAY_IDLE_TIMEOUT};

/// The daemons, in the order in which a message passes through them.
const PIPELINE_DAEMONS: [Daemon; 5] = [
    Daemon::Gateway,
    Daemon::Worker(Pool::User),
    Daemon::Worker(Pool::Channel),
    Daemon::Cluster,
    Daemon::Worker(Pool::Push),
];

/// State of one daemon, over all its processes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
struct DaemonStatus {
    name: String,
    ready: usize,
    /// Number of processes. 0: all were stopped.
    #[serde(rename = "of")]
    total: usize,
    /// Duration of the last outage. Unit: ms.
    #[serde(rename = "backAfter", skip_serializing_if = "Option::is_none")]
    outage_ms: Option<u128>,
    #[serde(skip)]
    down_since: Option<Instant>,
}

/// Returns the new states of the daemons.
fn daemon_statuses(previous: &[DaemonStatus], table: &Table, now: Instant) -> Vec<DaemonStatus> {
    let mut statuses = Vec::with_capacity(PIPELINE_DAEMONS.len());
    for (i, daemon) in PIPELINE_DAEMONS.into_iter().enumerate() {
        let (ready, total) = table
            .local_instances(daemon)
            .fold((0, 0), |(ready, total), row| (ready + usize::from(row.state == RowState::Ready), total + 1));
        let last = previous.get(i);
        let is_all_ready = ready == total && total > 0;
        let (down_since, outage_ms) = match last.and_then(|last| last.down_since) {
            Some(down_since) if is_all_ready => (None, Some((now - down_since).as_millis())),
            Some(down_since) => (Some(down_since), None),
            None if is_all_ready => (None, last.and_then(|last| last.outage_ms)),
            None => (Some(now), None),
        };
        statuses.push(DaemonStatus { name: daemon.to_string(), ready, total, outage_ms, down_since });
    }
    statuses
}

/// Returns the names of stopped daemons. Nothing restarts them.
pub(super) fn stopped_daemons(table: &Table) -> String {
    if table.local_instances(Daemon::Api).next().is_none() {
        // The node table has not arrived yet.
        return String::new();
    }
    let stopped = PIPELINE_DAEMONS.into_iter().filter(|daemon| table.local_instances(*daemon).next().is_none());
    stopped.map(|daemon| daemon.to_string()).collect::<Vec<_>>().join(", ")
}

/// Sends the states now and after each change, over a WebSocket. Plain HTTP would use one of the six connections that a
/// browser has for all its tabs.
///
/// A plain HTTP request gets the states once. It comes from a page behind a proxy without WebSockets, or from a page of
/// version 0.1.
pub(super) async fn watch_statuses(State(demo): State<Demo>, _: DemoUser, mut request: Request) -> Response {
    let mut table = demo.api.node_table.clone();
    let (response, socket) = match accept_upgrade(&mut request) {
        Ok(upgrade) => upgrade,
        Err(_) => return single_sse_event(&daemon_statuses(&[], &table.get(), Instant::now())),
    };
    let Ok(permit) = demo.stream_permits.clone().try_acquire_owned() else {
        return StatusCode::TOO_MANY_REQUESTS.into_response();
    };
    let stop = demo.stop.clone();
    demo.tasks.spawn(async move {
        let _permit = permit;
        let streaming = async { stream_statuses(socket.await?, &mut table).await };
        if let Some(Err(err)) = stop.run_until_cancelled(streaming).await {
            tracing::debug!(%err, "the state stream to a demo page ended");
        }
    });
    response
}

/// Sends the states as the only event of an `EventSource`.
fn single_sse_event(statuses: &[DaemonStatus]) -> Response {
    let event = Event::default().json_data(statuses).unwrap_or_default();
    Sse::new(stream::iter([Ok::<_, Infallible>(event)])).into_response()
}

/// Sends the states until the page closes the connection.
async fn stream_statuses(mut socket: PageSocket, table: &mut NodeTableWatch) -> Result<(), Error> {
    let mut current = table.get();
    let mut last_sent = Vec::new();
    loop {
        let statuses = daemon_statuses(&last_sent, &current, Instant::now());
        if statuses != last_sent {
            let text = serde_json::to_string(&statuses).map_err(io::Error::from)?;
            timeout(DEMO_RELAY_IDLE_TIMEOUT, socket.send(Message::text(text))).await.map_err(io::Error::from)??;
            last_sent = statuses;
        }
        // Cancel-safe: a table or message that was not returned is returned again by the next call.
        tokio::select! {
            changed = table.changed() => current = changed,
            message = socket.next() => match message.transpose()? {
                None | Some(Message::Close(_)) => return Ok(()),
                Some(_) => {}
            },
            // Proxies close idle connections.
            () = sleep(DEMO_PING_INTERVAL) => socket.send(Message::Ping(Bytes::new())).await?,
        }
    }
}

/// Pool of workers that the request names. `None`: it is no such pool, or the configuration does not let visitors kill
/// workers.
fn killable_pool(demo: &Demo, user: &DemoUser) -> Option<Daemon> {
    PIPELINE_DAEMONS.into_iter().find(|daemon| {
        demo.config.allow_kill && matches!(daemon, Daemon::Worker(_)) && daemon.to_string() == user.param("part")
    })
}

/// The name under which the supervisor records the commands of visitors.
fn visitor_operator() -> Operator {
    Operator { name: "visitor of the demo".into(), rights: Rights::default() }
}

/// Restarts a killed pool of workers now, instead of after the time that [`kill`] has set.
pub(super) async fn revive(State(demo): State<Demo>, user: DemoUser) -> StatusCode {
    let Some(worker) = killable_pool(&demo, &user) else { return StatusCode::FORBIDDEN };
    match timeout(
        MANAGER_PAGE_DEADLINE,
        demo.supervisor.client_for(&visitor_operator()).reset(NamesRequest { names: vec![worker.to_string()] }),
    )
    .await
    {
        Ok(Ok(reply)) if reply.get_ref().code == 0 => StatusCode::NO_CONTENT,
        failure => {
            tracing::warn!(?failure, %worker, "cannot restart a worker early for a visitor of the demo");
            StatusCode::BAD_GATEWAY
        }
    }
}

/// Kills a pool of workers, if the configuration allows it.
pub(super) async fn kill(State(demo): State<Demo>, user: DemoUser) -> Response {
    let Some(worker) = killable_pool(&demo, &user) else { return StatusCode::FORBIDDEN.into_response() };
    let names = vec![worker.to_string()];
    // Restart after a fixed pause, and reset the count of failures. Otherwise the backoff would grow with each kill, as
    // it does after crashes.
    let seconds = user.param("seconds").parse::<u64>().unwrap_or(0).min(DEMO_DOWNTIME_MAX_S);
    let kill_request = async {
        let mut supervisor = demo.supervisor.client_for(&visitor_operator());
        // Reset first. If the supervisor hangs, the kill is then never sent, so it cannot happen unexpectedly later.
        supervisor.reset(NamesRequest { names: names.clone() }).await?;
        supervisor.signal(SignalRequest { names, signal: 9, back_after_ms: Some(seconds * 1000) }).await
    };
    match timeout(MANAGER_PAGE_DEADLINE, kill_request).await {
        Ok(Ok(reply)) if reply.get_ref().code == 0 => StatusCode::NO_CONTENT.into_response(),
        failure => {
            tracing::warn!(?failure, %worker, "cannot kill a worker for a visitor of the demo");
            StatusCode::BAD_GATEWAY.into_response()
        }
    }
}

#[cfg(test)]
mod tests {
    use wk_proto::node::v1::{Instance, State, Table as ProtoTable};

    use super::*;

    fn table(states: &[(&str, State)]) -> Table {
        let instance = |(name, state): &(&str, State)| Instance {
            name: (*name).into(),
            state: (*state).into(),
            ..Instance::default()
        };
        Table::from(ProtoTable { epoch: 1, instances: states.iter().map(instance).collect(), ..ProtoTable::default() })
    }

    #[test]
    fn stopped_daemon_is_not_reported_as_recovered() {
        let now = Instant::now();
        let name = "worker.channel@0";
        let channel_worker = |statuses: &[DaemonStatus]| {
            statuses
                .iter()
                .find(|status| status.name == "worker.channel")
                .map(|status| (status.ready, status.total, status.outage_ms))
        };
        let ready = daemon_statuses(&[], &table(&[(name, State::Ready)]), now);
        assert_eq!(channel_worker(&ready), Some((1, 1, None)));
        let draining = daemon_statuses(&ready, &table(&[(name, State::Draining)]), now);
        let stopped = daemon_statuses(&draining, &table(&[]), now + std::time::Duration::from_millis(20));
        assert_eq!(channel_worker(&stopped), Some((0, 0, None)));
        let others =
            ["api@0", "gateway@0", "worker.user@0", "cluster@0", "worker.push@0"].map(|name| (name, State::Ready));
        assert_eq!(
            (super::stopped_daemons(&table(&others)), super::stopped_daemons(&table(&[]))),
            ("worker.channel".to_owned(), String::new())
        );
        let recovered =
            daemon_statuses(&stopped, &table(&[(name, State::Ready)]), now + std::time::Duration::from_secs(3));
        assert_eq!(channel_worker(&recovered), Some((1, 1, Some(3_000))));
    }
}
