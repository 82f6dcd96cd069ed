//! Carries out the requests of the data stream. [`Dispatcher`] chooses the node and the thread for each of them.

pub mod data;
mod edit;
mod gather;
mod import;
mod mark_queue;
mod outdated;
mod overdue;
mod propose;
mod reactions;
mod reads;
mod routed;
mod stream;
mod text_search;

pub use data::Dispatcher;
pub use mark_queue::MarkQueue;
pub use stream::DataService;
pub use text_search::TextSearchPool;
