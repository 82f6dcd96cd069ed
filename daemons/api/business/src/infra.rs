//! Infrastructure of the api crates. It contains no business rules.

pub mod adaptive_semaphore;
pub mod memory_budget;
pub mod row_locks;
pub mod state_file;
pub mod text;
pub mod thread_pool;
