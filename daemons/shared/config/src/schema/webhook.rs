//! Backends that get events about messages and users.

use std::time::Duration;

use super::{TIME_MAX, hours, millis, secs};
use crate::reload::{API, PLUGIN_HOST, PUSH, USER, restart};
use crate::value::{KeepZero, Secret, SecretUrl};

section! {
    /// Backends that get events.
    Webhook {
        /// URL of the endpoint `default`; not set: no endpoint over HTTP.
        http_addr: SecretUrl = SecretUrl::default(), "httpAddr" => restart(API | USER | PUSH);
        /// Address of the endpoint `default` for gRPC. If set, it is used instead of `httpAddr`.
        grpc_addr: String = String::new(), "grpcAddr" => restart(API | USER | PUSH);
        /// Maximum time for which messages are collected for one `msg.notify` request.
        msg_notify_event_push_interval: Duration = millis(500), "msgNotifyEventPushInterval", millis(1)..=TIME_MAX
            => restart(API | USER | PUSH);
        /// Maximum number of messages in one `msg.notify` request.
        msg_notify_event_count_per_push: u32 = 100, "msgNotifyEventCountPerPush" => restart(API | USER | PUSH);
        /// An event becomes a dead letter after this many refusals, if the backend accepts other events in between; 0:
        /// never.
        msg_notify_event_retry_max_count: KeepZero<u32> = KeepZero(5), "msgNotifyEventRetryMaxCount"
            => restart(API | USER | PUSH);
        /// Events for the endpoint `default`; not set: `msg.notify`, `msg.offline` and `user.onlinestatus`, but not
        /// `msg.updated`.
        focus_events: Vec<String> = Vec::new(), "focusEvents" => restart(API | USER | PUSH);
        /// True: the endpoint `default` gets `msg.offline` as an array.
        batch: bool = false, "batch" => restart(API);
        /// Maximum number of requests in flight to an endpoint, for each event.
        concurrency: u32 = 100, "concurrency", 1..=4_096 => restart(API);
        /// A phone that has not acknowledged a message for this time counts as offline for `msg.offline`. 0: a phone
        /// counts as offline only when its connection has ended.
        offline_after: Option<KeepZero<Duration>> = Some(KeepZero(secs(10))), "offlineAfter",
            KeepZero(secs(1))..=KeepZero(secs(180)) => restart(API | USER | PUSH);
        /// Time for which messages are kept for a replay. Not set: 1h if `endpoints` is not empty, otherwise no time is
        /// guaranteed.
        replay_for: Option<Duration> = None, "replayFor", secs(1)..=TIME_MAX
            => restart(API | USER | PUSH | PLUGIN_HOST);
    }
    sections {
        /// Further endpoints.
        endpoints: Vec<Endpoint> = "endpoints";
    }
}

section! {
    /// A list of further backends, each with its own queue.
    Endpoint {
        /// Name of at most 32 letters from a to z, digits, `-` and `_`.
        name: String = String::new(), "name" => restart(API | USER | PUSH);
        /// URL of the endpoint; `grpc://host:port` for gRPC.
        url: SecretUrl = SecretUrl::default(), "url" => restart(API | USER | PUSH);
        /// Events for this endpoint, with the same default as `webhook.focusEvents`.
        events: Vec<String> = Vec::new(), "events" => restart(API | USER | PUSH);
        /// Channel types whose messages are sent to this endpoint; not set: all.
        channel_types: Vec<u8> = Vec::new(), "channelTypes" => restart(API | USER | PUSH);
        /// Secrets to sign each request. Two are possible while the secret is being changed.
        secret: Vec<Secret> = Vec::new(), "secret" => restart(API | USER | PUSH);
        /// True: `msg.offline` is sent as an array.
        batch: bool = false, "batch" => restart(API | USER | PUSH);
        /// Maximum number of requests in flight to this endpoint, for each event; not set: `webhook.concurrency`.
        concurrency: Option<u32> = None, "concurrency", 1..=4_096 => restart(API);
        /// Maximum time for which messages are kept while this backend does not accept them.
        keep_for: Duration = hours(168), "keepFor", secs(60)..=hours(168) => restart(API | USER | PUSH);
    }
}

impl Webhook {
    /// Value of `offlineAfter`. `None`: never.
    pub fn offline_delay(&self) -> Option<Duration> {
        self.offline_after.map(|time| time.0).filter(|time| !time.is_zero())
    }
}
