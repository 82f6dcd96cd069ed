//! A backend that receives `msg.notify` and `msg.offline`, and measures how late they are.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use anyhow::Context;
use axum::Router;
use axum::body::Bytes;
use axum::extract::DefaultBodyLimit;
use axum::http::Uri;
use serde::Deserialize;
use tokio::net::TcpSocket;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::Options;
use crate::cpu::as_f64;
use crate::rate::parse_due;
use crate::report::percentile;

const LISTEN_BACKLOG: u32 = 4_096;
/// Time for the last responses to reach the server, which would otherwise repeat their requests.
const RESPONSE_GRACE: Duration = Duration::from_millis(200);

#[derive(Deserialize)]
struct Message {
    message_id: i64,
    client_msg_no: String,
}

/// For each message id: when the message was due, since the start of the run, and when its event first arrived.
type Arrivals = HashMap<i64, (Duration, Instant)>;

#[derive(Default)]
pub(super) struct Events {
    pub(super) notify: Arrivals,
    pub(super) offline: Arrivals,
}

impl Events {
    fn record(&mut self, uri: &Uri, body: &[u8]) {
        let arrivals = if uri.query() == Some("event=msg.offline") { &mut self.offline } else { &mut self.notify };
        let messages = serde_json::from_slice(body).or_else(|_| serde_json::from_slice(body).map(|one| vec![one]));
        // Events that cannot be read are reported as missing.
        for Message { message_id, client_msg_no } in messages.unwrap_or_default() {
            if let Ok(due) = parse_due(&client_msg_no) {
                arrivals.entry(message_id).or_insert((due, Instant::now()));
            }
        }
    }
}

/// Serves until it is dropped.
pub(super) struct Backend {
    events: watch::Sender<Events>,
    _server: JoinSet<std::io::Result<()>>,
}

impl Backend {
    /// `delay`: the time for each response.
    pub(super) fn start(options: &Options, delay: Duration) -> anyhow::Result<Self> {
        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        socket.bind(options.backend.context("--backend is missing")?).context("bind --backend")?;
        let events = watch::Sender::new(Events::default());
        let recorder = events.clone();
        let receive = move |uri: Uri, body: Bytes| async move {
            recorder.send_modify(|events| events.record(&uri, &body));
            sleep(delay).await;
        };
        let router = Router::new().fallback(receive).layer(DefaultBodyLimit::disable());
        let mut server = JoinSet::new();
        server.spawn(axum::serve(socket.listen(LISTEN_BACKLOG)?, router).into_future());
        Ok(Self { events, _server: server })
    }

    /// Waits until this many messages were reported with each event.
    pub(super) async fn wait_for(&self, notify: u64, offline: u64) {
        self.wait_until(|events| events.notify.len() as u64 >= notify && events.offline.len() as u64 >= offline).await;
    }

    pub(super) async fn wait_until(&self, is_done: impl FnMut(&Events) -> bool) {
        // This cannot fail, because `self` has a sender.
        self.events.subscribe().wait_for(is_done).await.ok();
        sleep(RESPONSE_GRACE).await;
    }

    pub(super) fn events(&self) -> watch::Ref<'_, Events> {
        self.events.borrow()
    }

    /// Forgets the events of all other messages.
    pub(super) fn retain(&self, message_ids: &HashSet<i64>) {
        self.events.send_modify(|events| {
            events.notify.retain(|id, _| message_ids.contains(id));
            events.offline.retain(|id, _| message_ids.contains(id));
        });
    }

    /// The lag lasts from the time when a message was due to the arrival of its request.
    pub(super) fn summarize(&self, start: Instant, notify: u64, offline: u64) -> [(&'static str, f64); 7] {
        let events = self.events.borrow();
        let notify_lags = sorted_lags_us(&events.notify, start);
        let push_lags = sorted_lags_us(&events.offline, start);
        let last_push = events.offline.values().map(|(_, arrived)| *arrived).max().unwrap_or_else(Instant::now);
        [
            ("notify_p50_ms", percentile(&notify_lags, 50)),
            ("notify_p99_ms", percentile(&notify_lags, 99)),
            ("notify_missing", as_f64(notify.saturating_sub(notify_lags.len() as u64))),
            ("push_p50_ms", percentile(&push_lags, 50)),
            ("push_p99_ms", percentile(&push_lags, 99)),
            ("push_missing", as_f64(offline.saturating_sub(push_lags.len() as u64))),
            ("pushes_per_s", (as_f64(push_lags.len() as u64) / (last_push - start).as_secs_f64()).round()),
        ]
    }
}

fn sorted_lags_us(arrivals: &Arrivals, start: Instant) -> Vec<u32> {
    let lags = arrivals.values().map(|(due, arrived)| arrived.saturating_duration_since(start + *due));
    let mut lags: Vec<u32> = lags.map(|lag| u32::try_from(lag.as_micros()).unwrap_or(u32::MAX)).collect();
    lags.sort_unstable();
    lags
}
