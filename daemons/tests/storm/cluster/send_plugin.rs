//! The plugin `stamp` runs on the serving node, and appends a mark to each message of a client. So the history shows
//! whether a worker of any node has stored a message that the plugin did not see.

use std::path::Path;

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use wk_testkit::http::Api;
use wk_testkit::load::check::Violation;
use wk_testkit::load::parse_history_entry;
use wk_testkit::load::plan::LoadPlan;

/// Configuration with which no message may bypass the plugin.
pub(super) const CONFIG: &str = "plugin:\n  required: [wk.plugin.stamp]\n  warmup: 0s\n  timeout: 2s";
/// End of a payload that has passed the plugin once. Clients end theirs with a dot.
const STAMPED_END: &[u8] = b".!";

/// Copies the plugin into the folder of a node, which starts it whenever it serves.
pub(super) fn install(node_dir: &Path) -> anyhow::Result<()> {
    let plugins_dir = node_dir.join("plugins");
    std::fs::create_dir_all(&plugins_dir)?;
    std::fs::copy(wk_testkit::plugin::program("stamp")?, plugins_dir.join("stamp.wkp")).context("copy the plugin")?;
    Ok(())
}

/// Returns a violation for each stored message of a client that lacks the mark.
pub(super) async fn check_stamps(api: &Api, plan: &LoadPlan) -> anyhow::Result<Vec<Violation>> {
    let mut violations = Vec::new();
    for (channel, spec) in plan.channels.iter().enumerate() {
        let user = spec.first_member();
        let (id, channel_type) = plan.channel_for_user(channel, user);
        for message in api.history(&plan.users[user], &id, channel_type).await? {
            let entry = parse_history_entry(&message);
            let payload = STANDARD.decode(message["payload"].as_str().unwrap_or_default())?;
            let client_key = entry.key.filter(|key| usize::from(key.source) < plan.conns.len());
            if let Some(key) = client_key.filter(|_| !payload.ends_with(STAMPED_END)) {
                violations.push(Violation::PluginBypassed { key, channel, seq: entry.seq });
            }
        }
    }
    Ok(violations)
}
