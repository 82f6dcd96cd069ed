//! Tests of events in the systemd journal. The test provides the journal's socket.

#![expect(clippy::unwrap_used, clippy::panic, reason = "helpers of tests: a failure here is a failure of the test")]

use std::collections::BTreeMap;
use std::os::unix::net::UnixDatagram;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;

use crate::harness::NodeBuilder;

type Entry = BTreeMap<String, String>;

/// Reads entries until `predicate` accepts one.
fn read_until(journal: &UnixDatagram, predicate: impl Fn(&Entry) -> bool) -> Vec<Entry> {
    let deadline = Instant::now() + Duration::from_secs(60);
    let mut entries = Vec::new();
    let mut buffer = [0; 32 << 10];
    while Instant::now() < deadline {
        let Ok(length) = journal.recv(&mut buffer) else { continue };
        let text = String::from_utf8(buffer[..length].to_vec()).unwrap();
        let entry: Entry =
            text.lines().filter_map(|l| l.split_once('=')).map(|(k, v)| (k.to_owned(), v.to_owned())).collect();
        let found = predicate(&entry);
        entries.push(entry);
        if found {
            return entries;
        }
    }
    panic!("not in the journal: {entries:?}")
}

fn builder_with_journal() -> (NodeBuilder, UnixDatagram) {
    let builder = NodeBuilder::new("");
    let path = builder.path().join("journal");
    let journal = UnixDatagram::bind(&path).unwrap();
    journal.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
    (builder.with_config(&format!("supervisor: {{journal: {}}}", path.display())), journal)
}

fn field_of<'a>(entry: &'a Entry, field: &str) -> &'a str {
    entry.get(field).map_or("", String::as_str)
}

#[tokio::test]
async fn crash_is_logged_with_structured_fields() {
    let (builder, journal) = builder_with_journal();
    let node = builder.spawn();
    let ready = read_until(&journal, |e| field_of(e, "WK_INSTANCE") == "api@0" && field_of(e, "WK_TO") == "ready");
    let ready = ready.last().unwrap();
    assert_eq!(
        (field_of(ready, "WK_DAEMON"), field_of(ready, "WK_CAUSE"), field_of(ready, "PRIORITY")),
        ("api", "serving", "6"),
        "{ready:?}"
    );
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    node.signal("api@0", Signal::SIGKILL).await;
    let entries = read_until(&journal, |e| field_of(e, "WK_TO") == "backoff");
    let crash = entries.last().unwrap();
    let fields = ["WK_INSTANCE", "WK_GENERATION", "WK_FROM", "WK_CAUSE", "PRIORITY", "SYSLOG_IDENTIFIER"]
        .map(|f| field_of(crash, f));
    assert_eq!(fields, ["api@0", "1", "ready", "signal", "4", "wksupervisor"], "{crash:?}");
    assert_eq!(field_of(crash, "MESSAGE_ID").len(), 32);
    assert!(field_of(crash, "MESSAGE").starts_with("api@0: ready -> backoff (signal): signal 9"), "{crash:?}");
    // Daemons that require it are reported as degraded, and then as ready again.
    let entries =
        read_until(&journal, |e| field_of(e, "WK_INSTANCE") == "plugin-host@0" && field_of(e, "WK_TO") == "ready");
    let degraded = entries
        .iter()
        .find(|e| field_of(e, "WK_INSTANCE") == "plugin-host@0" && field_of(e, "WK_TO") == "degraded")
        .unwrap();
    assert_eq!(field_of(degraded, "WK_CAUSE"), "dependency", "{degraded:?}");
    assert!(field_of(degraded, "MESSAGE").contains("dependency not ready: api@0 is"), "{degraded:?}");
    node.wait_for_restart("api@0", 1).await;
    node.wkctl_ok(&["hold", "api"]).await;
    let entries = read_until(&journal, |e| field_of(e, "WK_KIND") == "command");
    assert!(field_of(entries.last().unwrap(), "WK_ACTOR").contains("uid"), "{entries:?}");
}

/// The journal does not read for a while. The node continues, and the journal later gets all waiting entries in order.
#[tokio::test]
async fn full_journal_socket_does_not_block() {
    let (builder, journal) = builder_with_journal();
    let filler = UnixDatagram::unbound().unwrap();
    filler.set_nonblocking(true).unwrap();
    while filler.send_to(b"filling", builder.path().join("journal")).is_ok() {}
    let node = builder.spawn();
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    node.wkctl_ok(&["hold", "plugin-host"]).await;
    let entries = read_until(&journal, |e| field_of(e, "WK_KIND") == "command");
    assert_eq!(field_of(entries.last().unwrap(), "WK_INSTANCE"), "plugin-host@0", "{entries:?}");
    let seqs: Vec<u64> = entries.iter().filter_map(|e| e.get("WK_SEQ")?.parse().ok()).collect();
    assert_eq!(seqs, (1..=seqs.len() as u64).collect::<Vec<_>>());
    let page = node.wkctl_ok(&["metrics"]).await;
    let line = page.lines().find(|l| l.starts_with("wk_supervisor_journal_dropped_total{")).unwrap();
    assert_eq!(line.rsplit_once(' ').unwrap().1, "0", "{line}");
}
