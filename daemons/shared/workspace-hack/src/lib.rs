//! Has no code. Every program depends on this crate, so that shared dependencies have the same features in all of them.
//!
//! Cargo resolves features for the selected packages, and `cargo install` selects one at a time. One different feature
//! of `libc` or `syn` would compile nearly everything again for each program. The dependencies of this crate are those
//! that enable such features. A program links only the ones that its own code uses.
