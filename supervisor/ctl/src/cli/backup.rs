//! Command line of `wkctl backup`, `restore`, `verify` and `salvage`.

use std::path::PathBuf;

use chrono::{NaiveTime, Timelike};
use wk_config::ByteSize;

/// Most shares into which restic can divide a repository.
const CHECK_CYCLE_MAX: i64 = 256;

/// Exit codes of a backup.
pub(super) const BACKUP_EXIT_CODES: &str = "Exit codes:
  0   the backup can be restored, and has everything that was acknowledged
  5   a file of the node is damaged, no quorum confirms its data, or the disk is
      full. Nothing was written, except with --rescue. Also: restic has failed,
      its repository is damaged, or older backups could not be deleted
  64  the request is not possible
  69  the node does not run
  75  another backup is running, or the repository is locked
  77  not permitted: it needs the admin role";

/// Exit codes of a restore.
pub(super) const RESTORE_EXIT_CODES: &str = "Exit codes:
  0   restored; with --check: the backup is intact
  5   the backup is damaged or truncated, or the disk is full. Nothing was
      changed, except with --salvage, which restores the intact part
  64  the folder is not empty, or this is the wrong backup
  75  the node is running
  77  not permitted";

/// Exit codes of a verification.
pub(super) const VERIFY_EXIT_CODES: &str = "Exit codes:
  0   all files were read, and are intact
  1   not all files could be read
  5   a file is damaged
  69  the node does not run
  75  another verification is running
  77  not permitted: it needs the operator role";

/// Exit codes of a salvage.
pub(super) const SALVAGE_EXIT_CODES: &str = "Exit codes:
  0   the new folder has all data
  1   nothing was salvaged
  5   the new folder has everything readable, and the output says what is missing
  64  the new folder is not empty
  75  the node is running
  77  not permitted";

/// Arguments of `wkctl backup`.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct BackupArgs {
    /// Target file, a folder in which a file with a timestamp is created, or `-` for standard output
    #[arg(value_name = "FILE|FOLDER/|-", required_unless_present = "restic")]
    pub(crate) to: Option<PathBuf>,
    /// Store the backup with restic instead, in the repository that RESTIC_REPOSITORY names
    #[arg(long, conflicts_with_all = ["to", "since", "rescue"])]
    pub(crate) restic: bool,
    /// With --restic: keep running, and make a backup each day at this time in UTC; for containers
    #[arg(long, value_name = "HH:MM", conflicts_with = "to", value_parser = parse_time_of_day_ms)]
    pub(crate) daily: Option<u64>,
    /// With --restic: read back one Nth of the repository with each backup, so that N backups check all of it
    #[arg(long, value_name = "N", conflicts_with = "to", default_value_t = 7)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=CHECK_CYCLE_MAX))]
    pub(crate) check_cycle: u16,
    /// Make an incremental backup based on this full backup, or on the newest one in this folder; a restore needs both
    #[arg(long, value_name = "FULL")]
    pub(crate) since: Option<PathBuf>,
    /// Afterwards, delete this node's older backups in the folder or repository, so that N are left
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) keep: Option<u32>,
    /// Maximum read rate per second, to protect the latency of clients; default: 64MB
    #[arg(long, value_name = "SIZE", value_parser = parse_rate)]
    pub(crate) limit: Option<u64>,
    /// Leave out the programs of plugins and their data
    #[arg(long)]
    pub(crate) no_plugins: bool,
    /// Write a backup even if files are damaged or no quorum confirms the data; it is marked as such, and never
    /// replaces another backup
    #[arg(long)]
    pub(crate) rescue: bool,
}

/// Arguments of `wkctl verify`.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct VerifyArgs {
    /// Maximum read rate per second, to protect the latency of clients; default: 64MB
    #[arg(long, value_name = "SIZE", value_parser = parse_rate)]
    pub(crate) limit: Option<u64>,
}

/// Arguments of `wkctl salvage`.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct SalvageArgs {
    /// New data folder; must be empty or missing
    #[arg(value_name = "NEW_FOLDER", value_hint = clap::ValueHint::DirPath)]
    pub(crate) to: PathBuf,
    /// Configuration of the damaged node; default: the file that `wksupervisor init` writes
    #[arg(long, value_name = "FILE", conflicts_with = "data")]
    pub(crate) config: Option<PathBuf>,
    /// Data folder of the damaged node, as for `wksupervisor run`
    #[arg(long, value_name = "DIR")]
    pub(crate) data: Option<PathBuf>,
}

/// Arguments of `wkctl restore`.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct RestoreArgs {
    /// Backup file, or `-` for standard input
    pub(crate) file: PathBuf,
    /// Incremental backup, made with `wkctl backup --since`
    pub(crate) increment: Option<PathBuf>,
    /// Configuration of the node that gets the data; default: the file that `wksupervisor init` writes
    #[arg(long, value_name = "FILE", conflicts_with_all = ["data", "check"])]
    pub(crate) config: Option<PathBuf>,
    /// Folder for data, as for `wksupervisor run`; must be empty
    #[arg(long, value_name = "DIR", conflicts_with = "check")]
    pub(crate) data: Option<PathBuf>,
    /// Only check that the backup is intact
    #[arg(long)]
    pub(crate) check: bool,
    /// Restore the intact part of a damaged backup, and list what was lost
    #[arg(long, conflicts_with = "check")]
    pub(crate) salvage: bool,
    /// Let the node start without the protections of the backup, such as managerToken
    #[arg(long, conflicts_with = "check")]
    pub(crate) other_settings: bool,
}

/// Parses a size such as `64MB`, also with `/s` at its end.
fn parse_rate(text: &str) -> Result<u64, String> {
    let size = ByteSize::parse(text.trim().trim_end_matches("/s")).filter(|size| size.0 > 0);
    size.map(|size| size.0).ok_or_else(|| "expected a size, such as 64MB".to_owned())
}

fn parse_time_of_day_ms(text: &str) -> Result<u64, String> {
    let time = NaiveTime::parse_from_str(text, "%H:%M").map_err(|_| "expected a time, such as 03:00".to_owned())?;
    Ok(u64::from(time.num_seconds_from_midnight()) * 1_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_rate_as_byte_size() {
        assert_eq!(
            [parse_rate("64MB"), parse_rate("1g/s"), parse_rate(" 500 kb ")],
            [Ok(64 << 20), Ok(1 << 30), Ok(500 << 10)]
        );
        for text in ["0", "fast", "-1", "", "1.5GB"] {
            assert!(parse_rate(text).is_err(), "{text}");
        }
    }
}
