//! Generates Rust code for all `.proto` files. It does not need `protoc`.

use std::error::Error;
use std::path::Path;

const FILES: &[&str] = &[
    "wk/api/v1/api.proto",
    "wk/api/v1/report.proto",
    "wk/cluster/v1/admin.proto",
    "wk/cluster/v1/conversations.proto",
    "wk/cluster/v1/data.proto",
    "wk/cluster/v1/events.proto",
    "wk/cluster/v1/homes.proto",
    "wk/cluster/v1/ids.proto",
    "wk/cluster/v1/journal.proto",
    "wk/cluster/v1/locks.proto",
    "wk/cluster/v1/messages.proto",
    "wk/cluster/v1/metadata.proto",
    "wk/cluster/v1/nodes.proto",
    "wk/cluster/v1/queries.proto",
    "wk/cluster/v1/reactions.proto",
    "wk/cluster/v1/spool.proto",
    "wk/cluster/v1/streams.proto",
    "wk/cluster/v1/types.proto",
    "wk/gateway/v1/gateway.proto",
    "wk/gateway/v1/handover.proto",
    "wk/lifecycle/v1/lifecycle.proto",
    "wk/link/v1/files.proto",
    "wk/link/v1/handover.proto",
    "wk/link/v1/link.proto",
    "wk/node/v1/node.proto",
    "wk/peer/v1/peer.proto",
    "wk/plugin/v1/plugin.proto",
    "wk/reason/v1/reason.proto",
    "wk/supervisor/v1/supervisor.proto",
    "wk/worker/v1/worker.proto",
    "wkhook/webhook.proto",
    "wkplugin/plugin.proto",
];

const SERDE_ATTRIBUTES: &str = "#[derive(serde::Serialize, serde::Deserialize)] #[serde(default)]";
const DESERIALIZE_ATTRIBUTES: &str = "#[derive(serde::Deserialize)] #[serde(default)]";

fn main() -> Result<(), Box<dyn Error>> {
    for file in FILES {
        println!("cargo::rerun-if-changed={file}");
        assert!(Path::new(file).exists(), "{file} is missing");
    }
    let files = protox::compile(FILES, ["."])?;
    // Fields with payloads are `Bytes`, so that they are not copied between the socket and the parser.
    tonic_prost_build::configure()
        .bytes(".wk.link.v1")
        .bytes(".wk.gateway.v1")
        .bytes(".wkhook")
        .bytes(".wk.api.v1.Request.body")
        .bytes(".wk.api.v1.Response.body")
        .bytes(".wkplugin")
        .bytes(".wk.plugin.v1")
        // Sorted maps always encode to the same bytes, which tests compare.
        .btree_map(".wkplugin")
        // These small maps are built for each state message, and hashing would cost more than sorting.
        .btree_map(".wk.peer.v1.State.last_received")
        .btree_map(".wk.peer.v1.State.ack_delays_ms")
        .btree_map(".wk.peer.v1.State.round_trips_ms")
        .btree_map(".wk.peer.v1.State.relayed_states")
        .bytes(".wk.cluster.v1.AppendRequest")
        .bytes(".wk.cluster.v1.ImportRequest")
        .bytes(".wk.cluster.v1.EditRequest")
        .bytes(".wk.cluster.v1.EditedReply")
        .bytes(".wk.cluster.v1.CurrentMessage")
        .bytes(".wk.cluster.v1.ReadReply")
        .bytes(".wk.cluster.v1.JournalEntry")
        .bytes(".wk.cluster.v1.RecentMessages")
        .bytes(".wk.cluster.v1.FindReply")
        .bytes(".wk.cluster.v1.FoundMessage")
        // TLS keys must not appear in logs.
        .skip_debug([".wk.gateway.v1.TlsKeys"])
        // The api stores the state of an import as JSON, and `wkctl import -o json` prints it.
        .type_attribute(".wk.api.v1.ImportState", SERDE_ATTRIBUTES)
        .type_attribute(".wk.api.v1.ImportRow", SERDE_ATTRIBUTES)
        .type_attribute(".wk.api.v1.ImportLeft", SERDE_ATTRIBUTES)
        .type_attribute(".wk.api.v1.ImportEnd", SERDE_ATTRIBUTES)
        // JSON for `wkctl -o json` and for the event file. Codes and messages of refusals are skipped, because `wkctl`
        // prints them separately.
        .type_attribute(".wk.supervisor.v1", "#[derive(serde::Serialize)]")
        .type_attribute(".wk.supervisor.v1.Event", DESERIALIZE_ATTRIBUTES)
        .field_attribute(".wk.supervisor.v1.PlanReply.code", "#[serde(skip)]")
        .field_attribute(".wk.supervisor.v1.PlanReply.message", "#[serde(skip)]")
        .field_attribute(".wk.supervisor.v1.WhyReply.code", "#[serde(skip)]")
        .field_attribute(".wk.supervisor.v1.WhyReply.message", "#[serde(skip)]")
        .field_attribute(".wk.supervisor.v1.Component.why", "#[serde(skip)]")
        .field_attribute(".wk.supervisor.v1.OpEnd.partial", "#[serde(skip)]")
        .field_attribute(".wk.supervisor.v1.Snapshot.config_file", "#[serde(skip)]")
        // Fields for the manager. They are not part of the JSON of `wkctl`.
        .field_attribute(".wk.supervisor.v1.InstanceStatus.lacks_requirement", "#[serde(skip)]")
        .field_attribute(".wk.supervisor.v1.InstanceStatus.waits_for", "#[serde(skip)]")
        .field_attribute(".wk.supervisor.v1.InstanceStatus.next_attempt_ms", "#[serde(skip)]")
        .field_attribute(".wk.supervisor.v1.InstanceStatus.waits_for_nodes", "#[serde(skip)]")
        .field_attribute(".wk.supervisor.v1.InstanceStatus.removed", "#[serde(skip)]")
        .field_attribute(".wk.supervisor.v1.OpEvent.verified", "#[serde(skip)]")
        .field_attribute(".wk.supervisor.v1.PlanStep.instances", "#[serde(skip)]")
        .field_attribute(".wk.supervisor.v1.WhyReply.cause", "#[serde(skip)]")
        .field_attribute(".wk.supervisor.v1.LastExit.from_outside", "#[serde(skip)]")
        .field_attribute(".wk.supervisor.v1.ReloadReply.problems", "#[serde(skip)]")
        .field_attribute(".wk.supervisor.v1.InstanceStatus.reason", "#[serde(skip)]")
        .field_attribute(".wk.supervisor.v1.Component.reason", "#[serde(skip)]")
        .field_attribute(".wk.supervisor.v1.PoolLoad.reason", "#[serde(skip)]")
        // Reasons are stored in the event file and the audit log.
        .type_attribute(".wk.reason.v1.Reason", SERDE_ATTRIBUTES)
        .field_attribute(".wk.supervisor.v1.EventDetails.reason", "#[serde(skip_serializing_if = \"Option::is_none\")]")
        // Absent in a healthy cluster.
        .boxed(".wk.peer.v1.State.reasons")
        .boxed(".wk.peer.v1.State.lease_expiries")
        .boxed(".wk.cluster.v1.NodeState.lease_expiries")
        .boxed(".wk.cluster.v1.NodeState.replacement")
        .boxed(".wk.cluster.v1.NodeState.reasons")
        // The supervisor adds the details to the lines of its event file.
        .field_attribute(".wk.supervisor.v1.Event.details", "#[serde(skip_serializing)]")
        .type_attribute(".wk.supervisor.v1.EventDetails", DESERIALIZE_ATTRIBUTES)
        .type_attribute(".wk.supervisor.v1.Caller", DESERIALIZE_ATTRIBUTES)
        // The last crash of each instance is stored beside its log.
        .type_attribute(".wk.supervisor.v1.Crash", DESERIALIZE_ATTRIBUTES)
        .type_attribute(".wk.supervisor.v1.CoreDump", DESERIALIZE_ATTRIBUTES)
        .compile_fds(files)?;
    Ok(())
}
