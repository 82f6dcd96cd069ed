//! Tracks whether the index of the original's search plugin has all messages. If it does not, the node answers the
//! plugin's route itself (`docs/reference/http.md` §7).
//!
//! The plugin's position in the journal is replicated, but its index is local. So an index is complete only if it began
//! before the first message, and no other index has consumed the journal since. [`Row::IndexOwner`] names that index.

use tokio::time::timeout;
use wk_os::clock::unix_ms;
use wk_proto::cluster::v1 as pb;
use wk_proto::search_plugin::{PLUGIN_NO, Row};
use wk_rpc::CallError;

use crate::host::Host;
use crate::limits::{BACKLOG_COUNT_TIMEOUT, SEARCH_INDEX_LAG_S_MAX};
use crate::registry::Method;

/// Value of [`Row::IndexOwner`] when no index is complete.
const NO_OWNER: &str = "none";

/// Call this before the plugin's `consumer` is registered, which may then take messages that another index needs.
pub(crate) async fn before_subscribing(host: &Host, consumer: &str) -> Result<(), CallError> {
    let is_new = host.cluster().load_cursors(consumer, &[]).await?.cursors.is_empty();
    let owner = read(host, Row::IndexOwner).await?;
    let local = local_index(host);
    // COMPAT: release 0.4 has no such row. Its index is not known to lack messages.
    let is_complete = !is_new && owner.as_ref().is_none_or(|owner| *owner == local);
    let new_owner = if is_complete { &local } else { NO_OWNER };
    if owner.as_deref() == Some(new_owner) { Ok(()) } else { set_owner(host, new_owner).await }
}

/// Call this when the plugin is sure to get every further message.
pub(crate) async fn after_subscribing(host: &Host) -> Result<(), CallError> {
    let any_message = pb::SearchRequest { limit: 1, ..pb::SearchRequest::default() };
    // A search fails if there are too many channels, so an error is no reason to retry.
    if read(host, Row::IndexOwner).await? != Some(local_index(host))
        && host.cluster().call(any_message).await.is_ok_and(|reply| reply.messages.is_empty())
    {
        set_owner(host, &local_index(host)).await?;
    }
    Ok(())
}

pub(crate) async fn mark_incomplete(host: &Host) -> Result<(), CallError> {
    set_owner(host, NO_OWNER).await
}

/// Describes the messages that the index lacks. `None`: it has all, or the plugin builds no index from the journal.
pub(crate) async fn missing_messages(host: &Host, consumer: &str) -> Option<&'static str> {
    if !host.registry().get(PLUGIN_NO)?.implements(Method::PersistAfter) {
        return None;
    }
    let result = timeout(BACKLOG_COUNT_TIMEOUT, find_gap(host, consumer)).await;
    result.ok().and_then(Result::ok).unwrap_or(Some("an unknown number of messages"))
}

async fn find_gap(host: &Host, consumer: &str) -> Result<Option<&'static str>, CallError> {
    if read(host, Row::Imported).await?.is_some() {
        return Ok(Some("imported messages"));
    }
    let subscription = host.subscriptions().get(PLUGIN_NO).cloned();
    let is_owner = read(host, Row::IndexOwner).await? == Some(local_index(host));
    let subscription = match subscription {
        Some(subscription) if is_owner => subscription,
        _ => return Ok(Some("messages from before its installation, a failover, a restore or a skip")),
    };
    if host.cluster().list_dead_letters(consumer, None, 1).await?.count > 0 {
        return Ok(Some("the messages of its dead letters"));
    }
    let lag = subscription.live_feeds.lag().await?;
    let is_behind = lag.messages > 0 && unix_ms() / 1000 - lag.oldest_timestamp_s > SEARCH_INDEX_LAG_S_MAX;
    Ok(is_behind.then_some("the messages of its backlog"))
}

/// Name of the index on this node. A restore changes it, because a backup has no consistent copy of an index.
fn local_index(host: &Host) -> String {
    format!("{}/{}", host.node().0, host.cluster().content_epoch())
}

async fn read(host: &Host, row: Row) -> Result<Option<String>, CallError> {
    let response = host.cluster().lookup(vec![row.to_query()]).await?.pop().unwrap_or_default();
    if let Some(error) = response.error {
        return Err(error.into());
    }
    Ok(response.value.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
}

async fn set_owner(host: &Host, owner: &str) -> Result<(), CallError> {
    host.cluster().propose(vec![Row::IndexOwner.to_command(owner)]).await.map(drop)
}
