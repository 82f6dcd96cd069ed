//! Removes unused temporary channels. Sending a command to a list of users creates a temporary channel for that list.
//! Without removal these channels would accumulate.

use std::collections::BTreeSet;

use wk_cluster_state::messages::message_log::{MessageLog, decode_message};
use wk_cluster_state::metadata::keys;
use wk_cluster_state::query::decode_channel;
use wk_proto::cluster::v1 as pb;
use wk_store::{Cf, DataDb, Direction, StoreError, keys as store_keys};
use wk_types::channel::{CMD_SUFFIX, strip_cmd_suffix};
use wk_types::{Bucket, ChannelType};

use super::plan::load_overrides;
use crate::config::RetentionSettings;

/// Maximum number of index rows by message id that are removed with a channel. Any further index rows are left in the
/// database.
const INDEX_ROWS_MAX: usize = 10_000;

/// A temporary channel that was not used for a long time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct UnusedChannel {
    /// The channel, without the suffix of command channels.
    pub(super) channel: pb::ChannelRef,
    /// Logs of the channel: id, last sequence number, and the messages that have an index row by message id.
    pub(super) message_logs: Vec<(String, u64, Vec<i64>)>,
}

/// Temporary channels of a bucket that have had no message since `since_s`. Channels whose own limits keep everything
/// are skipped.
pub(super) fn find_unused(
    db: &DataDb,
    bucket: Bucket,
    settings: &RetentionSettings,
    since_s: i64,
) -> Result<Vec<UnusedChannel>, StoreError> {
    let overrides = load_overrides(db, bucket)?;
    let mut ids = BTreeSet::new();
    // Keys of logs contain type and id. Keys of subscriber counts contain type, length of the id, and id.
    let channel_rows = (Cf::Chan, store_keys::chan(bucket, ChannelType::TEMP.0, &[]), 0);
    let subscriber_counts = (Cf::Meta, [keys::subscriber_counts_prefix(bucket), vec![ChannelType::TEMP.0]].concat(), 2);
    for (cf, prefix, skip) in [channel_rows, subscriber_counts] {
        let mut outcome = Ok(());
        db.scan(cf, &prefix, &store_keys::prefix_end(&prefix), Direction::Forward, |key, _| {
            match key.get(prefix.len() + skip..).and_then(|id| std::str::from_utf8(id).ok()) {
                Some(id) => drop(ids.insert(strip_cmd_suffix(id).to_owned())),
                None => outcome = Err(StoreError::Malformed { what: "key of a temporary channel" }),
            }
            outcome.is_ok()
        })?;
        outcome?;
    }
    let mut unused = Vec::new();
    for id in ids {
        let limits = overrides.get(&(ChannelType::TEMP.0, id.clone()));
        let is_exempt = limits.is_some_and(|limits| settings.is_exempt(ChannelType::TEMP.0, Some(*limits)));
        if !is_exempt && let Some(channel) = load_if_unused(db, bucket, id, since_s)? {
            unused.push(channel);
        }
    }
    Ok(unused)
}

fn load_if_unused(db: &DataDb, bucket: Bucket, id: String, since_s: i64) -> Result<Option<UnusedChannel>, StoreError> {
    let mut message_logs = Vec::new();
    for channel_id in [id.clone(), format!("{id}{CMD_SUFFIX}")] {
        let key = store_keys::chan(bucket, ChannelType::TEMP.0, channel_id.as_bytes());
        let Some(value) = db.get(Cf::Chan, &key)? else { continue };
        let (bucket, row, _) = decode_channel(&key, &value)?;
        if row.claimed_by_import || row.last_time_ms.div_euclid(1000) >= since_s {
            return Ok(None);
        }
        let mut message_ids = Vec::new();
        let mut outcome = Ok(());
        MessageLog { db, bucket, row }.scan(u64::MAX, Direction::Backward, |_, row| {
            match decode_message(row) {
                Ok((_, message)) if message.client_msg_no.is_empty() => message_ids.push(message.message_id),
                Ok(_) => {}
                Err(error) => outcome = Err(error),
            }
            outcome.is_ok() && message_ids.len() < INDEX_ROWS_MAX
        })?;
        outcome?;
        message_logs.push((channel_id, row.last_seq, message_ids));
    }
    Ok(Some(UnusedChannel { channel: pb::ChannelRef { id, r#type: ChannelType::TEMP.0.into() }, message_logs }))
}
