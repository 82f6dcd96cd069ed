//! A backend decides about each message before it is sent, and a plugin gets each stored message, while the processes between them die.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::ensure;
use wk_testkit::moderator::Moderator;
use wk_testkit::node::Node;
use wk_testkit::plugin::Plugin;

use crate::faults::{Fault, strike};
use crate::plan::{Dice, Plan};
use crate::scenarios::Run;

/// (channel, sequence) of a message.
type MessageKey = (String, u64);

/// The plugin must have all messages within this time after the end of the load.
const ARCHIVED_WITHIN: Duration = Duration::from_secs(60);

pub(crate) async fn run(run: &Run) -> anyhow::Result<()> {
    let moderator = Moderator::start()?;
    let extra = format!("hooks:\n  beforeSend:\n    url: \"{}\"", moderator.url());
    let storm = run.begin(Plan::new(run.seed), &extra).await?;
    let _archive = Plugin::start(&storm.node, "archive").await?;
    // The plugin gets all messages from here on.
    let before = places(&storm.node, &storm.field.plan).await?;
    let mut dice = Dice::new(run.seed);
    let faults = ["plugin-host@0", "api@0", "worker.channel@0", "cluster@0", "worker.push@0"].map(Fault::Kill);
    let (mut repairs, mut broken) = (Vec::new(), None);
    for fault in run.faults(&faults, &mut dice) {
        match strike(&storm, fault, &mut dice).await {
            Ok(repair) => repairs.push(repair),
            Err(err) => {
                broken = Some(err);
                break;
            }
        }
    }
    ensure!(*moderator.count().borrow() > 0, "the backend was never asked");
    let node = run.judge(storm, &repairs, broken).await?;
    let stored = places(&node, &Plan::new(run.seed)).await?;
    archived(&node, &stored.difference(&before).cloned().collect()).await
}

/// Returns channel and sequence of all messages in the channels of the plan.
async fn places(node: &Node, plan: &Plan) -> anyhow::Result<BTreeSet<MessageKey>> {
    let (api, mut places) = (node.api().await?, BTreeSet::new());
    for (number, channel) in plan.channels.iter().enumerate() {
        let user = channel.someone();
        let (id, kind) = plan.name_for(number, user);
        let name = if kind == 1 { pair(&plan.users[user], &id) } else { id.clone() };
        let history = api.history(&plan.users[user], &id, kind).await?;
        places.extend(history.iter().map(|message| (name.clone(), message["message_seq"].as_u64().unwrap_or(0))));
    }
    Ok(places)
}

/// Returns a name for the channel of two people: their uids in sorted order.
fn pair(one: &str, other: &str) -> String {
    format!("{}@{}", one.min(other), one.max(other))
}

/// Waits until the plugin has received all these messages.
async fn archived(node: &Node, stored: &BTreeSet<MessageKey>) -> anyhow::Result<()> {
    let file = node.dir().join("plugins/plugindata/wk.plugin.archive/archive");
    let end = tokio::time::Instant::now() + ARCHIVED_WITHIN;
    let mut look = tokio::time::interval(Duration::from_millis(200));
    loop {
        look.tick().await;
        let text = String::from_utf8_lossy(&tokio::fs::read(&file).await.unwrap_or_default()).into_owned();
        let place = |line: &str| {
            let mut words = line.split(' ');
            let (channel, seq) = (words.next()?, words.next()?.parse().ok()?);
            Some((channel.split_once('@').map_or_else(|| channel.to_owned(), |(one, other)| pair(one, other)), seq))
        };
        let told: BTreeSet<MessageKey> = text.lines().filter_map(place).collect();
        let missing: Vec<&MessageKey> = stored.iter().filter(|place| !told.contains(place)).collect();
        if missing.is_empty() {
            crate::report::say(&format!("{} messages archived", stored.len()));
            return Ok(());
        }
        let first = missing.first();
        ensure!(
            tokio::time::Instant::now() < end,
            "{} of {} never reached the plugin, {first:?}:\n{}",
            missing.len(),
            stored.len(),
            node.story()
        );
    }
}
