//! Records of all participants, with only the fields that the checker needs.

use std::fmt;
use std::str::FromStr;

/// Id of a message for the whole run. Its payload begins with it (`source/number/`), so records can be matched without the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Key {
    pub source: u16,
    pub number: u32,
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.source, self.number)
    }
}

impl FromStr for Key {
    type Err = ();

    /// Reads `source/number`, optionally followed by `/` and anything.
    fn from_str(text: &str) -> Result<Self, ()> {
        let mut parts = text.splitn(3, '/');
        let mut part = || parts.next().ok_or(());
        Ok(Self { source: part()?.parse().map_err(drop)?, number: part()?.parse().map_err(drop)? })
    }
}

impl Key {
    /// Reads the key in a payload. `None`: the message is not from this run.
    pub(crate) fn of_payload(payload: &[u8]) -> Option<Self> {
        std::str::from_utf8(payload).ok()?.parse().ok()
    }
}

/// An answer to a SEND. Times are µs since the run began.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Answer {
    pub reason: u8,
    pub id: i64,
    /// 0: the answer has no sequence (API).
    pub seq: u64,
    pub at_us: u64,
}

impl Answer {
    pub(crate) fn success(&self) -> bool {
        self.reason == 1
    }
}

/// A message as its source sent it. The number in its key is its index in [`Source::sent`].
#[derive(Debug, Clone)]
pub(crate) struct Sent {
    pub channel: usize,
    pub at_us: u64,
    pub answers: Vec<Answer>,
}

/// A message as a connection received it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Got {
    /// `None`: the message is not from this run.
    pub key: Option<Key>,
    /// `None`: the channel or the sender does not match the plan.
    pub channel: Option<usize>,
    pub id: i64,
    pub seq: u64,
}

/// Records of one source.
#[derive(Debug, Clone, Default)]
pub(crate) struct Source {
    pub sent: Vec<Sent>,
    pub got: Vec<Got>,
    /// Answers that match no SEND of this source.
    pub strange_answers: u64,
    /// Reason why the source ended too early.
    pub ended: Option<String>,
    /// Periods without a connection. Each begins a little earlier, to cover messages that were in flight. Unit: µs of the run.
    pub away: Vec<(u64, u64)>,
    /// Node to which the source is connected.
    pub node: usize,
}

impl Source {
    /// Whether the message was in flight while this source had no connection.
    pub(crate) fn was_away(&self, sent: &Sent) -> bool {
        let answered_us = sent.answers.first().map_or(u64::MAX, |answer| answer.at_us);
        self.away.iter().any(|(from, to)| sent.at_us <= *to && answered_us >= *from)
    }

    /// Whether the source has reconnected since it sent this message.
    pub(crate) fn has_returned_since(&self, sent: &Sent) -> bool {
        self.away.iter().any(|(_, to)| sent.at_us <= *to)
    }
}

/// One stored message, as `POST /channel/messagesync` returns it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Entry {
    pub seq: u64,
    pub id: i64,
    pub key: Option<Key>,
    pub from: String,
}

/// One message as the webhook sink got it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Notified {
    pub key: Option<Key>,
    pub id: i64,
    pub seq: u64,
}
