//! Wrappers of the operating system: processes, `/proc`, control groups and system calls.

pub(crate) mod blocking;
pub mod cgroup;
pub(crate) mod cpu;
pub mod orphans;
pub(crate) mod proc;
pub mod process;
pub mod program_file;
pub(crate) mod sys;
pub(crate) mod trial;
pub(crate) mod usage;
