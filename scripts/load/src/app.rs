//! The traffic of an app. Each user has [`CONTACTS`] personal chats, and every other contact is offline.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::ValueEnum;
use futures_util::future::try_join_all;
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout};
use wk_types::ChannelType;
use wk_wire::{RecvRef, Recvack, Sendack, ServerFrame, encode};

use crate::Options;
use crate::client::{Client, VERSION};
use crate::cpu::{as_f64, available_cpu_share};
use crate::idle::connect_all;
use crate::rate::{self, Traffic};
use crate::report::{Measurement, Report, percentile};
use audit::Audit;
pub(crate) use audit::Findings;
use backend::Backend;
use requests::{Request, post_all, post_queued};

mod audit;
mod backend;
mod requests;

const CONTACTS: usize = 6;
/// Half of the messages are received, so there is a read mark for every 4 messages.
const RECVS_PER_MARK: u64 = 2;
const MESSAGES_PER_SYNC: u64 = 10;
const API_CONNECTIONS: usize = 32;
const REQUEST_QUEUE_CAPACITY: usize = 65_536;
const SETUP_TIMEOUT: Duration = Duration::from_secs(120);
/// Webhooks that have not arrived this long after the last message count as missing.
const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(5);
/// The same with `--audit`. It covers a failover, and the pauses of up to 30 s between retries.
const AUDIT_WEBHOOK_TIMEOUT: Duration = Duration::from_secs(90);

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum Load {
    /// Sets the tokens, and sends the first message of each chat.
    Setup,
    /// Messages at `--rate`, with webhooks, read marks and conversation syncs.
    Mix,
    /// One read mark for each chat, `--in-flight` at a time.
    Marks,
    /// Conversation syncs at `--rate`.
    Syncs,
}

/// The figure `total` of a report counts the messages or requests, including those of the warm-up.
pub(crate) async fn run(load: Load, options: &Options) -> anyhow::Result<Option<Report>> {
    ensure!(options.connections > 2 * CONTACTS, "--connections must be more than {}", 2 * CONTACTS);
    match load {
        Load::Setup => timeout(SETUP_TIMEOUT, set_up(options)).await.context("the setup timed out")?.map(|()| None),
        Load::Mix => run_mix(options).await.map(Some),
        Load::Marks | Load::Syncs => run_requests(load, options).await.map(Some),
    }
}

fn uid(options: &Options, index: usize) -> String {
    format!("{}{}", options.prefix, index % options.connections)
}

fn is_offline(contact: usize) -> bool {
    contact % 2 == 1
}

/// Contact that gets message number `n` of a user.
fn contact_for(index: usize, n: usize) -> usize {
    (index + n) % CONTACTS
}

/// `None`: the contact is offline.
fn contact_index(options: &Options, index: usize, contact: usize) -> Option<usize> {
    if is_offline(contact) { None } else { Some((index + 1 + contact) % options.connections) }
}

fn contact_uid(options: &Options, index: usize, contact: usize) -> String {
    match contact_index(options, index, contact) {
        Some(online) => uid(options, online),
        None => format!("{}-{contact}", uid(options, index)),
    }
}

fn read_mark(uid: &str, sender: &str) -> Request {
    Request::new("/conversations/clearUnread", &json!({"uid": uid, "channel_id": sender, "channel_type": 1}))
}

fn conversation_sync(options: &Options) -> Request {
    let uid = uid(options, fastrand::usize(..options.connections));
    Request::new("/conversation/sync", &json!({"uid": uid, "version": 1, "msg_count": 1}))
}

async fn set_up(options: &Options) -> anyhow::Result<()> {
    let backend = Backend::start(options, Duration::ZERO)?;
    // Only a device of level 1 makes its user count as online.
    let token = |index| json!({"uid": uid(options, index), "token": options.token, "device_level": 1});
    let tokens = (0..options.connections).map(|index| Request::new("/user/token", &token(index)));
    let refused = post_all(options, API_CONNECTIONS, tokens.collect()).await?.refused;
    ensure!(refused == 0, "{refused} tokens were refused");
    let mut clients = connect_all(options).await?;
    try_join_all(clients.iter_mut().enumerate().map(|(index, client)| create_chats(options, index, client))).await?;
    let messages = (options.connections * CONTACTS) as u64;
    backend.wait_for(messages, messages / 2).await;
    Ok(())
}

/// Writes to each contact, and receives the first messages of the other users.
async fn create_chats(options: &Options, index: usize, client: &mut Client) -> anyhow::Result<()> {
    let mut sent = 0;
    let mut acknowledged = 0;
    let mut received = 0;
    while acknowledged < CONTACTS || received < CONTACTS / 2 {
        if sent == acknowledged && sent < CONTACTS {
            let contact = contact_uid(options, index, sent);
            client.queue_send(&contact, ChannelType::PERSON, &format!("0-{sent}"), &vec![b'x'; options.payload])?;
            sent += 1;
        }
        client.flush().await?;
        let read = client.read_frames(|frame, out| {
            match frame {
                ServerFrame::Sendack(ack) if ack.reason.is_success() => acknowledged += 1,
                ServerFrame::Sendack(_) => sent -= 1,
                ServerFrame::Recv(recv) => {
                    let ack = Recvack { flags: recv.flags, message_id: recv.message_id, message_seq: recv.message_seq };
                    encode::recvack(out, &ack, VERSION);
                    received += 1;
                }
                _ => {}
            }
            Ok(())
        });
        read.await?;
    }
    client.flush().await
}

struct Mix {
    requests: mpsc::WeakSender<Request>,
    sent: AtomicU64,
    sent_to_offline: AtomicU64,
    received: AtomicU64,
    dropped_requests: AtomicU64,
    audit: Option<Mutex<Audit>>,
}

impl Mix {
    fn post(&self, request: Request) {
        let is_queued = self.requests.upgrade().is_some_and(|queue| queue.try_send(request).is_ok());
        self.dropped_requests.fetch_add(u64::from(!is_queued), Ordering::Relaxed);
    }
}

impl Traffic for Mix {
    fn next_receiver(&self, options: &Options, index: usize, n: usize) -> String {
        if let Some(audit) = &self.audit {
            audit.lock().on_send(index);
        }
        let contact = contact_for(index, n);
        self.sent_to_offline.fetch_add(u64::from(is_offline(contact)), Ordering::Relaxed);
        if self.sent.fetch_add(1, Ordering::Relaxed).is_multiple_of(MESSAGES_PER_SYNC) {
            self.post(conversation_sync(options));
        }
        contact_uid(options, index, contact)
    }

    fn on_sendack(&self, options: &Options, index: usize, ack: &Sendack<'_>) {
        if let Some(audit) = &self.audit {
            let receiver = contact_index(options, index, contact_for(index, ack.client_seq as usize));
            audit.lock().on_sendack(index, receiver, ack.reason.is_success().then_some(ack.message_id));
        }
    }

    fn on_recv(&self, options: &Options, index: usize, recv: &RecvRef<'_>) {
        if let Some(audit) = &self.audit {
            audit.lock().on_recv(index, recv.message_id);
        }
        if self.received.fetch_add(1, Ordering::Relaxed).is_multiple_of(RECVS_PER_MARK) {
            self.post(read_mark(&uid(options, index), recv.from_uid));
        }
    }

    fn on_close(&self, index: usize) {
        if let Some(audit) = &self.audit {
            audit.lock().on_close(index);
        }
    }

    fn is_complete(&self) -> bool {
        self.audit.as_ref().is_none_or(|audit| audit.lock().has_all_frames())
    }
}

async fn run_mix(options: &Options) -> anyhow::Result<Report> {
    let backend = Backend::start(options, Duration::from_millis(options.backend_ms))?;
    let (request_tx, request_rx) = mpsc::channel(REQUEST_QUEUE_CAPACITY);
    let mix = Arc::new(Mix {
        requests: request_tx.downgrade(),
        sent: AtomicU64::default(),
        sent_to_offline: AtomicU64::default(),
        received: AtomicU64::default(),
        dropped_requests: AtomicU64::default(),
        audit: options.audit.then(|| Mutex::new(Audit::new(options.connections))),
    });
    let send_messages = async {
        let result = rate::run_with(options, Arc::<Mix>::clone(&mix)).await;
        drop(request_tx);
        result
    };
    let ((mut report, start), mut requests) =
        tokio::try_join!(send_messages, post_queued(options, API_CONNECTIONS, request_rx))?;
    let sent = mix.sent.load(Ordering::Relaxed);
    let sent_to_offline = mix.sent_to_offline.load(Ordering::Relaxed);
    // After a timeout, the report has the numbers of missing events.
    if let Some(audit) = &mix.audit {
        let audit = std::mem::take(&mut *audit.lock());
        timeout(AUDIT_WEBHOOK_TIMEOUT, backend.wait_until(|events| audit.has_all_events(events))).await.ok();
        // Events of other programs and of earlier runs must not count in the lags.
        backend.retain(&audit.acknowledged_ids());
        report.audit = Some(audit.findings(&backend.events(), options.addrs.len()));
    } else {
        timeout(WEBHOOK_TIMEOUT, backend.wait_for(sent, sent_to_offline)).await.ok();
    }
    requests.latencies_us.sort_unstable();
    report.details.extend(backend.summarize(start, sent, sent_to_offline));
    report.details.extend([
        ("total", as_f64(sent)),
        ("request_p50_ms", percentile(&requests.latencies_us, 50)),
        ("request_p99_ms", percentile(&requests.latencies_us, 99)),
        ("requests_failed", as_f64(requests.refused + mix.dropped_requests.load(Ordering::Relaxed))),
    ]);
    Ok(report)
}

/// In the report, `messages` is the number of requests.
async fn run_requests(load: Load, options: &Options) -> anyhow::Result<Report> {
    let work = async {
        if matches!(load, Load::Marks) {
            let chats = (0..options.connections).flat_map(|index| (0..CONTACTS).map(move |contact| (index, contact)));
            let mut marks = Vec::new();
            for (index, contact) in chats {
                marks.push(read_mark(&contact_uid(options, index, contact), &uid(options, index)));
            }
            fastrand::shuffle(&mut marks);
            return post_all(options, options.in_flight, marks).await;
        }
        let (request_tx, request_rx) = mpsc::channel(REQUEST_QUEUE_CAPACITY);
        Ok(tokio::try_join!(post_queued(options, API_CONNECTIONS, request_rx), queue_syncs(options, request_tx))?.0)
    };
    let (measurement, counts) = Measurement::run(options, available_cpu_share(), work).await;
    let counts = counts?;
    let details = BTreeMap::from([("total", as_f64(counts.messages))]);
    Ok(Report { details, ..Report::new("app", options.connections, options.in_flight, counts, &measurement) })
}

async fn queue_syncs(options: &Options, queue: mpsc::Sender<Request>) -> anyhow::Result<()> {
    let mut due = Instant::now();
    for _ in 0..u64::from(options.rate) * options.seconds {
        due += rate::random_interval(1.0 / f64::from(options.rate));
        sleep_until(due).await;
        queue.send(conversation_sync(options)).await?;
    }
    Ok(())
}
