//! Six clients and a backend, which send to groups through the Services. Each repeats a message until it is
//! acknowledged.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};
use serde_json::json;

use super::api::Api;
use super::client::Client;
use super::history::{self, Message};

const CLIENTS: [&str; 6] = ["u1", "u2", "u3", "u4", "u5", "u6"];
/// Sender of the messages that go through the API.
const BACKEND: &str = "backend";
const CLIENT_TOKEN: &str = "token of a client";
/// Each sender writes to all groups in turn, so that a pause of almost any shard is noticed.
const GROUPS: usize = 32;
pub(super) const PAYLOAD: &str = "eyJ0eXBlIjoxLCJjb250ZW50IjoiaGkifQ==";
/// Together about 20 messages per second, which five nodes of the development profile carry on two cores.
const SEND_INTERVAL: Duration = Duration::from_millis(300);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// A message that is not acknowledged within this time fails the step.
const SEND_TIMEOUT: Duration = Duration::from_secs(120);

/// Addresses of the Services.
#[derive(Debug)]
pub(super) struct Load {
    pub(super) api: Api,
    pub(super) gateway: SocketAddr,
}

/// Result of one sender, or of all.
#[derive(Debug, Default)]
pub(super) struct Report {
    pub(super) acknowledged: Vec<Message>,
    pub(super) longest_pause: Pause,
}

/// Time from the first attempt to send a message until its acknowledgement, with all reconnects and retries.
#[derive(Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Pause {
    pub(super) length: Duration,
    /// Message, its time in the run, and its failed attempts.
    pub(super) details: String,
}

impl Load {
    /// Creates the users and the groups.
    pub(super) fn prepare(&self) -> anyhow::Result<()> {
        for uid in CLIENTS {
            self.api.post("/user/token", &json!({"uid": uid, "token": CLIENT_TOKEN, "device_flag": 0}))?;
        }
        let members = [&CLIENTS[..], &[BACKEND]].concat();
        (0..GROUPS).try_for_each(|index| {
            let group = json!({"channel_id": group_id(index), "channel_type": 2, "subscribers": members});
            self.api.post("/channel", &group).map(drop)
        })
    }

    /// Sends while `action` runs. `run` makes the numbers of the messages unique.
    pub(super) fn during(&self, run: usize, action: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<Report> {
        let stop = &AtomicBool::new(false);
        thread::scope(|scope| {
            let senders: Vec<_> = (CLIENTS.into_iter().chain([BACKEND]).enumerate())
                .map(|(index, uid)| scope.spawn(move || self.send_until(stop, uid, run, index * GROUPS / 7)))
                .collect();
            let outcome = action();
            stop.store(true, Ordering::Relaxed);
            let reports: Vec<_> = senders.into_iter().map(thread::ScopedJoinHandle::join).collect();
            outcome?;
            let mut total = Report::default();
            for report in reports {
                let report = report.map_err(|_| anyhow!("a sender has panicked"))??;
                total.acknowledged.extend(report.acknowledged);
                total.longest_pause = total.longest_pause.max(report.longest_pause);
            }
            Ok(total)
        })
    }

    /// Sends until `stop` is set, and then once more to each group, which shows that all work after the action.
    fn send_until(&self, stop: &AtomicBool, uid: &str, run: usize, first_group: usize) -> anyhow::Result<Report> {
        let (mut report, mut client, mut remaining) = (Report::default(), None, GROUPS);
        let run_start = Instant::now();
        while remaining > 0 {
            let count = report.acknowledged.len();
            let (group, client_msg_no) = (group_id(first_group + count), format!("{run}-{uid}-{count}"));
            let (start, mut failures) = (Instant::now(), Vec::new());
            let id = loop {
                match self.send(&mut client, uid, &group, &client_msg_no) {
                    Ok(id) => break id,
                    Err(err) => failures.push(format!("{err:#}").lines().last().unwrap_or_default().to_owned()),
                }
                failures.dedup();
                ensure!(start.elapsed() < SEND_TIMEOUT, "{client_msg_no} is not acknowledged: {failures:?}");
                thread::park_timeout(RETRY_DELAY);
            };
            let details =
                format!("{client_msg_no} to {group}, {:.1?} after the start: {failures:?}", start - run_start);
            report.longest_pause = report.longest_pause.max(Pause { length: start.elapsed(), details });
            report.acknowledged.push(Message { client_msg_no, id });
            if stop.load(Ordering::Relaxed) {
                remaining -= 1;
            } else {
                thread::park_timeout(SEND_INTERVAL);
            }
        }
        Ok(report)
    }

    /// Makes one attempt, and returns the id of the message. A connection that has failed is dropped.
    fn send(&self, client: &mut Option<Client>, uid: &str, group: &str, number: &str) -> anyhow::Result<String> {
        let id = if uid == BACKEND {
            let body = json!({"from_uid": uid, "channel_id": group, "channel_type": 2, "client_msg_no": number,
                "payload": PAYLOAD});
            let response = self.api.post("/message/send", &body)?;
            ensure!(response["data"]["reason"].is_null(), "refused: {response}");
            response["data"]["message_idstr"].clone()
        } else {
            let mut connected = client.take().map_or_else(|| Client::connect(self.gateway, uid, CLIENT_TOKEN), Ok)?;
            let params = json!({"channelId": group, "channelType": 2, "clientMsgNo": number, "payload": PAYLOAD});
            let result = connected.call("send", &params)?;
            *client = Some(connected);
            ensure!(result["reasonCode"] == 1, "refused with reason {}", result["reasonCode"]);
            result["messageId"].clone()
        };
        id.as_str().map(str::to_owned).context("the acknowledgement has no id")
    }
}

/// Reads the messages of all groups.
pub(super) fn stored_messages(api: &Api) -> anyhow::Result<Vec<Message>> {
    let groups = (0..GROUPS).map(|index| history::read(api, BACKEND, &group_id(index)));
    Ok(groups.collect::<Result<Vec<_>, _>>()?.concat())
}

fn group_id(index: usize) -> String {
    format!("group{}", index % GROUPS)
}
