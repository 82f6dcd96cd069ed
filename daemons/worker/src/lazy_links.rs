//! Links that start on first use.

use wk_link::LinkSet;

/// Links to the plugin host. They start on first use, because few nodes have plugins.
pub struct LazyLinks {
    make: Box<dyn Fn() -> LinkSet + Send>,
    made: Option<LinkSet>,
}

impl std::fmt::Debug for LazyLinks {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LazyLinks").field("made", &self.made).finish_non_exhaustive()
    }
}

impl LazyLinks {
    /// Stores `make`, which starts the links. `make` must be called inside a tokio runtime.
    pub fn new(make: impl Fn() -> LinkSet + Send + 'static) -> Self {
        Self { make: Box::new(make), made: None }
    }

    /// Returns the links, and starts them on the first call.
    pub fn get(&mut self) -> &LinkSet {
        self.made.get_or_insert_with(&self.make)
    }

    /// Number of items that receivers have not settled.
    pub fn owed(&self) -> usize {
        self.made.as_ref().map_or(0, LinkSet::owed)
    }
}
