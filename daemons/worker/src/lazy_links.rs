//! Links that start on first use.

use wk_link::LinkSet;

/// Links to the plugin host. They start on first use, because few nodes have plugins.
pub struct LazyLinks {
    init: Box<dyn Fn() -> LinkSet + Send>,
    links: Option<LinkSet>,
}

impl std::fmt::Debug for LazyLinks {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LazyLinks").field("links", &self.links).finish_non_exhaustive()
    }
}

impl LazyLinks {
    /// Stores `init`, which starts the links. `init` must be called inside a tokio runtime.
    pub fn new(init: impl Fn() -> LinkSet + Send + 'static) -> Self {
        Self { init: Box::new(init), links: None }
    }

    /// Returns the links, and starts them on the first call.
    pub fn get(&mut self) -> &LinkSet {
        self.links.get_or_insert_with(&self.init)
    }

    /// Number of items that receivers have not settled.
    pub fn pending_count(&self) -> usize {
        self.links.as_ref().map_or(0, LinkSet::pending_count)
    }
}
