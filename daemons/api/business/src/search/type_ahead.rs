//! Admission of searches from apps that send one at every key, and neither abort nor retry them. A newer search
//! replaces those that differ from it only in their text.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, Hash};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::watch;

use super::{SearchBudgets, SearchPermit};
use crate::error::ApiError;

/// The searches in flight. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct TypeAhead {
    /// The newest text for each scope. The searches of the scope keep it alive.
    texts: Arc<Mutex<HashMap<u64, Weak<watch::Sender<String>>>>>,
    /// Apart from those of `/message/search`, which would refuse a user who has typed here.
    budgets: SearchBudgets,
}

/// Identifies a search.
#[derive(Debug)]
pub(super) struct SearchKey<'a, S> {
    pub(super) uid: &'a str,
    /// All parameters except user and text.
    pub(super) scope: S,
    pub(super) text: String,
}

impl TypeAhead {
    /// Runs a search when it is the user's turn. `None`: it was replaced.
    pub(super) async fn run<T, F: Future<Output = Result<T, ApiError>>>(
        &self,
        SearchKey { uid, scope, text }: SearchKey<'_, impl Hash>,
        search: impl FnOnce(SearchPermit) -> F,
    ) -> Result<Option<T>, ApiError> {
        let (_text_tx, mut text_rx) = self.publish((uid, scope), text);
        // Cancel-safe: a dropped search ends in the cluster too, and its permit charges the time.
        tokio::select! {
            biased;
            _ = text_rx.changed() => Ok(None),
            result = async { search(self.budgets.acquire_delayed(uid).await?).await } => result.map(Some),
        }
    }

    fn publish(&self, scope: impl Hash, text: String) -> (Arc<watch::Sender<String>>, watch::Receiver<String>) {
        let mut texts = self.texts.lock();
        texts.retain(|_, text_tx| text_tx.strong_count() > 0);
        // The hash has a random key, so nobody can construct a collision.
        let hash = texts.hasher().hash_one(scope);
        let text_tx = texts.get(&hash).and_then(Weak::upgrade).unwrap_or_default();
        texts.insert(hash, Arc::downgrade(&text_tx));
        text_tx.send_if_modified(|newest| std::mem::replace(newest, text) != *newest);
        let text_rx = text_tx.subscribe();
        (text_tx, text_rx)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::future::join_all;
    use tokio::time::{Instant, sleep};

    use super::*;
    use crate::limits::PLUGIN_SEARCH_DELAY_MAX;

    const KEY_INTERVAL: Duration = Duration::from_millis(200);

    /// Starts one search at each key. A search is its user, page and text. Returns which ones ran to their end.
    async fn type_keys(searches: &[(&str, u32, String)], cost: Duration) -> Vec<bool> {
        let type_ahead = &TypeAhead::default();
        let run = async |(index, (uid, scope, text)): (u32, &(&str, u32, String))| {
            sleep(KEY_INTERVAL * index).await;
            let search = |permit| async move {
                sleep(cost).await;
                drop(permit);
                Ok(())
            };
            type_ahead.run(SearchKey { uid, scope, text: text.clone() }, search).await.unwrap().is_some()
        };
        join_all((0..).zip(searches).map(run)).await
    }

    #[tokio::test(start_paused = true)]
    async fn only_another_text_of_the_same_user_and_scope_replaces() {
        let searches = [("ann", 1, "a"), ("ben", 1, "a"), ("ann", 2, "a"), ("ann", 1, "ab"), ("ann", 1, "ab")];
        let searches = searches.map(|(uid, page, text)| (uid, page, text.to_owned()));
        assert_eq!(type_keys(&searches, Duration::from_secs(1)).await, [false, true, true, true, true]);
    }

    #[tokio::test(start_paused = true)]
    async fn typing_for_minutes_is_slowed_down_but_never_refused() {
        let searches: Vec<_> = (0..600).map(|key| ("ann", 1, key.to_string())).collect();
        for cost in [150, 560, 4_000].map(Duration::from_millis) {
            let started = Instant::now();
            let finished = type_keys(&searches, cost).await;
            assert_eq!(finished.last(), Some(&true));
            assert!(finished.iter().filter(|is_finished| **is_finished).count() < 250, "{cost:?}");
            assert!(started.elapsed() <= KEY_INTERVAL * 600 + PLUGIN_SEARCH_DELAY_MAX + cost);
        }
    }
}
