//! Shows the live states of the daemons that a message passes through (the *parts* of the server), and lets visitors kill workers.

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
use wk_business::limits::PAGE_DEADLINE;
use wk_business::operators::{Operator, Rights};
use wk_proto::supervisor::v1::{NamesRequest, SignalRequest};
use wk_rpc::{RowState, Table, TableWatch};
use wk_types::{Daemon, Pool};

use super::socket::{PageSocket, take};
use super::{Demo, Person};
use crate::limits::{DEMO_DEAD_MAX_S, DEMO_PARTS_PING, DEMO_RELAY_IDLE};

/// The daemons, in the order in which a message passes through them.
const PARTS: [Daemon; 5] =
    [Daemon::Gateway, Daemon::Worker(Pool::User), Daemon::Worker(Pool::Channel), Daemon::Cluster, Daemon::Worker(Pool::Push)];

/// State of one daemon, over all its processes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
struct Part {
    name: String,
    ready: usize,
    /// Number of processes. 0: all were stopped.
    of: usize,
    /// Duration of the last outage. Unit: ms.
    #[serde(skip_serializing_if = "Option::is_none")]
    back_after: Option<u128>,
    #[serde(skip)]
    since: Option<Instant>,
}

/// Returns the new states of the daemons.
fn look(before: &[Part], table: &Table, now: Instant) -> Vec<Part> {
    let part = |(i, daemon): (usize, Daemon)| {
        let (ready, of) =
            table.instances_of(daemon).fold((0, 0), |(ready, of), row| (ready + usize::from(row.state == RowState::Ready), of + 1));
        let (last, is_whole) = (before.get(i), ready == of && of > 0);
        let (since, back_after) = match last.and_then(|last| last.since) {
            Some(since) if is_whole => (None, Some((now - since).as_millis())),
            Some(since) => (Some(since), None),
            None => ((!is_whole).then_some(now), last.and_then(|last| last.back_after).filter(|_| is_whole)),
        };
        Part { name: daemon.to_string(), ready, of, back_after, since }
    };
    PARTS.into_iter().enumerate().map(part).collect()
}

/// Returns the names of stopped daemons. Nothing restarts them.
pub(super) fn stopped(table: &Table) -> String {
    if table.instances_of(Daemon::Api).next().is_none() {
        // The node table has not arrived yet.
        return String::new();
    }
    let stopped = PARTS.into_iter().filter(|part| table.instances_of(*part).next().is_none());
    stopped.map(|part| part.to_string()).collect::<Vec<_>>().join(", ")
}

/// Sends the states now and after each change, over a WebSocket. Plain HTTP would use one of the six connections that a browser has for all its tabs.
///
/// A plain HTTP request gets the states once. It comes from a page behind a proxy without WebSockets, or from a page of version 0.1.
pub(super) async fn watch(State(demo): State<Demo>, _: Person, mut request: Request) -> Response {
    let mut table = demo.api.table.clone();
    let (answer, page) = match take(&mut request) {
        Ok(taken) => taken,
        Err(_) => return once(&look(&[], &table.get(), Instant::now())),
    };
    let Ok(room) = demo.streams.clone().try_acquire_owned() else { return StatusCode::TOO_MANY_REQUESTS.into_response() };
    let stop = demo.stop.clone();
    demo.tasks.spawn(async move {
        let _room = room;
        let told = async { tell(page.await?, &mut table).await };
        if let Some(Err(err)) = stop.run_until_cancelled(told).await {
            tracing::debug!(%err, "the state stream to a demo page ended");
        }
    });
    answer
}

/// Sends the states as the only event of an `EventSource`.
fn once(parts: &[Part]) -> Response {
    let event = Event::default().json_data(parts).unwrap_or_default();
    Sse::new(stream::iter([Ok::<_, Infallible>(event)])).into_response()
}

/// Sends the states until the page closes the connection.
async fn tell(mut page: PageSocket, table: &mut TableWatch) -> Result<(), Error> {
    let (mut now, mut told) = (table.get(), Vec::new());
    loop {
        let parts = look(&told, &now, Instant::now());
        if parts != told {
            let text = serde_json::to_string(&parts).map_err(io::Error::from)?;
            timeout(DEMO_RELAY_IDLE, page.send(Message::text(text))).await.map_err(io::Error::from)??;
            told = parts;
        }
        // Cancel-safe: a table or message that was not returned is returned again by the next call.
        tokio::select! {
            table = table.changed() => now = table,
            message = page.next() => match message.transpose()? {
                None | Some(Message::Close(_)) => return Ok(()),
                Some(_) => {}
            },
            // Proxies close idle connections.
            () = sleep(DEMO_PARTS_PING) => page.send(Message::Ping(Bytes::new())).await?,
        }
    }
}

/// Pool of workers that the request names. `None`: it is no such pool, or the configuration does not let visitors kill workers.
fn killable(demo: &Demo, person: &Person) -> Option<Daemon> {
    PARTS.into_iter().find(|part| demo.config.kill && matches!(part, Daemon::Worker(_)) && part.to_string() == person.asked("part"))
}

/// The name under which the supervisor records the commands of visitors.
fn visitor() -> Operator {
    Operator { name: "visitor of the demo".into(), rights: Rights::default() }
}

/// Restarts a killed pool of workers now, instead of after the time that [`kill`] has set.
pub(super) async fn revive(State(demo): State<Demo>, person: Person) -> StatusCode {
    let Some(worker) = killable(&demo, &person) else { return StatusCode::FORBIDDEN };
    match timeout(PAGE_DEADLINE, demo.control.of(&visitor()).reset(NamesRequest { names: vec![worker.to_string()] })).await {
        Ok(Ok(reply)) if reply.get_ref().code == 0 => StatusCode::NO_CONTENT,
        refused => {
            tracing::warn!(?refused, %worker, "cannot restart a worker early for a visitor of the demo");
            StatusCode::BAD_GATEWAY
        }
    }
}

/// Kills a pool of workers, if the configuration allows it.
pub(super) async fn kill(State(demo): State<Demo>, person: Person) -> Response {
    let Some(worker) = killable(&demo, &person) else { return StatusCode::FORBIDDEN.into_response() };
    let names = vec![worker.to_string()];
    // Restart after a fixed pause, and reset the count of failures. Otherwise the backoff would grow with each kill, as it does after
    // crashes.
    let seconds = person.asked("seconds").parse::<u64>().unwrap_or(0).min(DEMO_DEAD_MAX_S);
    let killed = async {
        let mut supervisor = demo.control.of(&visitor());
        // Reset first. If the supervisor hangs, the kill is then never sent, so it cannot happen unexpectedly later.
        supervisor.reset(NamesRequest { names: names.clone() }).await?;
        supervisor.signal(SignalRequest { names, signal: 9, back_after_ms: Some(seconds * 1000) }).await
    };
    match timeout(PAGE_DEADLINE, killed).await {
        Ok(Ok(reply)) if reply.get_ref().code == 0 => StatusCode::NO_CONTENT.into_response(),
        refused => {
            tracing::warn!(?refused, %worker, "cannot kill a worker for a visitor of the demo");
            StatusCode::BAD_GATEWAY.into_response()
        }
    }
}

#[cfg(test)]
mod tests {
    use wk_proto::node::v1::{Instance, State, Table as Told};

    use super::*;

    fn table(states: &[(&str, State)]) -> Table {
        let instance = |(name, state): &(&str, State)| Instance { name: (*name).into(), state: (*state).into(), ..Instance::default() };
        Table::from(Told { epoch: 1, instances: states.iter().map(instance).collect(), ..Told::default() })
    }

    #[test]
    fn a_part_that_was_stopped_is_not_back() {
        let (now, name) = (Instant::now(), "worker.channel@0");
        let channel =
            |parts: &[Part]| parts.iter().find(|part| part.name == "worker.channel").map(|part| (part.ready, part.of, part.back_after));
        let ready = look(&[], &table(&[(name, State::Ready)]), now);
        assert_eq!(channel(&ready), Some((1, 1, None)));
        let ends = look(&ready, &table(&[(name, State::Draining)]), now);
        let stopped = look(&ends, &table(&[]), now + std::time::Duration::from_millis(20));
        assert_eq!(channel(&stopped), Some((0, 0, None)));
        let others = ["api@0", "gateway@0", "worker.user@0", "cluster@0", "worker.push@0"].map(|name| (name, State::Ready));
        assert_eq!((super::stopped(&table(&others)), super::stopped(&table(&[]))), ("worker.channel".to_owned(), String::new()));
        let back = look(&stopped, &table(&[(name, State::Ready)]), now + std::time::Duration::from_secs(3));
        assert_eq!(channel(&back), Some((1, 1, Some(3_000))));
    }
}
