//! Command line of `wkctl import`.

pub(super) const IMPORT_EXIT_CODES: &str = "The import continues if this command ends or the node restarts. Exit codes:
  0   all is imported, except what the output lists
  5   unread messages differ, local data conflicts, or the disk is full
  7   stopped
  9   interrupted; the import continues
  64  the address is not the HTTP API of an original WuKongIM
  69  a server does not answer
  75  another import runs
  77  the old server refuses the token";

/// Arguments of `wkctl import`.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct ImportArgs {
    /// HTTP API of the old server: http://old-server:5001. If omitted, shows the progress of the running import
    pub(crate) address: Option<String>,
    /// `managerToken` of the old server, if it has one; it is safer to set the variable WK_IMPORT_TOKEN
    #[arg(long, value_name = "TOKEN")]
    pub(crate) token: Option<String>,
    /// Only show what the old server has, how long the import would take, and what it would leave out
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Keep the channels closed for writing, until an import runs without this option
    #[arg(long, conflicts_with = "dry_run")]
    pub(crate) hold: bool,
    /// Number of parallel requests to the old server
    #[arg(long, value_name = "N", default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=64))]
    pub(crate) parallel: u32,
    /// Stop the running import and open all channels for writing; imported data is kept
    #[arg(long, conflicts_with_all = ["address", "token", "dry_run", "hold"])]
    pub(crate) stop: bool,
}
