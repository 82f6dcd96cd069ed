//! Opens a node. [`engine`] builds all its parts, after a [`restore`], [`repair`] or [`rejoin`] has prepared the data.

pub mod empty_dir;
pub mod engine;
pub(crate) mod progress;
pub(crate) mod rejoin;
pub(crate) mod repair;
pub mod restore;
pub(crate) mod standby_table;
