//! Records the state that the next supervisor needs to adopt the processes. Each line has a checksum.
//!
//! The file is in the runtime folder (tmpfs) and is invalid after a reboot. Reading ends at a damaged line, and a file of another version
//! is ignored. Processes that are missing from the record are found by the marker in their environment.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use wk_types::InstanceName;

use crate::files::{removed, replace};
use crate::hash::fnv1a;
use crate::table::{Desired, Instance};
use crate::takeover::marker::Marker;

/// Version of the format. Each version reads its own format and the previous one. If a file cannot be read, processes are adopted by their marker.
const VERSION: u32 = 3;
/// Oldest version that is read. It does not say which configuration a process has read, or whether the process ends with its supervisor.
const OLDEST: u32 = 2;

/// A public listener. With this record, the next supervisor finds the same socket among the descriptors of the daemons.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListenerRecord {
    /// Configuration key.
    pub key: String,
    /// Address as configured.
    pub wanted: String,
    /// Inode of the socket, as shown in `/proc/<pid>/fd`.
    pub inode: u64,
}

/// State of the whole node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    /// Zero point of the table's clock. Unit: ns of `CLOCK_MONOTONIC`.
    pub zero_ns: u64,
    /// Short hash of the configuration.
    pub config_hash: String,
    /// Configured pool sizes, by daemon name. If the file changes one, this wins over an earlier scale command.
    pub configured: BTreeMap<String, u16>,
    /// Desired state of the node.
    pub desired: Desired,
    /// Whether the first start is over.
    pub started: bool,
    /// Open public listeners.
    pub listeners: Vec<ListenerRecord>,
}

/// Marker of a process that is about to be started. Written before the fork.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Intent {
    pub name: String,
    pub generation: u64,
    /// Random identity.
    pub incarnation: u64,
}

#[derive(Debug, Serialize, Deserialize)]
enum LedgerLine {
    Head { version: u32, boot_id: String },
    Node(Box<NodeRecord>),
    Intent(Intent),
    Instance { instance: Box<Instance>, start_time: u64 },
    Gone { name: String },
}

/// Content of a record.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Saved {
    pub node: NodeRecord,
    /// Instances, with the start time of their process. 0: there is none.
    pub instances: BTreeMap<InstanceName, (Instance, u64)>,
    /// Forks that were begun, but whose result was not recorded.
    pub intents: Vec<Intent>,
}

impl Saved {
    /// Parses a file. `None` if it is of another boot or version, or has no state of the node.
    #[must_use]
    pub fn parse(text: &str, boot_id: &str) -> Option<Self> {
        let mut lines = text.lines().map_while(decode);
        match lines.next()? {
            LedgerLine::Head { version, boot_id: theirs } if (OLDEST..=VERSION).contains(&version) && theirs == boot_id => {}
            _ => return None,
        }
        let mut saved = Self::default();
        let mut node = None;
        for line in lines {
            match line {
                LedgerLine::Head { .. } => return None,
                LedgerLine::Node(record) => node = Some(*record),
                LedgerLine::Intent(intent) => saved.intents.push(intent),
                LedgerLine::Instance { instance, start_time } => {
                    let spawned = |i: &Intent| i.name == instance.name.to_string() && i.generation <= instance.generation;
                    if instance.run.is_some() || !matches!(instance.rest, crate::table::Rest::Spawning) {
                        saved.intents.retain(|i| !spawned(i));
                    }
                    saved.instances.insert(instance.name, (*instance, start_time));
                }
                LedgerLine::Gone { name } => {
                    if let Ok(name) = name.parse::<InstanceName>() {
                        saved.instances.remove(&name);
                    }
                }
            }
        }
        saved.node = node?;
        Some(saved)
    }
}

/// Identity of the machine's present boot.
pub fn boot_id() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_owned()
}

/// Formats each line as a checksum followed by JSON.
fn encode<'a>(lines: impl IntoIterator<Item = &'a LedgerLine>) -> io::Result<String> {
    let mut text = String::new();
    for line in lines {
        let json = serde_json::to_string(line)?;
        text += &format!("{:016x} {json}\n", fnv1a(json.as_bytes()));
    }
    Ok(text)
}

fn decode(line: &str) -> Option<LedgerLine> {
    let (sum, json) = line.split_once(' ')?;
    let sum = u64::from_str_radix(sum, 16).ok()?;
    if sum != fnv1a(json.as_bytes()) {
        return None;
    }
    serde_json::from_str(json).ok()
}

/// The record file, and its present content.
#[derive(Debug)]
pub struct Ledger {
    path: PathBuf,
    /// Whether this supervisor has written the file.
    written: bool,
    said: Saved,
}

impl Ledger {
    /// Writes nothing yet. `said`: the record of the earlier supervisor, which stays valid until the first save.
    pub fn new(path: PathBuf, said: Saved) -> Self {
        Self { path, written: false, said }
    }

    /// Reads the record of the earlier supervisor. `None` if it is not usable.
    pub fn read(path: &Path) -> Option<Saved> {
        Saved::parse(&fs::read_to_string(path).ok()?, &boot_id())
    }

    /// Writes the record if anything has changed.
    ///
    /// # Errors
    /// The runtime folder cannot be written. The next call tries again.
    pub fn save<'a>(&mut self, node: NodeRecord, instances: impl Iterator<Item = (&'a Instance, u64)>) -> io::Result<()> {
        // The results of all forks are known by now, so no intents are left.
        let intents = Vec::new();
        let now = Saved { node, instances: instances.map(|(i, start_time)| (i.name, (i.clone(), start_time))).collect(), intents };
        if self.written && now == self.said {
            return Ok(());
        }
        self.said = now;
        self.write()
    }

    /// Records the marker of a process. Must be called before the fork.
    pub fn intend(&mut self, marker: &Marker) -> io::Result<()> {
        let Marker { name, generation, incarnation } = *marker;
        let intent = Intent { name: name.to_string(), generation, incarnation };
        self.said.intents.push(intent.clone());
        if !self.written {
            return self.write();
        }
        OpenOptions::new().append(true).open(&self.path)?.write_all(encode(&[LedgerLine::Intent(intent)])?.as_bytes())
    }

    /// The whole record as text, for a new binary that receives it through a descriptor.
    pub fn text(&self) -> io::Result<String> {
        let head = [LedgerLine::Head { version: VERSION, boot_id: boot_id() }, LedgerLine::Node(Box::new(self.said.node.clone()))];
        let instances = self.said.instances.values().cloned();
        let instances = instances.map(|(instance, start_time)| LedgerLine::Instance { instance: Box::new(instance), start_time });
        let intents = self.said.intents.iter().cloned().map(LedgerLine::Intent);
        encode(&head.into_iter().chain(instances).chain(intents).collect::<Vec<_>>())
    }

    /// Makes the next [`Self::save`] write everything, because the file is gone.
    pub fn begin_anew(&mut self) {
        self.written = false;
    }

    /// Removes the file after an orderly end, when there is nothing to adopt.
    pub fn remove(&mut self) -> io::Result<()> {
        self.written = false;
        removed(fs::remove_file(&self.path))
    }

    fn write(&mut self) -> io::Result<()> {
        let written = replace(&self.path, 0o600, self.text()?.as_bytes());
        self.written = written.is_ok();
        written
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::Run;
    use std::time::Duration;

    fn instance(name: &str, generation: u64, pid: u32) -> Instance {
        let run = Run::new(pid, 5, Duration::ZERO, Duration::ZERO);
        Instance { generation, run: Some(run), ..Instance::new(name.parse().unwrap()) }
    }

    fn node() -> NodeRecord {
        NodeRecord { config_hash: "abc".into(), ..NodeRecord::default() }
    }

    #[test]
    fn reads_what_was_written_and_only_differences_are() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        let mut ledger = Ledger::new(path.clone(), Saved::default());
        let (a, b) = (instance("api@0", 1, 10), instance("cluster@0", 3, 11));
        ledger.save(node(), [(&a, 7), (&b, 8)].into_iter()).unwrap();
        let size = fs::metadata(&path).unwrap().len();
        ledger.save(node(), [(&a, 7), (&b, 8)].into_iter()).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().len(), size, "nothing new, nothing written");
        let later = instance("api@0", 2, 12);
        ledger.intend(&Marker { name: "api@0".parse().unwrap(), generation: 2, incarnation: 9 }).unwrap();
        let torn = fs::read_to_string(&path).unwrap();
        ledger.save(node(), [(&later, 9)].into_iter()).unwrap();
        let saved = Ledger::read(&path).unwrap();
        assert_eq!(saved.instances.into_values().collect::<Vec<_>>(), [(later, 9)]);
        assert!(saved.intents.is_empty(), "answered");
        let open = Saved::parse(&torn, &boot_id()).unwrap();
        assert_eq!(open.intents.len(), 1);
        assert_eq!(open.instances.len(), 2);
    }

    #[test]
    fn row_42_a_successor_that_dies_after_its_first_fork_leaves_the_record_as_it_was() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        let read = || Ledger::read(&path).unwrap();
        Ledger::new(path.clone(), Saved::default()).save(node(), [(&instance("api@0", 4, 10), 7)].into_iter()).unwrap();
        let before = read();
        let names = ["cluster@0", "gateway@0"];
        for name in names {
            Ledger::new(path.clone(), read()).intend(&Marker { name: name.parse().unwrap(), generation: 3, incarnation: 9 }).unwrap();
        }
        let intents = names.map(|name| Intent { name: name.into(), generation: 3, incarnation: 9 });
        assert_eq!(read(), Saved { intents: intents.into(), ..before });
    }

    #[test]
    fn row_45_another_boot_is_void() {
        let mut ledger = Ledger::new("/dev/null/state".into(), Saved::default());
        assert!(ledger.save(node(), std::iter::empty()).is_err());
        let text = ledger.text().unwrap();
        assert!(Saved::parse(&text, &boot_id()).is_some());
        assert_eq!(Saved::parse(&text, "another"), None);
    }

    #[test]
    fn row_46_a_torn_file_ends_where_it_is_torn() {
        let dir = tempfile::tempdir().unwrap();
        let mut ledger = Ledger::new(dir.path().join("state"), Saved::default());
        let (a, b) = (instance("api@0", 1, 10), instance("cluster@0", 3, 11));
        ledger.save(node(), [(&a, 7), (&b, 8)].into_iter()).unwrap();
        let text = fs::read_to_string(dir.path().join("state")).unwrap();
        for cut in 0..text.len() {
            let saved = Saved::parse(text.get(..cut).unwrap(), &boot_id());
            assert!(saved.is_none_or(|s| s.instances.len() <= 2 && s.node == node()));
        }
        let foreign = text.replacen("api@0", "api@1", 1);
        assert_eq!(Saved::parse(&foreign, &boot_id()).unwrap().instances.len(), 1, "checksum");
        assert_eq!(Saved::parse("{\"version\":1}", &boot_id()), None);
    }

    /// The test files come from real nodes and are never edited. Each has seven daemons, one of which had crashed once.
    #[test]
    fn this_version_and_the_one_before_are_read() {
        const BOOT: &str = "fd6f98dc-8dff-4dd7-a07c-dda74216483e";
        for (version, text) in [(2, include_str!("../../testdata/ledger/v2")), (3, include_str!("../../testdata/ledger/v3"))] {
            let saved = Saved::parse(text, BOOT).unwrap_or_else(|| panic!("version {version}"));
            let runs: Vec<&Run> = saved.instances.values().filter_map(|(i, _)| i.run.as_ref()).collect();
            assert_eq!((runs.len(), saved.node.desired.admitted), (7, true), "version {version}");
            assert!(runs.iter().all(|r| r.reads.is_some() == (version > 2) && !r.bound), "version {version}");
            let (push, started) = &saved.instances[&"worker.push@0".parse().unwrap()];
            assert!((push.generation, push.restarts) == (2, 1) && *started > 0, "version {version}");
        }
        let next = encode(&[LedgerLine::Head { version: VERSION + 1, boot_id: BOOT.into() }]).unwrap();
        assert_eq!(Saved::parse(&next, BOOT), None);
    }
}
