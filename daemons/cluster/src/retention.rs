//! Removes messages because of limits, or on request of a backend, and frees their disk space.
//!
//! [`Sweeper`] periodically checks the channels of the groups that this node leads. [`plan`] finds the messages over a
//! limit. [`Remover`] removes these messages, and messages that a backend asks to delete. It uses the raft log, so that
//! every replica of a channel loses the same messages. [`wk_cluster_state::messages::reclaim::Reclaimer`] rewrites
//! files with many removed messages. [`safeguards`] protects messages that no limit may remove. [`Expirer`] deletes
//! single messages when their field `expire` has passed. Description for operators: `docs/operate/retention.md`.

mod count_backfill;
mod expiry;
pub mod plan;
mod removal;
pub mod safeguards;
mod streams;
mod sweeper;
mod temp_channels;

use prost::Message as _;
use wk_cluster_state::error::RequestRefusal;
use wk_cluster_state::messages::read::channel_type;
use wk_cluster_state::metadata::read as shard_read;
use wk_cluster_state::query;
use wk_proto::cluster::v1 as pb;
use wk_store::DataDb;
use wk_telemetry::OkOrReport as _;
use wk_types::channel::strip_cmd_suffix;

use crate::config::{RetentionLimits, RetentionSettings};

pub use count_backfill::CountBackfiller;
pub use expiry::Expirer;
pub use removal::Remover;
pub use sweeper::Sweeper;

/// Size of a channel, and the limits that apply to it.
pub fn channel_usage(
    db: &DataDb,
    retention_settings: &RetentionSettings,
    request: &pb::ChannelUsageRequest,
) -> Result<pb::ChannelUsageReply, RequestRefusal> {
    let channel = request.channel.as_ref().ok_or_else(|| RequestRefusal::rejected("request has no channel"))?;
    let key = pb::RowKey {
        table: pb::Table::Retention.into(),
        id: strip_cmd_suffix(&channel.id).to_owned(),
        sub: channel.r#type,
    };
    let overrides = shard_read::row(db, &key)?
        .and_then(|row| pb::RetentionRow::decode(&*row).ok_or_report_row("retention row", &key.id))
        .map(RetentionLimits::from);
    let limits = retention_settings.limits_for(channel_type(channel)?, overrides);
    Ok(pb::ChannelUsageReply { bytes: query::channel_size_bytes(db, channel)?, limits: Some(limits.into()) })
}
