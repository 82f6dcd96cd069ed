//! A backend decides about each message before it is sent, and a plugin gets each stored message, while the processes
//! between them die. A [`muted_sender`] checks the refusals.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::ensure;
use futures_util::FutureExt as _;
use wk_testkit::load::plan::{LoadPlan, Rng};
use wk_testkit::moderator::FakeModerator;
use wk_testkit::node::Node;
use wk_testkit::plugin::PluginProcess;
use wk_testkit::poll::Poller;

use crate::faults::{Fault, inject_fault};
use crate::muted_sender;
use crate::scenarios::ScenarioRun;

/// (channel, sequence) of a message.
type ChannelAndSeq = (String, u64);

/// The plugin must have all messages within this time after the end of the load.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) async fn run(run: &ScenarioRun) -> anyhow::Result<()> {
    let moderator = FakeModerator::start()?;
    let extra_yaml = format!("hooks:\n  beforeSend:\n    url: \"{}\"", moderator.url());
    let storm = run.start_storm(LoadPlan::new(run.seed), &extra_yaml).await?;
    let _archive = PluginProcess::start(&storm.node, "archive").await?;
    // The plugin gets all messages from here on.
    let before = stored_keys(&storm.node, &storm.recorder.plan).await?;
    let mut rng = Rng::new(run.seed);
    let faults =
        ["plugin-host@0", "api@0", "worker.channel@0", "worker.user@0", "cluster@0", "worker.push@0"].map(Fault::Kill);
    let mut recoveries = Vec::new();
    let is_done = AtomicBool::new(false);
    let inject_faults = async {
        for fault in run.pick_faults(&faults, &mut rng) {
            recoveries.push(inject_fault(&storm, fault, &mut rng).await?);
        }
        anyhow::Ok(())
    };
    let inject_faults = inject_faults.inspect(|_| is_done.store(true, Ordering::Relaxed));
    muted_sender::create_group(&storm.node).await?;
    let (injected, sent) = tokio::join!(inject_faults, muted_sender::run(&storm.node, run.seed, &is_done));
    let failure = injected.and(sent).err();
    ensure!(*moderator.watch_message_count().borrow() > 0, "the backend was never asked");
    let node = run.finish_and_check(storm, &recoveries, failure).await?;
    let stored = stored_keys(&node, &LoadPlan::new(run.seed)).await?;
    wait_archived(&node, &stored.difference(&before).cloned().collect()).await
}

/// Returns channel and sequence of all messages in the channels of the plan.
async fn stored_keys(node: &Node, plan: &LoadPlan) -> anyhow::Result<BTreeSet<ChannelAndSeq>> {
    let api = node.api().await?;
    let mut keys = BTreeSet::new();
    for (index, channel) in plan.channels.iter().enumerate() {
        let user = channel.first_member();
        let (id, channel_type) = plan.channel_for_user(index, user);
        let name = if channel_type == 1 { person_channel_name(&plan.users[user], &id) } else { id.clone() };
        let history = api.history(&plan.users[user], &id, channel_type).await?;
        keys.extend(history.iter().map(|message| (name.clone(), message["message_seq"].as_u64().unwrap_or(0))));
    }
    Ok(keys)
}

/// Returns a name for the channel of two users: their uids in sorted order.
fn person_channel_name(first: &str, second: &str) -> String {
    format!("{}@{}", first.min(second), first.max(second))
}

/// Waits until the plugin has received all these messages.
async fn wait_archived(node: &Node, stored: &BTreeSet<ChannelAndSeq>) -> anyhow::Result<()> {
    let file = node.dir().join("plugins/plugindata/wk.plugin.archive/archive");
    let compare = async || {
        let text = String::from_utf8_lossy(&tokio::fs::read(&file).await.unwrap_or_default()).into_owned();
        let parse_key = |line: &str| {
            let mut words = line.split(' ');
            let channel = words.next()?;
            let seq = words.next()?.parse().ok()?;
            Some((
                channel
                    .split_once('@')
                    .map_or_else(|| channel.to_owned(), |(first, second)| person_channel_name(first, second)),
                seq,
            ))
        };
        let archived: BTreeSet<ChannelAndSeq> = text.lines().filter_map(parse_key).collect();
        let missing: Vec<&ChannelAndSeq> = stored.iter().filter(|key| !archived.contains(key)).collect();
        ensure!(missing.is_empty(), "{} messages are not archived, first {:?}", missing.len(), missing.first());
        Ok(())
    };
    Poller::new(ARCHIVE_TIMEOUT).every(Duration::from_millis(200)).retry(compare).await?;
    crate::report::print_report(&format!("{} messages archived", stored.len()));
    Ok(())
}
