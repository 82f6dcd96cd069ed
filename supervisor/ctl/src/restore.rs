//! `wkctl restore`: checks a backup, or unpacks it into an empty data folder while the node is stopped. Steps that need
//! the database are written to a [`RestoreMarker`], and the node carries them out at its first start.

mod input;
mod running_node;
pub(crate) mod salvage;
mod staging;
mod target_paths;

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::json;
use tokio::task::spawn_blocking;
use wk_backup::{BackupPart, CheckResult, Damage, FileEntry, Manifest, RestoreMarker};
use wk_config::{Env, ProtectionError, ProtectionRecord};
use wk_os::clock::unix_ms_u64;
use wk_os::disk::DiskSpace;
use wk_types::{Exit, features};

use crate::backup::progress::ProgressPrinter;
use crate::backup::shutdown_signals::ShutdownSignals;
use crate::cli::{OutputFormat, RestoreArgs};
use crate::failure::Failure;
use crate::humanize::{format_bytes, format_utc};
use crate::json;
pub(crate) use input::check_increment_base;
use input::{BackupInput, BackupInputs, read_failure};
pub use running_node::stop_advice_for;
use staging::{CONFIG_ENTRY, StagedRestore};
use target_paths::TargetPaths;

/// Maximum number of damaged files to list.
const DAMAGE_LISTED_MAX: usize = 20;
/// Printed for a node of a cluster (`docs/operate/backup.md` §2).
const CLUSTER_STEPS: &str = "\
these data begin a new cluster, so put them on this node only:
  1. stop all other nodes, and move their data folders away, also storage.raftDir if it is set
  2. start this node, and then the others: they join it, and copy the data
  3. check that `wkctl nodes` lists all of them";

/// Whether restored data wait for their first start. That start takes longer the more data there is.
pub fn awaits_first_start(data_dir: &Path) -> bool {
    data_dir.join(RestoreMarker::PATH).exists()
}

/// Restores or checks a backup.
pub(crate) async fn run(
    args: &RestoreArgs,
    runtime_dir: Option<&Path>,
    output: OutputFormat,
    env: &Env,
) -> Result<Exit, Failure> {
    let mut paths =
        if args.check { None } else { Some(TargetPaths::resolve(args.config.as_deref(), args.data.as_deref(), env)?) };
    paths.iter_mut().for_each(|paths| paths.runtime_bases.extend(runtime_dir.map(Path::to_owned)));
    let args = args.clone();
    let cancelled = Arc::new(AtomicBool::new(false));
    let mut signals = ShutdownSignals::new()?;
    let task_cancelled = Arc::clone(&cancelled);
    let mut task = spawn_blocking(move || {
        let backup_inputs = BackupInputs::open(&args.file, args.increment.as_deref())?;
        match paths {
            Some(paths) => restore(backup_inputs, &paths, RestoreOptions::from_args(&args), output, &task_cancelled),
            None => check(backup_inputs, output, &task_cancelled),
        }
    });
    loop {
        // Both branches are cancel-safe: a task handle that is kept, and signals.
        tokio::select! {
            result = &mut task => return result.map_err(|err| Failure::new(Exit::Bug, err.to_string()))?,
            () = signals.recv() => cancelled.store(true, Ordering::Relaxed),
        }
    }
}

fn check(backup_inputs: BackupInputs, output: OutputFormat, cancelled: &AtomicBool) -> Result<Exit, Failure> {
    let mut progress = ProgressPrinter::new(output, false, backup_inputs.total_bytes());
    let mut done_bytes = 0;
    let mut lines = Vec::new();
    for BackupInput { name, reader } in backup_inputs.into_ordered() {
        let manifest = reader.manifest().clone();
        let on_progress = |read_bytes: u64| {
            done_bytes += read_bytes;
            progress.update(done_bytes);
            !cancelled.load(Ordering::Relaxed)
        };
        let result = reader.read(|_| None, on_progress).map_err(|err| read_failure(&name, &err))?;
        ensure_intact(&name, &result)?;
        lines.push(describe_backup(&name, &manifest, output));
    }
    drop(progress);
    writeln!(io::stdout(), "{}", lines.join("\n"))?;
    Ok(Exit::Success)
}

/// Description of a complete backup.
fn describe_backup(name: &str, manifest: &Manifest, output: OutputFormat) -> String {
    let Manifest { version, cluster, node, created_at_ms, base, files, .. } = manifest;
    let size: u64 = files.iter().map(|file| file.bytes).sum();
    let since_ms = base.as_ref().map(|base| base.created_at_ms);
    let base_note =
        since_ms.map_or_else(String::new, |ms| format!("; it needs the full backup of {}", format_time(ms)));
    let content = match manifest.parts.is_empty() {
        true => format!("all that node {node} had"),
        false if manifest.unconfirmed.is_empty() => "all that the cluster had".into(),
        false => format!("all that node {node} could collect"),
    };
    let mark = unconfirmed_note(manifest).map_or_else(String::new, |note| format!("\n{note}"));
    let text = format!(
        "{name} is intact: {}, {content} at {}, release {version}{base_note}{mark}",
        format_bytes(size),
        format_time(*created_at_ms)
    );
    let value = json!({
        "file": name, "whole": true, "bytes": size, "files": files.len(), "moment_ms": created_at_ms,
            "since_ms": since_ms, "version": version,
        "node": node, "cluster": cluster, "unconfirmed": manifest.unconfirmed,
    });
    json::render_line(output, &value, &text, name)
}

/// Warning about a backup that no quorum has confirmed.
pub(crate) fn unconfirmed_note(manifest: &Manifest) -> Option<String> {
    let count = Some(manifest.unconfirmed.len()).filter(|count| *count > 0)?;
    Some(format!("the backup is marked as unconfirmed: acknowledged data of {count} of its shards may be missing"))
}

/// Reads a whole backup, and refuses it if it is damaged.
pub(crate) fn ensure_file_intact(path: &Path) -> Result<(), Failure> {
    BackupInputs::open(path, None)?.into_ordered().try_for_each(|BackupInput { name, reader }| {
        ensure_intact(&name, &reader.read(|_| None, |_| true).map_err(|err| read_failure(&name, &err))?)
    })
}

fn format_time(ms: u64) -> String {
    format_utc(i64::try_from(ms).unwrap_or(i64::MAX))
}

/// Refuses a damaged backup, and lists the first faults.
fn ensure_intact(name: &str, result: &CheckResult) -> Result<(), Failure> {
    if result.damage.is_empty() {
        return Ok(());
    }
    let mut text = format!("{name} is not intact:");
    result.damage.iter().take(DAMAGE_LISTED_MAX).for_each(|damage| text += &format!("\n  {damage}"));
    if let omitted @ 1.. = result.damage.len().saturating_sub(DAMAGE_LISTED_MAX) {
        text += &format!("\n  and {omitted} more");
    }
    Err(Failure::new(Exit::Incomplete, text + "\nuse another backup, or restore the intact part: --salvage"))
}

/// Checks the feature level, the clock, the folders and the free space before anything is written.
fn check_preconditions(manifest: &Manifest, paths: &TargetPaths, total_bytes: u64, now_ms: u64) -> Result<(), Failure> {
    let usage_failure = |text: String| Err(Failure::new(Exit::Usage, text));
    if manifest.features > features::LEVEL_NEWEST {
        return usage_failure(format!(
            "release {} made this backup, and this one cannot read its data: install that release first",
            manifest.version
        ));
    }
    if now_ms < manifest.created_at_ms {
        let now = format_time(now_ms);
        let backup_time = format_time(manifest.created_at_ms);
        return usage_failure(format!(
            "the clock of this machine says {now}, and the backup was made at {backup_time}: set the clock, or message \
             ids would repeat"
        ));
    }
    running_node::ensure_stopped(paths)?;
    paths.ensure_empty()?;
    let needed_bytes = total_bytes.saturating_add(merge_bytes(manifest));
    match DiskSpace::for_dir(&paths.data) {
        Ok(disk_space) if disk_space.free_bytes < needed_bytes => {
            let needed = format_bytes(needed_bytes);
            let available = format_bytes(disk_space.free_bytes);
            let merge_note = if manifest.parts.is_empty() { "" } else { " while their parts are merged" };
            Err(Failure::new(
                Exit::Incomplete,
                format!(
                    "the data take {needed}{merge_note}, and the disk of {} has only {available} free",
                    paths.data.display()
                ),
            ))
        }
        _ => Ok(()),
    }
}

/// Additional space that the first start needs to merge the databases of other nodes: the size of the largest one.
fn merge_bytes(manifest: &Manifest) -> u64 {
    manifest.parts.iter().map(|part| part_bytes(manifest, part)).max().unwrap_or(0)
}

fn part_bytes(manifest: &Manifest, part: &BackupPart) -> u64 {
    let dir = format!("{}/", part.dir());
    let files = manifest.files.iter().chain(manifest.base.iter().flat_map(|base| &base.files));
    files.filter(|file| file.name.starts_with(&dir)).map(|file| file.bytes).sum::<u64>()
}

/// Options that accept the loss of data or protection.
#[derive(Debug, Clone, Copy, Default)]
struct RestoreOptions {
    /// Restore the intact part of a damaged backup.
    salvage: bool,
    /// Start the node even without the settings that protected it.
    drops_protections: bool,
}

impl RestoreOptions {
    fn from_args(args: &RestoreArgs) -> Self {
        Self { salvage: args.salvage, drops_protections: args.other_settings }
    }
}

/// Record for the restored data: the protections that the backed-up cluster daemon was using, and those that only its
/// configuration file had.
fn protection_record(manifest: &Manifest, staged_restore: &StagedRestore) -> ProtectionRecord {
    let file = staged_restore.staging_path(CONFIG_ENTRY);
    let ignored_keys: Vec<String> = wk_config::removed_keys().map(str::to_owned).collect();
    let inputs = wk_config::Inputs { ignored_keys: &ignored_keys, ..wk_config::Inputs::default() };
    let loaded_file = wk_config::load_file(Some(&file), true, &inputs);
    // The release of the backup may have had other defaults.
    let defaults = wk_config::Config::default().protections();
    let configured = loaded_file.map(|loaded| loaded.config.protections()).unwrap_or_default();
    let configured = configured.into_iter().filter(|name| !defaults.contains(name));
    let all: BTreeSet<String> = manifest.protections.iter().cloned().chain(configured).collect();
    let record = ProtectionRecord::for_backup(&manifest.version, all.into_iter().collect());
    let enforced_expire =
        if record.awaits_gate { wk_config::file_enforces_expire(&file) } else { manifest.enforced_expire };
    ProtectionRecord { enforced_expire, ..record }
}

fn restore(
    backup_inputs: BackupInputs,
    paths: &TargetPaths,
    options: RestoreOptions,
    output: OutputFormat,
    cancelled: &AtomicBool,
) -> Result<Exit, Failure> {
    backup_inputs.ensure_restorable()?;
    let newest_manifest = backup_inputs.newest_manifest().clone();
    let now_ms = unix_ms_u64();
    check_preconditions(&newest_manifest, paths, backup_inputs.total_bytes(), now_ms)?;
    let staged_restore =
        StagedRestore::create(paths, newest_manifest.files.iter().map(|file_entry| file_entry.name.as_str()))?;
    let mut progress = ProgressPrinter::new(output, false, backup_inputs.total_bytes());
    let mut done_bytes = 0;
    let mut lost_files = Vec::new();
    let mut is_verified = true;
    // From the full backup, take only the table files that the increment names.
    let from_base: BTreeSet<&str> =
        newest_manifest.base.iter().flat_map(|base| &base.files).map(|file_entry| file_entry.name.as_str()).collect();
    for BackupInput { name, reader } in backup_inputs.into_ordered() {
        let is_newest = *reader.manifest() == newest_manifest;
        let names = reader.manifest().files.iter().map(|file_entry| file_entry.name.clone());
        let selected: BTreeSet<String> = names.filter(|name| is_newest || from_base.contains(name.as_str())).collect();
        let on_progress = |read_bytes: u64| {
            done_bytes += read_bytes;
            progress.update(done_bytes);
            !cancelled.load(Ordering::Relaxed)
        };
        let target_path = |file_entry: &FileEntry| {
            selected.contains(&file_entry.name).then(|| staged_restore.staging_path(&file_entry.name))
        };
        let result = reader.read(target_path, on_progress).map_err(|err| read_failure(&name, &err))?;
        if !options.salvage {
            ensure_intact(&name, &result)?;
        }
        is_verified &= result.verified;
        lost_files.extend(
            result.damage.into_iter().filter(|damage| damage.is_data_lost() && selected.contains(&damage.name)),
        );
    }
    drop(progress);
    // The first start saves the intact blocks of a table file.
    for damage in lost_files.iter().filter(|damage| !FileEntry::new(&damage.name, 0).is_table()) {
        match fs::remove_file(staged_restore.staging_path(&damage.name)) {
            Err(err) if err.kind() != io::ErrorKind::NotFound => return Err(err.into()),
            _ => {}
        }
    }
    let needs_repair = !is_verified || lost_files.iter().any(|damage| damage.name.starts_with("cluster/"));
    let mut record = protection_record(&newest_manifest, &staged_restore);
    if options.drops_protections {
        let defaults = wk_config::Config::default().protections();
        record.protections.retain(|name| defaults.contains(name));
    }
    staged_restore.write_protections(&record)?;
    let marker = RestoreMarker {
        created_at_ms: newest_manifest.created_at_ms,
        id_time_max_ms: newest_manifest.id_time_max_ms,
        cluster: newest_manifest.cluster.clone(),
        salvage: needs_repair,
        from_data_folder: false,
        parts: newest_manifest.parts.clone(),
    };
    staged_restore.write_marker(&marker)?;
    // Unpacking can take hours, and somebody may have started the node in the meantime.
    running_node::ensure_stopped(paths)?;
    let (settings_file, renamed_paths) = staged_restore.commit(paths)?;
    print_result(paths, (&newest_manifest, &marker), settings_file, renamed_paths, &lost_files, output)?;
    // A script must not mistake the salvaged part for the whole.
    Ok(if needs_repair || !lost_files.is_empty() { Exit::Incomplete } else { Exit::Success })
}

/// Checks the restored data as their first start will.
fn check_protections(paths: &TargetPaths, settings_file: Option<&Path>) -> Result<(), ProtectionError> {
    let mut settings = paths.protection_settings.clone();
    if paths.has_no_config
        && let Ok(loaded) = wk_config::load_file(settings_file, true, &wk_config::Inputs::default())
    {
        settings = loaded.protection_settings().overridden_by(&settings);
    }
    ProtectionRecord::read(&paths.data)?.check(&settings, &paths.data)
}

/// Reports the result. `settings_file`: file with the settings of the backup; `renamed_paths`: folders that were
/// restored under another name, because the usual one was not empty.
fn print_result(
    paths: &TargetPaths,
    (manifest, marker): (&Manifest, &RestoreMarker),
    settings_file: Option<PathBuf>,
    renamed_paths: Vec<PathBuf>,
    lost_files: &[Damage],
    output: OutputFormat,
) -> Result<(), Failure> {
    let data_dir = paths.data.display().to_string();
    let extent = if manifest.is_rescue() || !lost_files.is_empty() { "a part of the" } else { "all" };
    let mut text = format!("{data_dir} has {extent} data as of {}", format_time(marker.created_at_ms));
    unconfirmed_note(manifest).into_iter().for_each(|note| text += &format!("\n{note}"));
    renamed_paths.iter().for_each(|path| text += &format!("\nrestored under another name: {}", path.display()));
    lost_files.iter().for_each(|damage| text += &format!("\nlost: {damage}"));
    if !marker.parts.is_empty() {
        text += "\nthe first start merges the data of several nodes, which takes longer the more there is";
    }
    if marker.salvage {
        text +=
            "\nthe first start copies the readable rows, which needs as much disk space again, and logs what is lost";
    }
    if let Some(settings_file) = &settings_file {
        text += &format!(
            "\nthe settings of the backup, without the old machine's addresses, folders and cluster: {}",
            settings_file.display()
        );
    }
    if let Err(refusal) = check_protections(paths, settings_file.as_deref()) {
        text += &format!("\nthe node will not start yet, because {refusal}");
    }
    if paths.is_multi_node {
        text += &format!("\n{CLUSTER_STEPS}");
    }
    text += &format!("\nstart the node: {}", paths.start_command(settings_file.as_deref()));
    let extra_paths: Vec<PathBuf> = settings_file.into_iter().chain(renamed_paths).collect();
    let lost_files: Vec<String> = lost_files.iter().map(|damage| damage.name.clone()).collect();
    let value = json!({ "data": data_dir, "moment_ms": marker.created_at_ms, "beside": extra_paths, "lost": lost_files,
        "unconfirmed": manifest.unconfirmed });
    writeln!(io::stdout(), "{}", json::render_line(output, &value, &text, &data_dir))?;
    Ok(())
}

#[cfg(test)]
mod tests;
