//! Versions of users' rows. They show whether a row was read before or after its last change.

use wk_types::Bucket;

use crate::limits::ROW_VERSION_COUNTERS;

/// Version for each group of users. Every change of a row in the group raises it.
#[derive(Debug)]
pub struct RowVersions(Box<[u32]>);

impl Default for RowVersions {
    fn default() -> Self {
        Self(vec![0; ROW_VERSION_COUNTERS].into())
    }
}

impl RowVersions {
    /// Current version of a user's rows.
    pub fn get(&self, uid: &str) -> u32 {
        self.0.get(counter_index(uid)).copied().unwrap_or(0)
    }

    /// Records a change of this user's rows.
    pub fn bump(&mut self, uid: &str) {
        if let Some(version) = self.0.get_mut(counter_index(uid)) {
            *version = version.wrapping_add(1);
        }
    }

    /// Records that rows of any user may have changed.
    pub fn bump_all(&mut self) {
        for version in &mut self.0 {
            *version = version.wrapping_add(1);
        }
    }
}

fn counter_index(uid: &str) -> usize {
    usize::from(Bucket::for_key(uid).index()) & (ROW_VERSION_COUNTERS - 1)
}
