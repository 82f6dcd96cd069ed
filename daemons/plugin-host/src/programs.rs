//! Plugin programs: files and processes.
//!
//! [`watcher`] watches the plugin folder, and [`scanner`] detects changed files. For each file, [`manager`] has a
//! [`program`] and a *runner*, the task that supervises its process ([`runner`]). The runner starts the process through
//! [`exec`], reads its [`output`], limits its memory ([`proc`]), and restarts it after a delay ([`backoff`]).
//! [`symlinks`] gives plugins access to the files next to their programs. [`install`] downloads programs.

mod backoff;
pub mod exec;
mod install;
mod manager;
mod output;
mod proc;
mod program;
mod runner;
mod scanner;
mod symlinks;
mod watcher;

pub(crate) use manager::ProgramManager;
pub(crate) use proc::group_leader;
pub(crate) use runner::ProgramsConfig;

use std::fmt::Debug;

use tonic::Status;
use wk_proto::plugin::v1 as pb;

/// Interface through which the host manages the files and processes of plugins.
#[tonic::async_trait]
pub(crate) trait Programs: Debug + Send + Sync {
    /// Called when the process `pid` has registered as the plugin `plugin_no`.
    fn on_registered(&self, plugin_no: &str, pid: Option<u32>);
    /// Called when the process no longer answers.
    fn on_hang(&self, plugin_no: &str, pid: Option<u32>);
    /// Adds process information to each entry of `plugins`, and appends entries for programs that have not registered.
    fn describe(&self, plugins: &mut Vec<pb::Plugin>);
    /// Restarts the process of a plugin.
    async fn restart(&self, plugin_no: &str) -> Result<(), Status>;
    /// Called when an operator has enabled or disabled a plugin. Its record already has the new value.
    async fn on_enabled_changed(&self, plugin_no: &str) -> Result<(), Status>;
    /// Returns the last output lines.
    async fn recent_output(&self, plugin_no: &str, lines: usize) -> Result<Vec<String>, Status>;
    /// Ends the process of a plugin, which was already asked to stop, and deletes its program. With `purge` it also
    /// deletes the plugin's data.
    async fn uninstall(&self, plugin_no: &str, purge: bool) -> Result<(), Status>;
    /// Downloads a program and returns its name.
    async fn install(&self, url: &str) -> Result<String, Status>;
}
