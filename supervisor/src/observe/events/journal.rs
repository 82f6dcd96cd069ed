//! Writes events to the systemd journal as native entries, with fields to filter by. Each kind has a message id, which
//! the catalog (`systemd/wukongim.catalog`) explains with `journalctl -x`. Source: systemd.io, "Native Journal
//! Protocol".
//!
//! Each event is one datagram. A separate thread sends it, so nothing else waits for the journal. Entries that cannot
//! be sent are counted. The event file still has them.

use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::sync::Arc;

use wk_config::Env;
use wk_ctl::event_format::{KIND_CRASH_LOOP, KIND_FALLBACK};
use wk_proto::supervisor::v1 as pb;
use wk_types::CrashCause;

use crate::limits::EVENT_RING_CAPACITY;
use crate::metrics::Counters;
use crate::output_queue::OutputQueue;

/// Socket of the journal.
const JOURNAL_SOCKET: &str = "/run/systemd/journal/socket";
/// Syslog identifier of the entries. The journal uses the same one for lines of standard output.
const SYSLOG_IDENTIFIER: &str = "wksupervisor";
/// Message id for an instance that entered another state.
const STATE_MESSAGE_ID: &str = "56d289f2546c4440b6c2721749e1020b";
/// Longest text. A longer one is cut, so that an entry fits into a datagram. Unit: bytes.
const TEXT_BYTES_MAX: usize = 16 << 10;

/// Message id and priority of an entry. The ids must never change, because catalogs and filters use them. Priorities
/// are those of syslog. 3: an operator must act; 4: a problem that is being handled; 5: result of a command; 6: normal
/// life cycle.
fn id_and_priority(event: &pb::Event) -> (&'static str, u8) {
    match (event.kind.as_str(), event.to.as_str()) {
        // The process ended by itself and will be restarted.
        ("state", "backoff") => {
            let is_out_of_memory = event.cause == CrashCause::OutOfMemory.name();
            ("31f4dddc3b3c45dbb8c5ba3e72d99437", if is_out_of_memory { 3 } else { 4 })
        }
        // The instance is not restarted, or its process cannot be killed.
        ("state", "failed" | "stuck") => ("05386694fb424c04b464b9d51e0c6384", 3),
        ("state", "degraded" | "suspect" | "stopping") => (STATE_MESSAGE_ID, 4),
        ("state", _) => (STATE_MESSAGE_ID, 6),
        (KIND_CRASH_LOOP, _) => ("7b94003ebbdf4a5aac811544de5c6c94", 3),
        (KIND_FALLBACK, _) => ("e5a1c0f47b6d4d0c9a3f28b1d6c47e92", 3),
        ("operation", _) => ("1c981e9661294bd898c1b130b7ffe5f3", 5),
        ("command", _) => ("853a4bf8e3184dba9aebf2e6df9c171c", 5),
        ("denied", _) => ("179ec852e32c42f0ac828a3a6da36308", 4),
        _ => ("824d4d3007e84efd94de00a93fe13ecf", 6),
    }
}

/// Connection to the journal.
#[derive(Debug)]
pub struct Journal {
    out: OutputQueue<Arc<pb::Event>>,
    counters: Arc<Counters>,
}

impl Journal {
    /// Opens the connection. `setting` is `supervisor.journal`: `auto` (if started by systemd), `off`, or the path of a
    /// socket.
    ///
    /// # Errors
    /// No descriptor is free.
    pub fn open(setting: &str, env: &Env, counters: Arc<Counters>) -> io::Result<Option<Self>> {
        let path = match setting {
            "auto" | "" if is_started_by_systemd(env, stdout_stream_id().as_deref()) => JOURNAL_SOCKET,
            "auto" | "" | "off" => return Ok(None),
            path => path,
        };
        let socket = UnixDatagram::unbound()?;
        let path = PathBuf::from(path);
        let sender_counters = counters.clone();
        // Send by path, so that it also works after a restart of the journal.
        let send = move |event: Arc<pb::Event>| {
            if socket.send_to(&encode_entry(&event), &path).is_err() {
                sender_counters.journal_dropped.inc();
            }
        };
        Ok(Some(Self { out: OutputQueue::new("journal", EVENT_RING_CAPACITY, send), counters }))
    }

    /// Queues one entry.
    pub fn write(&self, event: Arc<pb::Event>) {
        if !self.out.push(event) {
            self.counters.journal_dropped.inc();
        }
    }
}

/// Device and inode of standard output, in the form of `JOURNAL_STREAM`.
fn stdout_stream_id() -> Option<String> {
    let stat = rustix::fs::fstat(io::stdout().as_fd()).ok()?;
    Some(format!("{}:{}", stat.st_dev, stat.st_ino))
}

/// Whether systemd started this process directly. Shells and other programs in a unit inherit the variables of systemd
/// too. Only `SYSTEMD_EXEC_PID` and `JOURNAL_STREAM` show for which process they were set.
fn is_started_by_systemd(env: &Env, output: Option<&str>) -> bool {
    let main_process =
        env.get("INVOCATION_ID").is_some() && env.get("SYSTEMD_EXEC_PID") == Some(&std::process::id().to_string());
    main_process || output.is_some_and(|output| env.get("JOURNAL_STREAM") == Some(output))
}

fn encode_entry(event: &pb::Event) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(1024);
    let daemon = event.instance.split_once('@').map_or("", |(daemon, _)| daemon);
    let (id, priority) = id_and_priority(event);
    for (name, value) in [
        ("MESSAGE", message(event).as_str()),
        ("PRIORITY", &priority.to_string()),
        ("MESSAGE_ID", id),
        ("SYSLOG_IDENTIFIER", SYSLOG_IDENTIFIER),
        ("WK_SEQ", &empty_if_zero(event.seq)),
        ("WK_KIND", &event.kind),
        ("WK_DAEMON", daemon),
        ("WK_INSTANCE", &event.instance),
        ("WK_GENERATION", &empty_if_zero(event.generation)),
        ("WK_FROM", &event.from),
        ("WK_TO", &event.to),
        ("WK_CAUSE", &event.cause),
        ("WK_ACTOR", &event.actor),
    ] {
        put_field(&mut bytes, name, value);
    }
    bytes
}

fn empty_if_zero(number: u64) -> String {
    if number == 0 { String::new() } else { number.to_string() }
}

/// Text of an entry for users.
fn message(event: &pb::Event) -> String {
    let mut text = match event.kind.as_str() {
        "state" => format!("{}: {} -> {} ({})", event.instance, event.from, event.to, event.cause),
        _ => event.instance.clone(),
    };
    if !event.text.is_empty() {
        let sep = if text.is_empty() { "" } else { ": " };
        text = format!("{text}{sep}{}", event.text);
    }
    if !event.actor.is_empty() {
        text = format!("{text} (by {})", event.actor);
    }
    let end = (0..=TEXT_BYTES_MAX.min(text.len())).rev().find(|at| text.is_char_boundary(*at));
    text.truncate(end.unwrap_or(0));
    text
}

/// Appends one field. An empty one is left out.
fn put_field(bytes: &mut Vec<u8>, name: &str, value: &str) {
    if value.is_empty() {
        return;
    }
    bytes.extend_from_slice(name.as_bytes());
    if value.contains('\n') {
        // Values with line breaks use the other form of the protocol: length in 64 bits, little-endian.
        bytes.push(b'\n');
        bytes.extend_from_slice(&(value.len() as u64).to_le_bytes());
    } else {
        bytes.push(b'=');
    }
    bytes.extend_from_slice(value.as_bytes());
    bytes.push(b'\n');
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(kind: &str, to: &str, text: &str) -> pb::Event {
        let from = if kind == "state" { "ready" } else { "" };
        pb::Event {
            seq: 7,
            kind: kind.into(),
            instance: "worker.user@3".into(),
            generation: 2,
            from: from.into(),
            to: to.into(),
            cause: "exit".into(),
            text: text.into(),
            ..Default::default()
        }
    }

    #[test]
    fn entry_has_all_fields_except_empty_ones() {
        let text = String::from_utf8(encode_entry(&event("state", "backoff", "exit 1; next try in 0.2 s"))).unwrap();
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(
            lines,
            [
                "MESSAGE=worker.user@3: ready -> backoff (exit): exit 1; next try in 0.2 s",
                "PRIORITY=4",
                "MESSAGE_ID=31f4dddc3b3c45dbb8c5ba3e72d99437",
                "SYSLOG_IDENTIFIER=wksupervisor",
                "WK_SEQ=7",
                "WK_KIND=state",
                "WK_DAEMON=worker.user",
                "WK_INSTANCE=worker.user@3",
                "WK_GENERATION=2",
                "WK_FROM=ready",
                "WK_TO=backoff",
                "WK_CAUSE=exit",
            ]
        );
    }

    #[test]
    fn multiline_text_is_length_prefixed_and_truncated() {
        let bytes = encode_entry(&event("supervisor", "", "a\nb"));
        let value = b"worker.user@3: a\nb";
        let expected = [b"MESSAGE\n".as_slice(), &(value.len() as u64).to_le_bytes(), value, b"\n"].concat();
        assert_eq!(bytes.get(..expected.len()), Some(expected.as_slice()));
        let long = message(&event("supervisor", "", &"é".repeat(TEXT_BYTES_MAX)));
        assert!(long.len() <= TEXT_BYTES_MAX);
        assert!(long.len() > TEXT_BYTES_MAX - 4);
    }

    #[test]
    fn priority_follows_severity() {
        let priority =
            |kind, to, cause: &str| id_and_priority(&pb::Event { cause: cause.into(), ..event(kind, to, "") }).1;
        assert_eq!(
            (
                priority("state", "failed", "exit"),
                priority("state", "backoff", "oom"),
                priority("crash-loop", "", "exit")
            ),
            (3, 3, 3)
        );
        assert_eq!(priority("state", "backoff", "exit"), 4);
        assert_eq!(
            (
                priority("denied", "", "denied"),
                priority("operation", "", "stop"),
                priority("state", "ready", "serving")
            ),
            (4, 5, 6)
        );
    }

    /// The catalog explains each message id, and no others.
    #[test]
    fn catalog_lists_the_same_message_ids() {
        let catalog = include_str!("../../../../systemd/wukongim.catalog");
        let mut catalog_ids: Vec<&str> = catalog.lines().filter_map(|l| l.strip_prefix("-- ")).map(str::trim).collect();
        let states = ["ready", "backoff", "failed"].map(|to| event("state", to, ""));
        let others = [KIND_CRASH_LOOP, KIND_FALLBACK, "operation", "command", "denied", "supervisor"]
            .map(|kind| event(kind, "", ""));
        let mut ids: Vec<&str> = states.iter().chain(&others).map(|event| id_and_priority(event).0).collect();
        catalog_ids.sort_unstable();
        ids.sort_unstable();
        assert_eq!(catalog_ids, ids);
    }

    #[test]
    fn inherited_variables_do_not_imply_systemd() {
        let own_pid = std::process::id().to_string();
        let env = |pairs: &[(&str, &str)]| Env::from_pairs(pairs.iter().copied());
        assert!(is_started_by_systemd(&env(&[("INVOCATION_ID", "1"), ("SYSTEMD_EXEC_PID", &own_pid)]), None));
        assert!(is_started_by_systemd(&env(&[("JOURNAL_STREAM", "8:1")]), Some("8:1")));
        assert!(!is_started_by_systemd(
            &env(&[("INVOCATION_ID", "1"), ("SYSTEMD_EXEC_PID", "1"), ("JOURNAL_STREAM", "8:1")]),
            Some("8:2")
        ));
        assert!(!is_started_by_systemd(&env(&[]), None));
    }

    #[test]
    fn slow_journal_does_not_block_and_keeps_order() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("journal");
        let counters = Arc::new(Counters::default());
        let journal =
            Journal::open(path.to_str().unwrap(), &Env::from_pairs([("", "")]), counters.clone()).unwrap().unwrap();
        let numbered = |seq: u64| Arc::new(pb::Event { seq, ..event("state", "ready", "") });
        journal.write(numbered(1));
        journal.out.flush();
        assert_eq!(counters.journal_dropped.get(), 1, "the event is dropped if the journal does not listen");
        let reader = UnixDatagram::bind(&path).unwrap();
        // More than the kernel queues for a reader.
        let last = 1_000;
        (2..=last).for_each(|seq| journal.write(numbered(seq)));
        let mut buffer = [0; 2048];
        for seq in 2..=last {
            let length = reader.recv(&mut buffer).unwrap();
            assert!(String::from_utf8_lossy(&buffer[..length]).contains(&format!("WK_SEQ={seq}\n")));
        }
        assert_eq!(counters.journal_dropped.get(), 1);
    }
}
