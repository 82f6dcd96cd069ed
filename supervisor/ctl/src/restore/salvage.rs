//! `wkctl salvage`: copies everything readable from the data folder of a stopped node into a new one. `wk-cluster`
//! reads the databases. The result is staged and marked like a restored backup.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::json;
use wk_backup::{DamagedChannel, LostFile, RESTORE_TEMP_DIR, RestoreMarker, SalvageReport};
use wk_config::{Env, ProtectionRecord};
use wk_os::clock::unix_ms_u64;
use wk_os::disk::DiskSpace;
use wk_types::Exit;

use super::running_node;
use super::staging::StagedRestore;
use super::target_paths::{TargetPaths, unused_path};
use crate::backup::partial_file::io_failure;
use crate::backup::progress::ProgressPrinter;
use crate::cli::{OutputFormat, SalvageArgs};
use crate::failure::Failure;
use crate::humanize::format_bytes;
use crate::json;

/// Files and folders of the other daemons that are copied. The plugins' folder is there with `--data`.
const COPIED: [&str; 4] = ["api", "plugin-host", "plugins", "supervisor/overrides.json"];
/// Maximum number of channels in the text. The JSON has all.
const CHANNELS_LISTED_MAX: usize = 20;

pub(crate) fn run(
    args: &SalvageArgs,
    runtime_dir: Option<&Path>,
    output: OutputFormat,
    env: &Env,
) -> Result<Exit, Failure> {
    let mut old = TargetPaths::resolve(args.config.as_deref(), args.data.as_deref(), env)?;
    old.runtime_bases.extend(runtime_dir.map(Path::to_owned));
    let raft = old.raft.clone().unwrap_or_else(|| old.data.join("raft"));
    let new = TargetPaths {
        data: running_node::resolve_symlinks(&std::path::absolute(&args.to)?),
        raft: None,
        ..old.clone()
    };
    if new.data.starts_with(&old.data) || new.data.starts_with(&raft) {
        return Err(Failure::new(Exit::Usage, format!("name a folder outside of {}", old.data.display())));
    }
    running_node::ensure_stopped(&old)?;
    new.ensure_empty()?;
    let old_bytes = dir_bytes(&old.data.join("cluster/data")) + dir_bytes(&raft);
    if let Some(disk) = DiskSpace::for_dir(&new.data).ok().filter(|disk| disk.free_bytes < old_bytes) {
        let needed = format_bytes(old_bytes);
        let free = format_bytes(disk.free_bytes);
        let text = format!("the data take {needed}, and the disk of {} has only {free} free", new.data.display());
        return Err(Failure::new(Exit::Failed, text));
    }
    let staged = StagedRestore::create(&new, std::iter::empty())?.owned_like(&old.data);
    let staging_dir = new.data.join(RESTORE_TEMP_DIR);
    let progress = ProgressPrinter::new(output, output != OutputFormat::Table, 2 * old_bytes);
    let mut report = salvage_databases(&old, &raft, &staging_dir, progress, 2 * old_bytes)?;
    for name in COPIED {
        copy_tree(&old.data.join(name), &staging_dir.join(name), &mut report.files)?;
    }
    // Without a readable record, the new data await the gate, which makes the operator look at the settings.
    if let Ok(record) = ProtectionRecord::read(&old.data) {
        staged.write_protections(&record)?;
    }
    staged.write_marker(&RestoreMarker {
        created_at_ms: unix_ms_u64(),
        id_time_max_ms: report.id_time_max_ms,
        cluster: report.cluster.clone(),
        from_data_folder: true,
        ..RestoreMarker::default()
    })?;
    // Somebody may have started the node in the meantime, and changed the files that were read.
    running_node::ensure_stopped(&old)?;
    staged.commit(&new)?;
    writeln!(io::stdout(), "{}", render(&report, &old, &new.data, output))?;
    Ok(if report.is_complete() { Exit::Success } else { Exit::Incomplete })
}

fn dir_bytes(dir: &Path) -> u64 {
    let files = fs::read_dir(dir).into_iter().flatten().flatten();
    files.filter_map(|file| file.metadata().ok()).map(|file| file.len()).sum()
}

/// Runs `wk-cluster salvage`, which prints the bytes that it has read, and then its report.
fn salvage_databases(
    old: &TargetPaths,
    raft: &Path,
    staging_dir: &Path,
    mut progress: ProgressPrinter,
    total_bytes: u64,
) -> Result<SalvageReport, Failure> {
    let program = std::env::current_exe()?.with_file_name("wk-cluster");
    let mut command = Command::new(&program);
    command.arg("salvage").arg("--from").arg(&old.data).arg("--raft").arg(raft).arg("--to").arg(staging_dir);
    command.arg("--shards").arg(old.shard_count.to_string()).stdin(Stdio::null());
    let spawned = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let mut child = spawned.map_err(|err| Failure::new(Exit::Failed, format!("run {}: {err}", program.display())))?;
    let mut report = None;
    for line in child.stdout.take().into_iter().flat_map(|out| BufReader::new(out).lines()).map_while(Result::ok) {
        match line.parse::<u64>() {
            Ok(read_bytes) => progress.update(read_bytes.min(total_bytes)),
            Err(_) => report = serde_json::from_str(&line).ok(),
        }
    }
    let ended = child.wait_with_output()?;
    if ended.status.success()
        && let Some(report) = report
    {
        return Ok(report);
    }
    let reason = String::from_utf8_lossy(&ended.stderr);
    let reason = if reason.is_empty() { format!("wk-cluster ended with {}", ended.status).into() } else { reason };
    Err(Failure::new(Exit::Failed, format!("nothing was salvaged: {}", reason.trim())))
}

/// Copies a file or folder, if it exists. Files that cannot be read are added to `lost`.
fn copy_tree(from: &Path, to: &Path, lost: &mut Vec<LostFile>) -> Result<(), Failure> {
    let Ok(metadata) = fs::symlink_metadata(from) else { return Ok(()) };
    fs::create_dir_all(to.parent().unwrap_or(to)).map_err(|err| io_failure(to, &err))?;
    let copied = if metadata.is_dir() {
        for entry in fs::read_dir(from).map_err(|err| io_failure(from, &err))?.flatten() {
            copy_tree(&entry.path(), &to.join(entry.file_name()), lost)?;
        }
        fs::create_dir_all(to).and_then(|()| fs::set_permissions(to, metadata.permissions()))
    } else if from.is_file() {
        fs::copy(from, to).and_then(|_| File::open(to)?.sync_all())
    } else {
        Ok(())
    };
    match copied {
        Err(err) if wk_backup::is_media_error(&err) => {
            lost.push(LostFile { path: from.into(), cause: err.to_string(), ..LostFile::default() });
            fs::remove_file(to).map_err(|err| io_failure(to, &err))
        }
        copied => copied.map_err(|err| io_failure(from, &err)),
    }
}

fn render(report: &SalvageReport, old: &TargetPaths, new: &Path, output: OutputFormat) -> String {
    let mut lines = vec![match report.is_complete() {
        true => format!("{} has all data: nothing was damaged", new.display()),
        false => format!("{} has everything that could be read", new.display()),
    }];
    for LostFile { path, cause, contents, blocks } in &report.files {
        let extent =
            blocks.map_or_else(String::new, |count| format!("; damaged blocks: {count}, the others are saved"));
        let contents = if contents.is_empty() { String::new() } else { format!(". It has {contents}") };
        lines.push(format!("damaged: {}: {cause}{extent}{contents}", path.display()));
    }
    lines.extend(report.channels.iter().take(CHANNELS_LISTED_MAX).map(describe_channel));
    let counts = [
        (report.channels.len().saturating_sub(CHANNELS_LISTED_MAX) as u64, "more channels lack messages; see -o json"),
        (report.orphaned_messages, "messages of channels whose names are lost"),
        (report.lost_entries, "entries of the raft log, with the newest messages and changes"),
        (report.foreign_shards.len() as u64, "shards whose messages only other nodes keep"),
    ];
    lines.extend(counts.iter().filter(|(count, _)| *count > 0).map(|(count, what)| format!("missing: {count} {what}")));
    if !report.is_complete() {
        lines.push(
            "where rows are lost, their older versions may have reappeared: repeat recent bans, deletions and erasures"
                .to_owned(),
        );
    }
    if old.is_multi_node {
        lines.push(super::CLUSTER_STEPS.to_owned());
    }
    lines.push("to use it, keep the old data under another name, and start the node:".to_owned());
    for dir in std::iter::once(&old.data).chain(&old.raft) {
        let renamed = unused_path(&dir.with_extension("damaged"));
        lines.push(format!("  mv {} {} &&", dir.display(), renamed.display()));
    }
    lines.push(format!("  mv {} {} &&\n  {}", new.display(), old.data.display(), old.start_command));
    let value = json!({
        "data": new, "complete": report.is_complete(), "files": report.files, "channels": report.channels,
        "lost_messages": report.lost_messages(), "orphaned_messages": report.orphaned_messages,
        "lost_entries": report.lost_entries, "foreign_shards": report.foreign_shards,
    });
    json::render_line(output, &value, &lines.join("\n"), &new.display().to_string())
}

fn describe_channel(DamagedChannel { id, kind, missing }: &DamagedChannel) -> String {
    let ranges: Vec<String> = missing.iter().map(|range| format_range(*range)).collect();
    format!("missing: messages {} of channel {id:?} (type {kind})", ranges.join(", "))
}

fn format_range([first, last]: [u64; 2]) -> String {
    if first == last { first.to_string() } else { format!("{first} to {last}") }
}
