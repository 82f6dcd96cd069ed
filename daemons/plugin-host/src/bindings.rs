//! A *binding* lets a plugin answer the messages to a user. The cluster stores the bindings. This module keeps a copy, from which the push workers
//! learn which users are bound.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::{Mutex, watch};
use wk_proto::Binding;
use wk_proto::cluster::v1 as pb;
use wk_rpc::{CallError, ClusterData};

use crate::limits::BINDINGS_PAGE;

/// For each uid, the plugins that answer for it (`plugin_no`).
pub(crate) type Bound = BTreeMap<String, Vec<String>>;

/// Copy of the bindings. Each time it is loaded, it gets a new version.
#[derive(Debug, Default)]
pub(crate) struct Bindings {
    current: watch::Sender<(u64, Arc<Bound>)>,
    /// Newest version that all push workers have.
    told: watch::Sender<u64>,
    /// Held during a load, so that an older result cannot overwrite a newer one.
    loading: Mutex<()>,
}

impl Bindings {
    /// Loads all bindings from the cluster, and returns the new version of the copy.
    ///
    /// # Errors
    /// [`CallError`]. Then the copy is unchanged.
    pub(crate) async fn load(&self, data: &ClusterData) -> Result<u64, CallError> {
        let _loading = self.loading.lock().await;
        let (mut bound, mut after) = (Bound::new(), String::new());
        loop {
            let page = data.scan(pb::ScanRequest { list: Some(Binding::list()), after, limit: BINDINGS_PAGE }).await?;
            after = page.members.last().map(|member| member.uid.clone()).unwrap_or_default();
            for binding in page.members.iter().filter_map(|member| Binding::parse(&member.uid)) {
                bound.entry(binding.uid).or_default().push(binding.no);
            }
            if !page.more || after.is_empty() {
                break;
            }
        }
        self.current.send_modify(|(version, current)| (*version, *current) = (*version + 1, Arc::new(bound)));
        Ok(self.current.borrow().0)
    }

    pub(crate) fn get(&self) -> Arc<Bound> {
        Arc::clone(&self.current.borrow().1)
    }

    /// Returns a receiver that is notified when the copy changes.
    pub(crate) fn follow(&self) -> watch::Receiver<(u64, Arc<Bound>)> {
        self.current.subscribe()
    }

    /// Records that all push workers have this version.
    pub(crate) fn told(&self, version: u64) {
        self.told.send_replace(version);
    }

    /// Waits until all push workers have this version.
    pub(crate) async fn known(&self, version: u64) {
        // Never fails, because the sender is in `self`.
        self.told.subscribe().wait_for(|told| *told >= version).await.ok();
    }
}
