//! Plugin programs: files and processes.
//!
//! [`follow`] watches the plugin folder, and [`folder`] detects changed files. For each file, [`keeper`] has a [`program`] and a *caretaker*, the
//! task that supervises its process ([`care`]). The caretaker starts the process through [`exec`], reads its [`output`], limits its memory
//! ([`proc`]), and restarts it after a pause ([`pauses`]). [`beside`] gives plugins access to the files next to their programs. [`install`] downloads
//! programs.

mod beside;
mod care;
pub mod exec;
mod folder;
mod follow;
mod install;
mod keeper;
mod output;
mod pauses;
mod proc;
mod program;

pub(crate) use care::Rules;
pub(crate) use keeper::Keeper;
pub(crate) use proc::leader;

use std::fmt::Debug;

use tonic::Status;
use wk_proto::plugin::v1 as pb;

/// Interface through which the host manages the files and processes of plugins.
#[tonic::async_trait]
pub(crate) trait Programs: Debug + Send + Sync {
    /// Called when the process `pid` has registered as the plugin `no`.
    fn registered(&self, no: &str, pid: Option<u32>);
    /// Called when the process no longer answers.
    fn hangs(&self, no: &str, pid: Option<u32>);
    /// Adds process information to each entry of `plugins`, and appends entries for programs that have not registered.
    fn describe(&self, plugins: &mut Vec<pb::Plugin>);
    /// Restarts the process of a plugin.
    async fn restart(&self, no: &str) -> Result<(), Status>;
    /// Called when an operator has enabled or disabled a plugin. Its record already has the new value.
    async fn enabled(&self, no: &str) -> Result<(), Status>;
    /// Returns the last output lines.
    async fn log(&self, no: &str, lines: usize) -> Result<Vec<String>, Status>;
    /// Ends the process of a plugin, which was already asked to stop, and deletes its program. With `purge` it also deletes the plugin's data.
    async fn uninstall(&self, no: &str, purge: bool) -> Result<(), Status>;
    /// Downloads a program and returns its name.
    async fn install(&self, url: &str) -> Result<String, Status>;
}
