//! Tells online members which messages have expired (`docs/operate/retention.md` §5).
//!
//! The source is the journal, because every node can read it, whichever node has deleted the messages. Only its rows
//! about changes are requested, so new messages do not wake this task. The saved cursor of a group never passes an
//! entry whose command is not sent yet. So the next api continues there, and may repeat the last commands.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use serde_json::json;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use wk_link::record::StoredMessage;
use wk_os::clock::millis;
use wk_proto::cluster::v1 as pb;
use wk_telemetry::{LogRateLimiter, OkOrReport as _};
use wk_types::ChannelKey;

use super::notifier::Notifier;
use super::{Audience, SyncCommand};
use crate::limits::{
    EXPIRY_BACKLOG_ENTRY_WEIGHT, EXPIRY_BACKLOG_MAX, EXPIRY_CURSOR_INTERVAL, EXPIRY_CURSOR_STEP,
    EXPIRY_JOURNAL_ENTRIES_MAX, EXPIRY_JOURNAL_POLL_TIMEOUT, EXPIRY_JOURNAL_READ_PAUSE, EXPIRY_NOTICE_ATTEMPTS_MAX,
    EXPIRY_NOTICE_CONCURRENCY, EXPIRY_NOTICE_SEQS_MAX,
};
use crate::node::Node;
use crate::node::queries::to_channel_key;

/// Name of the cursors. The cluster daemon knows it, so that they do not protect messages from retention limits.
const CONSUMER: &str = "expiry-notices";
/// Bucket of a cursor for a whole group. It has no messages.
const WHOLE_GROUP: u32 = 0xffff;

static DROP_WARNINGS: LogRateLimiter = LogRateLimiter::every(Duration::from_secs(5));

/// Expired messages of a channel that are not announced yet.
#[derive(Debug, Default)]
struct Expired {
    seqs: BTreeSet<u64>,
    /// One for each journal entry. It limits the backlog, and holds the cursor back.
    permits: Vec<Arc<OwnedSemaphorePermit>>,
    failed_attempts: u32,
}

/// Position in the journal of one group.
#[derive(Debug, Default)]
struct Position {
    read_index: u64,
    /// Entries whose commands may not be sent yet, oldest first.
    unsent: VecDeque<(u64, Weak<OwnedSemaphorePermit>)>,
    /// Commands were sent since the cursor was saved.
    has_sent: bool,
    /// `None`: the group has no cursor yet.
    saved_index: Option<u64>,
}

struct Announcer<'a> {
    node: &'a dyn Node,
    notifier: Notifier<Expired>,
    backlog: Arc<Semaphore>,
    sends: Semaphore,
}

impl Position {
    /// Start of a group: its cursor, or else its newest entry. `None`: the group had no quorum.
    fn from_cursors(group: u32, loaded: &pb::LoadCursorsReply) -> Option<Self> {
        if loaded.stopped_groups.contains(&group) {
            return None;
        }
        let saved_index = loaded.cursors.iter().find(|cursor| cursor.group == group).map(|cursor| cursor.index);
        let read_index = saved_index.or(loaded.applied.get(group as usize).copied())?;
        Some(Self { read_index, saved_index, ..Self::default() })
    }

    /// Index that should be saved as the cursor, if any. Saving is a log entry itself, so the cursor of a group without
    /// commands moves only in large steps.
    fn index_to_save(&mut self) -> Option<u64> {
        while self.unsent.front().is_some_and(|(_, permit)| permit.strong_count() == 0) {
            self.unsent.pop_front();
            self.has_sent = true;
        }
        let index = self.unsent.front().map_or(self.read_index, |(index, _)| index.saturating_sub(1));
        let is_due = self.has_sent || self.saved_index.is_none_or(|saved| index >= saved + EXPIRY_CURSOR_STEP);
        is_due.then_some(index)
    }
}

impl Announcer<'_> {
    async fn follow_group(&self, group: u32, loaded: &pb::LoadCursorsReply) {
        let mut start = Position::from_cursors(group, loaded);
        let mut position = loop {
            if let Some(position) = start {
                break position;
            }
            sleep(EXPIRY_CURSOR_INTERVAL).await;
            start = Position::from_cursors(group, &load_cursors(self.node).await);
        };
        let mut next_save_at = Instant::now();
        loop {
            if Instant::now() >= next_save_at {
                self.save_cursor(group, &mut position).await;
                next_save_at = Instant::now() + EXPIRY_CURSOR_INTERVAL;
            }
            self.read_journal(group, &mut position).await;
        }
    }

    async fn save_cursor(&self, group: u32, position: &mut Position) {
        let Some(index) = position.index_to_save() else { return };
        let cursor = pb::Cursor { consumer: CONSUMER.to_owned(), group, bucket: WHOLE_GROUP, index, remove: false };
        match self.node.call(pb::SaveCursorsRequest { cursors: vec![cursor], owner: None }).await {
            Ok(_) => {
                position.saved_index = Some(index);
                position.has_sent = false;
            }
            Err(err) => tracing::debug!(%err, group, "cannot save the cursor of expired messages"),
        }
    }

    /// Waits for the next changes, and schedules their commands. While the backlog is full, they stay in the journal.
    async fn read_journal(&self, group: u32, position: &mut Position) {
        let is_idle = position.unsent.is_empty() && !position.has_sent;
        let request = pb::JournalRequest {
            group,
            after: position.read_index,
            limit: EXPIRY_JOURNAL_ENTRIES_MAX,
            buckets: vec![WHOLE_GROUP],
            changes: true,
            wait_ms: millis(if is_idle { EXPIRY_JOURNAL_POLL_TIMEOUT } else { EXPIRY_CURSOR_INTERVAL }),
            ..pb::JournalRequest::default()
        };
        let reply = match self.node.call(request).await {
            Ok(reply) => reply,
            Err(err) => {
                tracing::debug!(%err, group, "cannot read the journal for expired messages");
                return sleep(EXPIRY_CURSOR_INTERVAL).await;
            }
        };
        for entry in &reply.entries {
            let Some((channel, seqs)) = expired_messages(entry) else { continue };
            let weight = entry.count.saturating_add(EXPIRY_BACKLOG_ENTRY_WEIGHT).min(EXPIRY_BACKLOG_MAX);
            let permit = Arc::clone(&self.backlog).acquire_many_owned(weight).await;
            let permit = Arc::new(permit.expect("the semaphore is never closed"));
            position.unsent.push_back((entry.index, Arc::downgrade(&permit)));
            self.notifier.schedule(&channel, |expired| {
                expired.seqs.extend(seqs);
                expired.permits.push(permit);
            });
        }
        position.read_index = position.read_index.max(reply.upto);
        if reply.entries.len() < EXPIRY_JOURNAL_ENTRIES_MAX as usize {
            sleep(EXPIRY_JOURNAL_READ_PAUSE).await;
        }
    }

    /// Sends one command. Sequences that do not fit or were not sent are scheduled again.
    async fn announce(&self, channel: ChannelKey, mut expired: Expired) {
        let _permit = self.sends.acquire().await;
        let seqs: Vec<u64> = expired.seqs.iter().copied().take(EXPIRY_NOTICE_SEQS_MAX).collect();
        let commands = Audience::all(&channel).into_iter().map(|audience| (audience, json!({ "message_seqs": seqs })));
        match SyncCommand::Expiry.send_each(self.node, &channel, "", commands.collect()).await {
            Ok(()) => {
                expired.seqs = expired.seqs.into_iter().skip(seqs.len()).collect();
                expired.failed_attempts = 0;
            }
            Err(_) if expired.failed_attempts + 1 < EXPIRY_NOTICE_ATTEMPTS_MAX => expired.failed_attempts += 1,
            Err(err) => {
                if let Some(suppressed) = DROP_WARNINGS.check() {
                    tracing::warn!(%err, ?channel, suppressed, "cannot tell a channel of its expired messages");
                }
                return;
            }
        }
        if !expired.seqs.is_empty() {
            self.notifier.schedule(&channel, |next| {
                next.seqs.append(&mut expired.seqs);
                next.permits.append(&mut expired.permits);
                next.failed_attempts = expired.failed_attempts;
            });
        }
    }
}

/// Announces expired messages. Cancel-safe.
pub async fn announce_expired(node: Arc<dyn Node>) {
    let node = &*node;
    let announcer = Announcer {
        node,
        notifier: Notifier::default(),
        backlog: Arc::new(Semaphore::new(EXPIRY_BACKLOG_MAX as usize)),
        sends: Semaphore::new(EXPIRY_NOTICE_CONCURRENCY),
    };
    let loaded = load_cursors(node).await;
    let groups = (0..).zip(&loaded.applied).map(|(group, _)| announcer.follow_group(group, &loaded));
    // A stop needs no flush, because the next process continues at the cursors.
    let never = CancellationToken::new();
    let notices = announcer.notifier.run(|channel, expired| announcer.announce(channel, expired), &never);
    tokio::join!(join_all(groups), notices);
}

/// Retries until the cluster responds.
async fn load_cursors(node: &dyn Node) -> pb::LoadCursorsReply {
    loop {
        match node
            .call(pb::LoadCursorsRequest { consumer: CONSUMER.to_owned(), buckets: Vec::new(), partial: true })
            .await
        {
            Ok(loaded) => return loaded,
            Err(err) => tracing::debug!(%err, "cannot load the cursors of expired messages"),
        }
        sleep(EXPIRY_CURSOR_INTERVAL).await;
    }
}

/// Chat and sequences of the messages that an entry has deleted after the end of their lifetime, if there are any.
fn expired_messages(entry: &pb::JournalEntry) -> Option<(ChannelKey, Vec<u64>)> {
    let channel = to_channel_key(entry.channel.as_ref()?);
    if entry.change() != pb::MessageChange::Delete || entry.delivered || channel.is_cmd() {
        return None;
    }
    let mut seqs = Vec::new();
    for stored in StoredMessage::read_all(&entry.records).ok_or_report_row("journal row", &channel.id)? {
        let lifetime_s = i64::from(stored.message.expire);
        if lifetime_s > 0 && stored.timestamp_s.saturating_add(lifetime_s) <= entry.timestamp {
            seqs.push(stored.message_seq);
        }
    }
    if seqs.is_empty() { None } else { Some((channel, seqs)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_stays_before_unsent_entries_and_rests_while_nothing_expires() {
        let permit = Arc::new(Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap());
        let mut position = Position { read_index: 20, saved_index: Some(10), ..Position::default() };
        assert_eq!(position.index_to_save(), None);
        position.unsent.extend([(12, Weak::new()), (15, Arc::downgrade(&permit)), (17, Weak::new())]);
        assert_eq!(position.index_to_save(), Some(14));
        drop(permit);
        assert_eq!(position.index_to_save(), Some(20));
        position.has_sent = false;
        position.read_index = 10 + EXPIRY_CURSOR_STEP;
        assert_eq!(position.index_to_save(), Some(position.read_index));
    }
}
