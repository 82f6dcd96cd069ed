//! Removes messages because of limits, or on request of a backend, and frees their disk space.
//!
//! [`Walk`] periodically checks the channels of the groups that this node leads. [`plan`] finds the messages over a limit. [`Removal`] removes these
//! messages, and messages that a backend asks to delete. It uses the raft log, so that every copy of a channel loses the same messages. [`Reclaim`]
//! rewrites files with many removed messages. [`guard`] protects messages that no limit may remove. Description for operators: `docs/space.md`.

pub mod guard;
pub mod limits;
pub mod plan;
mod reclaim;
mod removal;
mod streams;
mod temporary;
mod walk;

use prost::Message as _;
use wk_proto::cluster::v1 as pb;
use wk_store::DataDb;
use wk_types::channel::base_id;

pub use limits::{Limits, Settings};
pub use reclaim::Reclaim;
pub use removal::Removal;
pub use walk::Walk;

use crate::browse;
use crate::channel::read::channel_type;
use crate::error::Refusal;
use crate::shard::read as metadata;

/// Size of a channel, and the limits that apply to it.
pub fn extent(db: &DataDb, settings: &Settings, request: &pb::ExtentRequest) -> Result<pb::ExtentReply, Refusal> {
    let channel = request.channel.as_ref().ok_or_else(|| Refusal::rejected("request has no channel"))?;
    let key = pb::RowKey { table: pb::Table::Retention.into(), id: base_id(&channel.id).to_owned(), sub: channel.r#type };
    let own = metadata::row(db, &key)?.and_then(|row| pb::RetentionRow::decode(&*row).ok()).map(Limits::from);
    let limits = settings.of_channel(channel_type(channel)?, own);
    Ok(pb::ExtentReply { bytes: browse::bytes(db, channel)?, limits: Some(limits.into()) })
}
