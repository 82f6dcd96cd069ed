//! Tells channels that their reactions have changed. If the changes are few, those who may read their messages get them
//! with the notice. In any doubt the notice is plain, and devices fetch the changes.
//!
//! A notice has the rows that the cluster lists after its `after_seq`, so it is true whatever this process remembers. A
//! crash loses the waiting notices, and devices then get these changes with their next request.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use wk_proto::cluster::v1 as pb;
use wk_telemetry::LogRateLimiter;
use wk_types::ChannelKey;

use super::readers;
use crate::dto::{Reaction, ReactionTotal};
use crate::limits::{
    DELETED_CHATS_LOADS_MAX, REACTION_NOTICE_CHANGES_MAX, REACTION_NOTICE_CHANNELS_MAX, REACTION_NOTICE_CURSORS_MAX,
    REACTION_NOTICE_READ_TIMEOUT,
};
use crate::node::queries::channel_ref;
use crate::node::{Node, NodeError};
use crate::sync_commands::notifier::Notifier;
use crate::sync_commands::{Audience, SyncCommand};

static DROP_WARNINGS: LogRateLimiter = LogRateLimiter::every(Duration::from_secs(5));

/// Collects the changed channels for [`ReactionNotifier::run`]. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct ReactionNotifier(Notifier<Option<SeqBounds>>);

/// Lowest and highest position of the changes that wait for a notice.
#[derive(Debug, Clone, Copy)]
struct SeqBounds {
    first: u64,
    last: u64,
}

/// All changes of a channel after a cursor.
#[derive(Debug)]
struct Changes {
    after_seq: u64,
    rows: Vec<pb::Reaction>,
}

struct Announcer<'a> {
    node: &'a dyn Node,
    /// Newest announced position of each channel, which is the cursor of its devices.
    cursors: Mutex<HashMap<ChannelKey, u64>>,
    loads: Semaphore,
}

impl ReactionNotifier {
    /// Schedules a notice for the change at `seq`; `None`: its outcome is unknown. Call it when the change can be read.
    pub(super) fn schedule(&self, channel: &ChannelKey, seq: Option<u64>) {
        if !self.0.has_space_for(channel, REACTION_NOTICE_CHANNELS_MAX) {
            if let Some(suppressed) = DROP_WARNINGS.check() {
                tracing::warn!(?channel, suppressed, "too many channels have new reactions: a notice is dropped");
            }
            return;
        }
        self.0.schedule(channel, |bounds| {
            if let Some(seq) = seq {
                let bounds = bounds.get_or_insert(SeqBounds { first: seq, last: seq });
                bounds.first = bounds.first.min(seq);
                bounds.last = bounds.last.max(seq);
            }
        });
    }

    /// Sends notices until `stop`, and then the pending ones.
    pub async fn run(self, node: Arc<dyn Node>, stop: CancellationToken) {
        let announcer =
            Announcer { node: &*node, cursors: Mutex::default(), loads: Semaphore::new(DELETED_CHATS_LOADS_MAX) };
        self.0.run(|channel, bounds| announcer.announce(channel, bounds), &stop).await;
    }
}

impl Announcer<'_> {
    async fn announce(&self, channel: ChannelKey, bounds: Option<SeqBounds>) {
        let mut cursor = bounds.map_or(0, |bounds| bounds.last);
        let commands = match timeout(REACTION_NOTICE_READ_TIMEOUT, self.with_changes(&channel, bounds)).await {
            Ok(Ok(Some((commands, last_seq)))) => {
                cursor = last_seq;
                commands
            }
            outcome => {
                if let Ok(Err(err)) = outcome {
                    tracing::debug!(%err, ?channel, "cannot read the changes for a notice of reactions");
                }
                Audience::all(&channel).into_iter().map(without_changes).collect()
            }
        };
        match SyncCommand::Reactions.send_each(self.node, &channel, "", commands).await {
            Ok(()) => self.advance_cursor(channel, cursor),
            Err(err) => tracing::debug!(%err, ?channel, "cannot send a notice of reactions"),
        }
    }

    fn advance_cursor(&self, channel: ChannelKey, seq: u64) {
        let mut cursors = self.cursors.lock();
        if cursors.len() >= REACTION_NOTICE_CURSORS_MAX {
            cursors.clear();
        }
        if seq > 0 {
            let cursor = cursors.entry(channel).or_default();
            *cursor = seq.max(*cursor);
        }
    }

    /// Commands with the changes, and the position of the last one. `None`: everybody gets the plain notice.
    async fn with_changes<'c>(
        &self,
        channel: &'c ChannelKey,
        bounds: Option<SeqBounds>,
    ) -> Result<Option<(Vec<(Audience<'c>, Value)>, u64)>, NodeError> {
        let Some(changes) = self.find_changes(channel, bounds).await? else { return Ok(None) };
        let message_seqs: BTreeSet<u64> = changes.rows.iter().map(|row| row.message_seq).collect();
        let Some(&oldest_seq) = message_seqs.first() else { return Ok(None) };
        let totals = try_join_all(message_seqs.into_iter().map(|seq| self.read_totals(channel, seq))).await?;
        // Read last, so that the rights are checked after the changes were made.
        let Some(readers) = readers::find(self.node, &self.loads, channel, oldest_seq).await? else { return Ok(None) };
        let mut commands: Vec<_> = readers.partial.into_iter().map(without_changes).collect();
        for audience in readers.full {
            let channel_id = audience.channel_id(channel);
            let to_row = |row: &pb::Reaction| Reaction::with_cursor(channel_id, channel.kind.0, row.clone());
            let rows: Vec<Reaction> = changes.rows.iter().map(to_row).collect();
            commands.push((audience, json!({ "after_seq": changes.after_seq, "reactions": rows, "totals": totals })));
        }
        Ok(Some((commands, changes.rows.last().map_or(0, |row| row.seq))))
    }

    /// Reads the changes since the last notice. `None`: they are too many.
    async fn find_changes(
        &self,
        channel: &ChannelKey,
        bounds: Option<SeqBounds>,
    ) -> Result<Option<Changes>, NodeError> {
        // A repeated or slow request may name a change before the last notice.
        let before_first = bounds.map(|bounds| bounds.first.saturating_sub(1));
        let cursor = self.cursors.lock().get(channel).copied();
        if let Some(cursor) = cursor {
            return self.read_changes(channel, cursor.min(before_first.unwrap_or(cursor))).await;
        }
        // Positions have gaps, so the cursor of the devices is unknown. Only 0 saves all of them a request.
        match (self.read_changes(channel, 0).await?, before_first) {
            (None, Some(after_seq)) => self.read_changes(channel, after_seq).await,
            (changes, _) => Ok(changes),
        }
    }

    async fn read_changes(&self, channel: &ChannelKey, after_seq: u64) -> Result<Option<Changes>, NodeError> {
        let request = pb::ReactionChangesRequest {
            channel: Some(channel_ref(channel)),
            after_seq,
            first_message_seq: 0,
            limit: REACTION_NOTICE_CHANGES_MAX + 1,
        };
        let page = self.node.call(request).await?;
        Ok(if page.next_seq.is_some() { None } else { Some(Changes { after_seq, rows: page.reactions }) })
    }

    async fn read_totals(&self, channel: &ChannelKey, message_seq: u64) -> Result<Value, NodeError> {
        let request = pb::MessageReactionsRequest {
            channel: Some(channel_ref(channel)),
            first_message_seq: message_seq,
            last_message_seq: message_seq,
            with_totals: true,
            ..pb::MessageReactionsRequest::default()
        };
        let counts = self.node.call(request).await?.totals.pop().unwrap_or_default().counts;
        let totals: Vec<ReactionTotal> = counts.into_iter().map(ReactionTotal::from).collect();
        Ok(json!({ "message_seq": message_seq, "reaction_totals": totals }))
    }
}

fn without_changes(audience: Audience<'_>) -> (Audience<'_>, Value) {
    (audience, json!({}))
}
