//! Channel rows that the backend provides (`datasource.pull`). A channel waits for them before its first message, but not before later ones.
//!
//! The api stores them like other rows, so they remain when the backend is down. Without `datasource.pull`, a message costs one branch.

use std::collections::BTreeMap;

use wk_link::item::{Found, Pull, Pulled};
use wk_link::sender::Ticket;
use wk_types::channel::base_id;
use wk_types::{ChannelType, Reason};

use super::cache::Verdict;
use super::handle::{Channels, Out};
use super::hooks::Hook;
use crate::limits::{PULL_AGAIN_MS, PULL_FAILED_MS, PULL_NOTHING_MS, PULL_WITHIN_MS};
use crate::lookups::Stored;
use crate::origin::Now;

/// State of the backend's rows for a channel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Rows {
    /// Not requested yet.
    #[default]
    Unknown,
    /// Requested, and messages wait.
    Awaited,
    /// Stored, or the backend has none. After this time, the rows are requested again, but messages do not wait for the answer. Unit: monotonic ms.
    There(u64),
    /// The request failed, so messages are refused. The next attempt is after this time. Unit: monotonic ms.
    Missing(u64),
}

#[derive(Debug)]
struct Open {
    chan: usize,
    until_ms: u64,
    ticket: Ticket,
}

/// Requests for rows.
#[derive(Debug, Default)]
pub struct Pulls {
    last: u64,
    open: BTreeMap<u64, Open>,
    /// Channels whose rows the next flush requests.
    new: Vec<usize>,
}

/// True for channel types without backend rows: their members are on no list, or the API creates them itself.
fn has_no_rows(kind: ChannelType) -> bool {
    matches!(kind, ChannelType::PERSON | ChannelType::AGENT | ChannelType::TEMP)
}

impl Channels {
    /// Returns `None` if the rows of the channel are stored or not needed. Otherwise returns the verdict on the first message in the queue, where
    /// `Some(None)` means that the message waits.
    pub(super) fn without_rows(&mut self, index: usize, now: Now) -> Option<Option<Verdict>> {
        let front = self.chans.get(index)?.incoming.front()?;
        if front.failed || matches!(front.stored, Stored::Asked | Stored::Yes(..)) {
            return None;
        }
        let refused = Some(Verdict::Refuse(Reason::SYSTEM_ERROR));
        let late = Self::is_late(front, now);
        match self.rows(index, now) {
            Rows::There(_) => None,
            Rows::Missing(_) => Some(refused),
            Rows::Unknown | Rows::Awaited => Some(refused.filter(|_| late)),
        }
    }

    fn rows(&mut self, index: usize, now: Now) -> Rows {
        let Some(chan) = self.chans.get_mut(index).filter(|chan| !has_no_rows(chan.key.kind)) else { return Rows::There(u64::MAX) };
        match chan.rows {
            Rows::There(until) if until <= now.mono_ms => {
                // No further request until the answer comes.
                chan.rows = Rows::There(u64::MAX);
                self.pulls.new.push(index);
            }
            Rows::Unknown => {
                chan.rows = Rows::Awaited;
                self.pulls.new.push(index);
            }
            Rows::Missing(until) if until <= now.mono_ms => {
                chan.rows = Rows::Awaited;
                self.pulls.new.push(index);
            }
            Rows::There(_) | Rows::Awaited | Rows::Missing(_) => {}
        }
        chan.rows
    }

    /// Sends the requests for rows that were collected since the last flush.
    pub(super) fn send_pulls(&mut self, now: Now, out: &mut impl Out) {
        for index in std::mem::take(&mut self.pulls.new) {
            let Some(chan) = self.chans.get_mut(index) else { continue };
            chan.asks += 1;
            self.pulls.last += 1;
            let number = self.pulls.last;
            let ticket = out.pull(&Pull { number, channel_type: chan.key.kind, channel_id: base_id(&chan.key.id) });
            self.pulls.open.insert(number, Open { chan: index, until_ms: now.mono_ms.saturating_add(PULL_WITHIN_MS), ticket });
        }
    }

    /// Handles the answer to a request for rows.
    pub(super) fn pulled(&mut self, x: &Pulled, now: Now, out: &mut impl Out) {
        if x.worker == self.rules.life
            && let Some(open) = self.pulls.open.remove(&x.number)
        {
            out.answered(Hook::Backend, open.ticket);
            self.take_rows(open.chan, x.found, now);
        }
    }

    fn take_rows(&mut self, index: usize, found: Found, now: Now) {
        let Some(chan) = self.chans.touch(index) else { return };
        chan.asks = chan.asks.saturating_sub(1);
        let after = |ms: u64| now.mono_ms.saturating_add(ms);
        chan.rows = match (found, chan.rows) {
            (Found::Rows, _) => Rows::There(after(PULL_AGAIN_MS)),
            // The stored rows stay valid.
            (Found::Failed, Rows::There(_)) => Rows::There(after(PULL_FAILED_MS)),
            (Found::Nothing, _) => Rows::There(after(PULL_NOTHING_MS)),
            (Found::Failed, _) => Rows::Missing(after(PULL_FAILED_MS)),
        };
    }

    /// Ends requests that the api has not answered in time, or that block a move of buckets. They count as failed.
    pub(super) fn expire_pulls(&mut self, now: Now, out: &mut impl Out) {
        let is_over = |open: &Open| {
            let asked_ms = open.until_ms.saturating_sub(PULL_WITHIN_MS);
            open.until_ms <= now.mono_ms || self.is_in_the_way(open.chan, asked_ms, now)
        };
        let late: Vec<u64> = self.pulls.open.iter().filter(|(_, open)| is_over(open)).map(|(number, _)| *number).collect();
        for number in late {
            let Some(open) = self.pulls.open.remove(&number) else { continue };
            out.answered(Hook::Backend, open.ticket);
            self.take_rows(open.chan, Found::Failed, now);
        }
    }
}
