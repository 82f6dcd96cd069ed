//! `wkctl restore`: checks a backup, or unpacks it into an empty data folder while the node is stopped. Steps that need the database are
//! written to a [`Note`], and the node carries them out at its first start.

mod input;
mod places;
mod running;
mod staged;

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::json;
use tokio::task::spawn_blocking;
use wk_backup::{CheckResult, Damage, File, Manifest, Note};
use wk_config::{Disk, Env};
use wk_rpc::clock::unix_ms;
use wk_types::{Exit, features};

use crate::backup::ends::Ends;
use crate::backup::progress::Progress;
use crate::cli::{Output, RestoreArgs};
use crate::failure::Failure;
use crate::json;
use crate::text::{bytes, wall};
pub(crate) use input::belongs;
use input::{Input, Inputs, refused};
use places::Places;
use staged::{CONFIG, Staged};

/// Maximum number of faults to list.
const FAULTS_TOLD: usize = 20;

/// Whether restored data wait for their first start. That start takes longer the more data there is.
pub fn awaits_first_start(data: &Path) -> bool {
    data.join(Note::PLACE).exists()
}

/// Restores or checks a backup.
pub(crate) async fn run(args: &RestoreArgs, runtime: Option<&Path>, output: Output, env: &Env) -> Result<Exit, Failure> {
    let mut places = if args.check { None } else { Some(Places::of(args.config.as_deref(), args.data.as_deref(), env)?) };
    places.iter_mut().for_each(|places| places.runtime.extend(runtime.map(Path::to_owned)));
    let args = args.clone();
    let stop = Arc::new(AtomicBool::new(false));
    let mut ends = Ends::new()?;
    let asked = Arc::clone(&stop);
    let mut work = spawn_blocking(move || {
        let inputs = Inputs::open(&args.file, args.increment.as_deref())?;
        match places {
            Some(places) => restore(inputs, &places, How::of(&args), output, &asked),
            None => check(inputs, output, &asked),
        }
    });
    loop {
        // Both branches are cancel-safe: a task handle that is kept, and signals.
        tokio::select! {
            done = &mut work => return done.map_err(|err| Failure::new(Exit::Bug, err.to_string()))?,
            () = ends.next() => stop.store(true, Ordering::Relaxed),
        }
    }
}

fn check(inputs: Inputs, output: Output, stop: &AtomicBool) -> Result<Exit, Failure> {
    let mut progress = Progress::new(output, false, inputs.bytes());
    let (mut done, mut lines) = (0, Vec::new());
    for Input { name, reader } in inputs.in_turn() {
        let manifest = reader.manifest().clone();
        let pace = |read: u64| {
            done += read;
            progress.at(done);
            !stop.load(Ordering::Relaxed)
        };
        let found = reader.read(|_| None, pace).map_err(|err| refused(&name, &err))?;
        whole(&name, &found)?;
        lines.push(described(&name, &manifest, output));
    }
    drop(progress);
    writeln!(io::stdout(), "{}", lines.join("\n"))?;
    Ok(Exit::Done)
}

/// Description of a complete backup.
fn described(name: &str, manifest: &Manifest, output: Output) -> String {
    let Manifest { version, cluster, node, moment_ms, since, files, .. } = manifest;
    let size: u64 = files.iter().map(|file| file.bytes).sum();
    let since_ms = since.as_ref().map(|since| since.moment_ms);
    let needs = since_ms.map_or_else(String::new, |ms| format!("; it needs the full backup of {}", at(ms)));
    let text = format!("{name} is whole: {}, all that node {node} had at {}, release {version}{needs}", bytes(size), at(*moment_ms));
    let value = json!({
        "file": name, "whole": true, "bytes": size, "files": files.len(), "moment_ms": moment_ms, "since_ms": since_ms, "version": version,
        "node": node, "cluster": cluster,
    });
    json::line(output, &value, &text, name)
}

fn at(ms: u64) -> String {
    wall(i64::try_from(ms).unwrap_or(i64::MAX))
}

/// Refuses a damaged backup, and lists the first faults.
fn whole(name: &str, found: &CheckResult) -> Result<(), Failure> {
    if found.damage.is_empty() {
        return Ok(());
    }
    let mut text = format!("{name} is not whole:");
    found.damage.iter().take(FAULTS_TOLD).for_each(|damage| text += &format!("\n  {damage}"));
    if let more @ 1.. = found.damage.len().saturating_sub(FAULTS_TOLD) {
        text += &format!("\n  and {more} more");
    }
    Err(Failure::new(Exit::Incomplete, text + "\nuse another backup, or restore the intact part: --salvage"))
}

/// Checks the feature level, the clock, the folders and the free space before anything is written.
fn may_begin(newest: &Manifest, places: &Places, bytes_of_all: u64, now_ms: u64) -> Result<(), Failure> {
    let usage = |text: String| Err(Failure::new(Exit::Usage, text));
    if newest.features > features::NEWEST {
        return usage(format!(
            "release {} made this backup, and this one cannot read its data: install that release first",
            newest.version
        ));
    }
    if now_ms < newest.moment_ms {
        let (now, then) = (at(now_ms), at(newest.moment_ms));
        return usage(format!(
            "the clock of this machine says {now}, and the backup is of {then}: set the clock, or message ids would repeat"
        ));
    }
    running::refuse(places)?;
    places.look()?;
    match Disk::of(&places.data) {
        Ok(disk) if disk.free < bytes_of_all => {
            let (needs, has) = (bytes(bytes_of_all), bytes(disk.free));
            Err(Failure::new(
                Exit::Incomplete,
                format!("the data take {needs}, and the disk of {} has room for {has}", places.data.display()),
            ))
        }
        _ => Ok(()),
    }
}

/// Options that accept the loss of data or protection.
#[derive(Debug, Clone, Copy, Default)]
struct How {
    /// Restore the intact part of a damaged backup.
    salvage: bool,
    /// Start the node even without the settings that protected it.
    other_settings: bool,
}

impl How {
    fn of(args: &RestoreArgs) -> Self {
        Self { salvage: args.salvage, other_settings: args.other_settings }
    }
}

/// Security settings of the backed-up node: those that its cluster daemon was using, and those that only its configuration file had.
fn protections(newest: &Manifest, staged: &Staged) -> Vec<String> {
    let file = wk_config::load_file(Some(&staged.place(CONFIG)), true, &wk_config::Inputs::default());
    let usual = wk_config::Config::default().protections();
    let asked = file.map(|loaded| loaded.config.protections()).unwrap_or_default().into_iter().filter(|setting| !usual.contains(setting));
    let all: BTreeSet<String> = newest.protections.iter().cloned().chain(asked).collect();
    all.into_iter().collect()
}

fn restore(inputs: Inputs, places: &Places, how: How, output: Output, stop: &AtomicBool) -> Result<Exit, Failure> {
    inputs.can_be_restored()?;
    let newest = inputs.newest().clone();
    let now_ms = u64::try_from(unix_ms()).unwrap_or(0);
    may_begin(&newest, places, inputs.bytes(), now_ms)?;
    let staged = Staged::begin(places, newest.files.iter().map(|file| file.name.as_str()))?;
    let mut progress = Progress::new(output, false, inputs.bytes());
    let mut done = 0;
    let mut lost = Vec::new();
    let mut proved = true;
    // From the full backup, take only the table files that the increment names.
    let of_full: BTreeSet<&str> = newest.since.iter().flat_map(|since| &since.files).map(|file| file.name.as_str()).collect();
    for Input { name, reader } in inputs.in_turn() {
        let is_newest = *reader.manifest() == newest;
        let names = reader.manifest().files.iter().map(|file| file.name.clone());
        let wanted: BTreeSet<String> = names.filter(|name| is_newest || of_full.contains(name.as_str())).collect();
        let pace = |read: u64| {
            done += read;
            progress.at(done);
            !stop.load(Ordering::Relaxed)
        };
        let place = |file: &File| wanted.contains(&file.name).then(|| staged.place(&file.name));
        let found = reader.read(place, pace).map_err(|err| refused(&name, &err))?;
        if !how.salvage {
            whole(&name, &found)?;
        }
        proved &= found.proved;
        lost.extend(found.damage.into_iter().filter(|damage| damage.is_lost() && wanted.contains(&damage.name)));
    }
    drop(progress);
    for damage in &lost {
        match fs::remove_file(staged.place(&damage.name)) {
            Err(err) if err.kind() != io::ErrorKind::NotFound => return Err(err.into()),
            _ => {}
        }
    }
    let repair = !proved || lost.iter().any(|damage| damage.name.starts_with("cluster/"));
    let protections = if how.other_settings { Vec::new() } else { protections(&newest, &staged) };
    let note = Note { moment_ms: newest.moment_ms, ids_ms: newest.ids_ms, cluster: newest.cluster.clone(), salvage: repair, protections };
    staged.note(&note)?;
    // Unpacking can take hours, and somebody may have started the node in the meantime.
    running::refuse(places)?;
    let (settings, beside) = staged.publish(places)?;
    tell(places, &note, settings, beside, &lost, output)?;
    // A script must not mistake the salvaged part for the whole.
    Ok(if repair || !lost.is_empty() { Exit::Incomplete } else { Exit::Done })
}

/// Security settings of the backup that will be missing at the first start.
fn lacks(places: &Places, note: &Note, settings: Option<&Path>) -> Vec<String> {
    let file = settings.filter(|_| places.is_bare);
    let loaded = wk_config::load_file(file, true, &wk_config::Inputs::default());
    let of_backup = loaded.map(|loaded| loaded.config.protections()).unwrap_or_default();
    let has = |setting: &&String| places.protections.contains(setting) || file.is_some() && of_backup.contains(setting);
    note.protections.iter().filter(|setting| !has(setting)).cloned().collect()
}

/// Reports the result. `settings`: file with the settings of the backup; `beside`: folders that were restored under another name, because
/// the usual one was not empty.
fn tell(
    places: &Places,
    note: &Note,
    settings: Option<PathBuf>,
    beside: Vec<PathBuf>,
    lost: &[Damage],
    output: Output,
) -> Result<(), Failure> {
    let data = places.data.display().to_string();
    let mut text = format!("{data} has all data as of {}", at(note.moment_ms));
    beside.iter().for_each(|path| text += &format!("\nrestored under another name: {}", path.display()));
    lost.iter().for_each(|damage| text += &format!("\nlost: {damage}"));
    if note.salvage {
        text += "\nthe first start repairs the database, which takes as long as reading all of it";
    }
    if let Some(settings) = &settings {
        text += &format!("\nthe settings of the backup, without the old machine's addresses, folders and cluster: {}", settings.display());
    }
    let lacks = lacks(places, note, settings.as_deref());
    if !lacks.is_empty() {
        text += &format!("\nthe node only starts with these security settings of the backup, so set them first: {}", lacks.join(", "));
    }
    text += &format!("\nstart the node: {}", places.start(settings.as_deref()));
    let beside: Vec<PathBuf> = settings.into_iter().chain(beside).collect();
    let lost: Vec<String> = lost.iter().map(|damage| damage.name.clone()).collect();
    let value = json!({ "data": data, "moment_ms": note.moment_ms, "beside": beside, "lost": lost });
    writeln!(io::stdout(), "{}", json::line(output, &value, &text, &data))?;
    Ok(())
}

#[cfg(test)]
mod tests;
