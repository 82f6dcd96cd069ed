//! Process registry: the state that the next supervisor needs to adopt the processes. Each line has a checksum.
//!
//! The file is in the runtime folder (tmpfs) and is invalid after a reboot. Reading ends at a damaged line, and a file
//! of another version is ignored. Processes that are missing from the registry are found by the marker in their
//! environment.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use wk_ctl::marker::EnvMarker;
use wk_os::clock::boot_id;
use wk_os::file::{self, MODE_PRIVATE, ignore_not_found};
use wk_telemetry::{Damaged, read_text_or_report};
use wk_types::InstanceName;
use wk_types::hash::fnv1a64;

use crate::listeners::ListenerRecord;
use crate::process_table::{DesiredState, Instance};

/// Version of the format. Each version reads its own format and the previous one. If a file cannot be read, processes
/// are adopted by their marker.
const FORMAT_VERSION: u32 = 3;
/// Oldest version that is read. It does not say which configuration a process has read, or whether the process ends
/// with its supervisor.
const FORMAT_VERSION_MIN: u32 = 2;

/// State of the whole node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    /// Zero point of the table's clock. Unit: ns of `CLOCK_MONOTONIC`.
    #[serde(rename = "zero_ns")]
    pub clock_origin_ns: u64,
    /// Short hash of the configuration.
    pub config_hash: String,
    /// Configured pool sizes, by daemon name. If the file changes one, this wins over an earlier scale command.
    #[serde(rename = "configured")]
    pub configured_slots: BTreeMap<String, u16>,
    /// Desired state of the node.
    pub desired: DesiredState,
    /// Whether the first start is over.
    #[serde(rename = "started")]
    pub first_start_done: bool,
    /// Open public listeners.
    pub listeners: Vec<ListenerRecord>,
}

/// Marker of a process that is about to be started. Written before the fork.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpawnIntent {
    pub name: String,
    pub generation: u64,
    /// Random identity.
    pub incarnation: u64,
}

#[derive(Debug, Serialize, Deserialize)]
enum RegistryLine {
    Head { version: u32, boot_id: String },
    Node(Box<NodeRecord>),
    Intent(SpawnIntent),
    Instance { instance: Box<Instance>, start_time: u64 },
    Gone { name: String },
}

/// Content of the registry.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct RegistryState {
    pub node: NodeRecord,
    /// Instances, with the start time of their process. 0: there is none.
    pub instances: BTreeMap<InstanceName, (Instance, u64)>,
    /// Forks that were begun, but whose result was not recorded.
    pub intents: Vec<SpawnIntent>,
}

impl RegistryState {
    /// Parses a file. `None` if it is of another boot or version, or has no state of the node.
    #[must_use]
    pub fn parse(text: &str, boot_id: &str) -> Option<Self> {
        let mut lines = text.lines().map_while(decode);
        match lines.next()? {
            RegistryLine::Head { version, boot_id: file_boot_id }
                if (FORMAT_VERSION_MIN..=FORMAT_VERSION).contains(&version) && file_boot_id == boot_id => {}
            _ => return None,
        }
        let mut state = Self::default();
        let mut node = None;
        for line in lines {
            match line {
                RegistryLine::Head { .. } => return None,
                RegistryLine::Node(record) => node = Some(*record),
                RegistryLine::Intent(intent) => state.intents.push(intent),
                RegistryLine::Instance { instance, start_time } => {
                    let spawned =
                        |i: &SpawnIntent| i.name == instance.name.to_string() && i.generation <= instance.generation;
                    if instance.process.is_some()
                        || !matches!(instance.inactive_state, crate::process_table::InactiveState::Spawning)
                    {
                        state.intents.retain(|i| !spawned(i));
                    }
                    state.instances.insert(instance.name, (*instance, start_time));
                }
                RegistryLine::Gone { name } => {
                    if let Ok(name) = name.parse::<InstanceName>() {
                        state.instances.remove(&name);
                    }
                }
            }
        }
        state.node = node?;
        Some(state)
    }
}

/// Formats each line as a checksum followed by JSON.
fn encode<'a>(lines: impl IntoIterator<Item = &'a RegistryLine>) -> io::Result<String> {
    let mut text = String::new();
    for line in lines {
        let json = serde_json::to_string(line)?;
        text += &format!("{:016x} {json}\n", fnv1a64(json.as_bytes()));
    }
    Ok(text)
}

fn decode(line: &str) -> Option<RegistryLine> {
    serde_json::from_str(verify_checksum(line)?).ok()
}

/// Returns the JSON of a line, if its checksum is correct.
fn verify_checksum(line: &str) -> Option<&str> {
    let (checksum, json) = line.split_once(' ')?;
    let checksum = u64::from_str_radix(checksum, 16).ok()?;
    if checksum == fnv1a64(json.as_bytes()) { Some(json) } else { None }
}

/// The registry file, and its present content.
#[derive(Debug)]
pub struct ProcessRegistry {
    path: PathBuf,
    /// Whether this supervisor has written the file.
    is_written: bool,
    state: RegistryState,
}

impl ProcessRegistry {
    /// Writes nothing yet. `state`: the registry of the earlier supervisor, which stays valid until the first save.
    pub fn new(path: PathBuf, state: RegistryState) -> Self {
        Self { path, is_written: false, state }
    }

    /// Reads the registry of the earlier supervisor. `None` if it is not usable.
    pub fn read(path: &Path) -> Option<RegistryState> {
        let text = read_text_or_report(path)?;
        // An incomplete last line is not damage: the supervisor was killed while it wrote the line.
        let (complete_lines, _) = text.rsplit_once('\n').unwrap_or_default();
        if complete_lines.lines().any(|line| verify_checksum(line).is_none()) {
            Damaged::File.report(path.display(), "wrong checksum");
        }
        RegistryState::parse(&text, &boot_id())
    }

    /// Writes the registry if anything has changed.
    ///
    /// # Errors
    /// The runtime folder cannot be written. The next call tries again.
    pub fn save<'a>(
        &mut self,
        node: NodeRecord,
        instances: impl Iterator<Item = (&'a Instance, u64)>,
    ) -> io::Result<()> {
        // The results of all forks are known by now, so no intents are left.
        let intents = Vec::new();
        let current = RegistryState {
            node,
            instances: instances.map(|(i, start_time)| (i.name, (i.clone(), start_time))).collect(),
            intents,
        };
        if self.is_written && current == self.state {
            return Ok(());
        }
        self.state = current;
        self.write()
    }

    /// Records the marker of a process. Must be called before the fork.
    pub fn record_spawn_intent(&mut self, marker: &EnvMarker) -> io::Result<()> {
        let EnvMarker { name, generation, incarnation } = *marker;
        let intent = SpawnIntent { name: name.to_string(), generation, incarnation };
        self.state.intents.push(intent.clone());
        if !self.is_written {
            return self.write();
        }
        OpenOptions::new().append(true).open(&self.path)?.write_all(encode(&[RegistryLine::Intent(intent)])?.as_bytes())
    }

    /// The whole registry as text, for a new binary that receives it through a descriptor.
    pub fn text(&self) -> io::Result<String> {
        let head = [
            RegistryLine::Head { version: FORMAT_VERSION, boot_id: boot_id() },
            RegistryLine::Node(Box::new(self.state.node.clone())),
        ];
        let instances = self.state.instances.values().cloned();
        let instances =
            instances.map(|(instance, start_time)| RegistryLine::Instance { instance: Box::new(instance), start_time });
        let intents = self.state.intents.iter().cloned().map(RegistryLine::Intent);
        encode(&head.into_iter().chain(instances).chain(intents).collect::<Vec<_>>())
    }

    /// Makes the next [`Self::save`] write everything, because the file is gone.
    pub fn force_rewrite(&mut self) {
        self.is_written = false;
    }

    /// Removes the file after an orderly end, when there is nothing to adopt.
    pub fn remove(&mut self) -> io::Result<()> {
        self.is_written = false;
        ignore_not_found(fs::remove_file(&self.path))
    }

    fn write(&mut self) -> io::Result<()> {
        // Not synced: the event loop writes the file often, and it means nothing after a reboot.
        let result = file::replace_unsynced(&self.path, MODE_PRIVATE, self.text()?);
        self.is_written = result.is_ok();
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process_table::LiveProcess;
    use std::time::Duration;

    fn instance(name: &str, generation: u64, pid: u32) -> Instance {
        let process = LiveProcess::new(pid, 5, Duration::ZERO, Duration::ZERO);
        Instance { generation, process: Some(process), ..Instance::new(name.parse().unwrap()) }
    }

    fn node() -> NodeRecord {
        NodeRecord { config_hash: "abc".into(), ..NodeRecord::default() }
    }

    #[test]
    fn round_trips_and_skips_unchanged_saves() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        let mut registry = ProcessRegistry::new(path.clone(), RegistryState::default());
        let a = instance("api@0", 1, 10);
        let b = instance("cluster@0", 3, 11);
        registry.save(node(), [(&a, 7), (&b, 8)].into_iter()).unwrap();
        let size = fs::metadata(&path).unwrap().len();
        registry.save(node(), [(&a, 7), (&b, 8)].into_iter()).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().len(), size, "nothing new, nothing written");
        let later = instance("api@0", 2, 12);
        registry
            .record_spawn_intent(&EnvMarker { name: "api@0".parse().unwrap(), generation: 2, incarnation: 9 })
            .unwrap();
        let with_intent = fs::read_to_string(&path).unwrap();
        registry.save(node(), [(&later, 9)].into_iter()).unwrap();
        let state = ProcessRegistry::read(&path).unwrap();
        assert_eq!(state.instances.into_values().collect::<Vec<_>>(), [(later, 9)]);
        assert!(state.intents.is_empty(), "answered");
        let pending = RegistryState::parse(&with_intent, &boot_id()).unwrap();
        assert_eq!(pending.intents.len(), 1);
        assert_eq!(pending.instances.len(), 2);
    }

    #[test]
    fn fault_42_intent_preserves_predecessor_state() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        let read = || ProcessRegistry::read(&path).unwrap();
        ProcessRegistry::new(path.clone(), RegistryState::default())
            .save(node(), [(&instance("api@0", 4, 10), 7)].into_iter())
            .unwrap();
        let before = read();
        let names = ["cluster@0", "gateway@0"];
        for name in names {
            ProcessRegistry::new(path.clone(), read())
                .record_spawn_intent(&EnvMarker { name: name.parse().unwrap(), generation: 3, incarnation: 9 })
                .unwrap();
        }
        let intents = names.map(|name| SpawnIntent { name: name.into(), generation: 3, incarnation: 9 });
        assert_eq!(read(), RegistryState { intents: intents.into(), ..before });
    }

    #[test]
    fn fault_45_registry_from_another_boot_is_ignored() {
        let mut registry = ProcessRegistry::new("/dev/null/state".into(), RegistryState::default());
        assert!(registry.save(node(), std::iter::empty()).is_err());
        let text = registry.text().unwrap();
        assert!(RegistryState::parse(&text, &boot_id()).is_some());
        assert_eq!(RegistryState::parse(&text, "another"), None);
    }

    #[test]
    fn fault_46_parsing_stops_at_torn_line() {
        let dir = tempfile::tempdir().unwrap();
        let mut registry = ProcessRegistry::new(dir.path().join("state"), RegistryState::default());
        let a = instance("api@0", 1, 10);
        let b = instance("cluster@0", 3, 11);
        registry.save(node(), [(&a, 7), (&b, 8)].into_iter()).unwrap();
        let text = fs::read_to_string(dir.path().join("state")).unwrap();
        for truncate_at in 0..text.len() {
            let state = RegistryState::parse(text.get(..truncate_at).unwrap(), &boot_id());
            assert!(state.is_none_or(|s| s.instances.len() <= 2 && s.node == node()));
        }
        let corrupted = text.replacen("api@0", "api@1", 1);
        assert_eq!(RegistryState::parse(&corrupted, &boot_id()).unwrap().instances.len(), 1, "checksum");
        assert_eq!(RegistryState::parse("{\"version\":1}", &boot_id()), None);
    }

    /// The test files come from real nodes and are never edited. Each has seven daemons, one of which had crashed once.
    #[test]
    fn reads_current_and_previous_format() {
        const BOOT: &str = "fd6f98dc-8dff-4dd7-a07c-dda74216483e";
        for (version, text) in
            [(2, include_str!("../../testdata/ledger/v2")), (3, include_str!("../../testdata/ledger/v3"))]
        {
            let state = RegistryState::parse(text, BOOT).unwrap_or_else(|| panic!("version {version}"));
            let processes: Vec<&LiveProcess> =
                state.instances.values().filter_map(|(i, _)| i.process.as_ref()).collect();
            assert_eq!((processes.len(), state.node.desired.accepts_clients), (7, true), "version {version}");
            assert!(
                processes.iter().all(|p| p.config_fingerprint.is_some() == (version > 2) && !p.dies_with_parent),
                "version {version}"
            );
            let (push, start_time) = &state.instances[&"worker.push@0".parse().unwrap()];
            assert!((push.generation, push.restarts) == (2, 1), "version {version}");
            assert!(*start_time > 0, "version {version}");
        }
        let next = encode(&[RegistryLine::Head { version: FORMAT_VERSION + 1, boot_id: BOOT.into() }]).unwrap();
        assert_eq!(RegistryState::parse(&next, BOOT), None);
    }
}
