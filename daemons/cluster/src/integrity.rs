//! Damaged files: finding and reporting them (`docs/internals/storage.md` §7).
//!
//! Reads, compactions and the [`Scrubber`] find damage, and the [`DamageRecord`] keeps it across restarts. The node
//! goes on without compacting these files. A member of a cluster asks the leader for permission, and then repairs
//! itself ([`crate::startup::repair`]). A single node needs an operator, see [`crate::salvage`].

pub(crate) mod protected_files;
mod record;
mod scrub;

pub use record::DamageRecord;
pub use scrub::Scrubber;
