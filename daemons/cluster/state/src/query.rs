//! Searches and lists that read many rows, for operators and backends. They never delay messages.
//!
//! [`find_messages()`] finds single messages of one channel, [`list_edited()`] lists edited messages, and
//! [`search_messages()`] filters the messages of all channels. [`TextSearch`] finds words, also for users.
//! [`list_channels()`] and [`list_rows()`] list the rows of a bucket, and [`AgeCache`] lists the newest rows of all
//! buckets. If other nodes keep some shards, each node reads the buckets that its handle of the database covers, and
//! [`merge`] combines the pages.

mod age_cache;
mod by_activity;
mod by_age;
mod by_id;
mod edited;
mod find;
mod id_lookup;
mod import_claims;
mod list;
mod merge;
mod message_filter;
mod msg_no_lookup;
pub mod reactions;
mod revalidate;
mod sorted_scan;
mod text_filter;
mod text_search;

pub use age_cache::AgeCache;
pub use by_activity::list_by_activity;
pub use edited::list_edited;
pub use find::{channel_size_bytes, find_messages, try_find_quickly};
pub use list::{list_channels, list_rows};
pub use merge::{merge_channels, merge_newest, merge_search};
pub use message_filter::decode_channel;
pub use message_filter::{SearchMode, estimate_search_key, search_messages, search_timeout};
pub use revalidate::revalidate;
pub use text_search::{TextSearch, merge_text_search};
