//! Parts of pages that all viewers share.

use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use wk_proto::supervisor::v1::WhyReply;

use super::chart::Span;
use crate::lang::Lang;
use crate::problems::state_cache::HealthSample;

/// Cached explanation of a process's state: name of the process, time of the snapshot that it belongs to, and
/// the answer.
type CachedExplanation = (String, Option<Instant>, Arc<WhyReply>);

/// A rendered part of the page: language and span, the sample that it shows, and the HTML.
type CachedPart = ((Lang, Span), Arc<HealthSample>, Arc<str>);

/// Parts that are valid until the state of the node is read again.
#[derive(Debug, Clone, Default)]
pub struct PageCache {
    rendered: Arc<Mutex<Vec<CachedPart>>>,
    explanations: Arc<Mutex<Vec<CachedExplanation>>>,
}

impl PageCache {
    /// Returns the supervisor's explanation of a process's state. Uses the cached one if it belongs to the snapshot
    /// taken at `fetched_at`, and otherwise awaits `fetch`.
    pub(super) async fn get_explanation(
        &self,
        name: &str,
        fetched_at: Option<Instant>,
        fetch: impl Future<Output = WhyReply>,
    ) -> Arc<WhyReply> {
        let cached = self
            .explanations
            .lock()
            .iter()
            .find(|(cached_name, cached_at, _)| cached_name == name && *cached_at == fetched_at)
            .map(|(.., reply)| Arc::clone(reply));
        if let Some(reply) = cached {
            return reply;
        }
        let reply = Arc::new(fetch.await);
        let mut cache = self.explanations.lock();
        cache.retain(|(cached_name, cached_at, _)| *cached_at == fetched_at && cached_name != name);
        cache.push((name.to_owned(), fetched_at, Arc::clone(&reply)));
        reply
    }

    /// Renders a part that depends only on the sample, once for all readers.
    pub(super) fn render_cached(
        &self,
        key: (Lang, Span),
        sample: &Arc<HealthSample>,
        render: impl FnOnce() -> askama::Result<String>,
    ) -> Arc<str> {
        let mut rendered = self.rendered.lock();
        if let Some((.., part)) = rendered
            .iter()
            .find(|(cached_key, cached_sample, _)| *cached_key == key && Arc::ptr_eq(cached_sample, sample))
        {
            return Arc::clone(part);
        }
        let part: Arc<str> = render()
            .inspect_err(|err| tracing::error!(%err, "a part of the overview could not be rendered"))
            .unwrap_or_default()
            .into();
        rendered.retain(|(cached_key, ..)| *cached_key != key);
        rendered.push((key, Arc::clone(sample), Arc::clone(&part)));
        part
    }
}
