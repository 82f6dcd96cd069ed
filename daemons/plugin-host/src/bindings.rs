//! A *binding* lets a plugin answer the messages to a user. The cluster stores the bindings. This module keeps a cache,
//! from which the push workers learn which users are bound.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::{Mutex, watch};
use tokio::time::timeout;
use wk_proto::Binding;
use wk_proto::cluster::v1 as pb;
use wk_rpc::{CallError, ClusterDataClient};

use crate::limits::{BINDINGS_PAGE_SIZE, BINDINGS_SYNC_TIMEOUT};

/// For each uid, the plugins that answer for it (`plugin_no`).
pub(crate) type PluginsByUser = BTreeMap<String, Vec<String>>;

/// Cache of the bindings. Each time it is loaded, it gets a new version.
#[derive(Debug, Default)]
pub(crate) struct Bindings {
    current: watch::Sender<(u64, Arc<PluginsByUser>)>,
    /// Newest version that all push workers have.
    delivered_version: watch::Sender<u64>,
    /// Held during a load, so that an older result cannot overwrite a newer one.
    load_lock: Mutex<()>,
}

impl Bindings {
    /// Loads all bindings from the cluster, and returns the new version of the cache.
    ///
    /// # Errors
    /// [`CallError`]. Then the cache is unchanged.
    pub(crate) async fn load(&self, cluster: &ClusterDataClient) -> Result<u64, CallError> {
        let _guard = self.load_lock.lock().await;
        let mut by_user = PluginsByUser::new();
        let mut after = String::new();
        loop {
            let page = cluster
                .call(pb::ScanRequest {
                    list: Some(Binding::list_key()),
                    after,
                    limit: BINDINGS_PAGE_SIZE,
                    changes_after: None,
                })
                .await?;
            after = page.members.last().map(|member| member.uid.clone()).unwrap_or_default();
            for binding in page.members.iter().filter_map(|member| Binding::parse(&member.uid)) {
                by_user.entry(binding.uid).or_default().push(binding.plugin_no);
            }
            if !page.more || after.is_empty() {
                break;
            }
        }
        self.current.send_modify(|(version, current)| (*version, *current) = (*version + 1, Arc::new(by_user)));
        Ok(self.current.borrow().0)
    }

    /// Loads the bindings after a change, and waits until the push workers know them.
    ///
    /// # Errors
    /// See [`Self::load`].
    pub(crate) async fn reload(&self, cluster: &ClusterDataClient) -> Result<(), CallError> {
        let version = self.load(cluster).await?;
        // A timeout is ignored: a push worker that is down gets the bindings when it reconnects.
        timeout(BINDINGS_SYNC_TIMEOUT, self.wait_delivered(version)).await.ok();
        Ok(())
    }

    pub(crate) fn get(&self) -> Arc<PluginsByUser> {
        Arc::clone(&self.current.borrow().1)
    }

    /// Returns a receiver that is notified when the cache changes.
    pub(crate) fn subscribe(&self) -> watch::Receiver<(u64, Arc<PluginsByUser>)> {
        self.current.subscribe()
    }

    /// Records that all push workers have this version.
    pub(crate) fn mark_delivered(&self, version: u64) {
        self.delivered_version.send_replace(version);
    }

    /// Waits until all push workers have this version.
    async fn wait_delivered(&self, version: u64) {
        // Never fails, because the sender is in `self`.
        self.delivered_version.subscribe().wait_for(|delivered| *delivered >= version).await.ok();
    }
}
