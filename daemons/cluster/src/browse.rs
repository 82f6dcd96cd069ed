//! Searches and lists that read many rows, for operators and backends. They never delay messages.
//!
//! [`find()`] finds single messages of one channel, [`edited()`] lists edited messages, and [`search()`] filters the messages of all channels.
//! [`channels()`] and [`rows()`] list the rows of a bucket, and [`Ages`] lists the newest rows of all buckets.

mod by_age;
mod by_id;
mod claimed;
mod current;
mod edited;
mod find;
mod ids;
mod list;
mod listed;
mod log;
mod newest;
mod numbers;
mod search;
mod sorted;

pub use current::current;
pub use edited::edited;
pub use find::{bytes, find, find_quickly};
pub use list::{channels, rows};
pub use listed::Ages;
pub(crate) use log::{Log, decode, id_second};
pub use newest::latest;
pub(crate) use search::log_of;
pub use search::search;
