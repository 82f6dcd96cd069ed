//! Records of all participants, with only the fields that the checker needs.

use std::fmt;
use std::str::FromStr;

/// Id of a message for the whole run. Its payload begins with it (`source/index/`), so records can be matched without
/// the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct MessageKey {
    pub source: u16,
    pub index: u32,
}

impl fmt::Display for MessageKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.source, self.index)
    }
}

impl FromStr for MessageKey {
    type Err = ();

    /// Reads `source/index`, optionally followed by `/` and anything.
    fn from_str(text: &str) -> Result<Self, ()> {
        let mut parts = text.splitn(3, '/');
        let mut part = || parts.next().ok_or(());
        Ok(Self { source: part()?.parse().map_err(drop)?, index: part()?.parse().map_err(drop)? })
    }
}

impl MessageKey {
    /// Reads the key in a payload. `None`: the message is not from this run.
    pub fn from_payload(payload: &[u8]) -> Option<Self> {
        std::str::from_utf8(payload).ok()?.parse().ok()
    }
}

/// An answer to a SEND. Times are µs since the run began.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SendResponse {
    pub reason: u8,
    pub id: i64,
    /// 0: the answer has no sequence (API).
    pub seq: u64,
    pub at_us: u64,
}

impl SendResponse {
    pub fn is_success(&self) -> bool {
        self.reason == 1
    }
}

/// A message as its source sent it. The index in its key is its position in [`SourceRecord::sent`].
#[derive(Debug, Clone)]
pub struct SentMessage {
    pub channel: usize,
    pub at_us: u64,
    pub responses: Vec<SendResponse>,
}

impl SentMessage {
    /// The first answer, if it is an acknowledgement.
    pub fn ack(&self) -> Option<&SendResponse> {
        self.responses.first().filter(|response| response.is_success())
    }
}

/// A message that was acknowledged to a connection.
#[derive(Debug, Clone, Copy)]
pub struct AckedMessage {
    /// Node of the connection.
    pub node: usize,
    pub channel: usize,
    pub id: i64,
    pub seq: u64,
}

/// A message as a connection received it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Delivery {
    /// `None`: the message is not from this run.
    pub key: Option<MessageKey>,
    /// `None`: the channel or the sender does not match the plan.
    pub channel: Option<usize>,
    pub id: i64,
    pub seq: u64,
    pub at_us: u64,
}

/// Records of one source.
#[derive(Debug, Clone, Default)]
pub struct SourceRecord {
    pub sent: Vec<SentMessage>,
    pub deliveries: Vec<Delivery>,
    /// Answers that match no SEND of this source.
    pub unmatched_responses: u64,
    /// Connections that the client itself has ended, because the outcome of its SENDs stayed unknown.
    pub timeouts: usize,
    /// Reason why the source ended too early.
    pub end_reason: Option<String>,
    /// Periods without a connection. Each begins a little earlier, to cover messages that were in flight. Unit: µs of
    /// the run.
    pub outages: Vec<(u64, u64)>,
    /// Node to which the source is connected.
    pub node: usize,
}

impl SourceRecord {
    /// Whether the message was in flight while this source had no connection.
    pub fn was_disconnected(&self, sent: &SentMessage) -> bool {
        let responded_us = sent.responses.first().map_or(u64::MAX, |response| response.at_us);
        self.outages.iter().any(|(from, to)| sent.at_us <= *to && responded_us >= *from)
    }

    /// Whether the source has reconnected since it sent this message.
    pub fn has_reconnected_since(&self, sent: &SentMessage) -> bool {
        self.outages.iter().any(|(_, to)| sent.at_us <= *to)
    }
}

/// One stored message, as `POST /channel/messagesync` returns it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HistoryEntry {
    pub seq: u64,
    pub id: i64,
    pub key: Option<MessageKey>,
    pub from: String,
}

/// One message as the webhook sink got it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct WebhookRecord {
    pub key: Option<MessageKey>,
    pub id: i64,
    pub seq: u64,
}
