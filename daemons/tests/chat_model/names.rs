//! Uids and channel ids of one run. No two runs share any, so that they can use the same nodes.

use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::Context as _;
use serde_json::{Value, json};

use crate::steps::{Side, Target, USERS, User};

static RUN_COUNT: AtomicUsize = AtomicUsize::new(0);

#[derive(Clone, Copy)]
pub(crate) struct Names(usize);

impl Names {
    pub(crate) fn unique() -> Self {
        Self(RUN_COUNT.fetch_add(1, Ordering::Relaxed))
    }

    pub(crate) fn uid(self, user: User) -> String {
        format!("{user:?}{}", self.0)
    }

    pub(crate) fn uids(self, users: &[User]) -> Vec<String> {
        users.iter().map(|user| self.uid(*user)).collect()
    }

    pub(crate) fn user(self, uid: &Value) -> anyhow::Result<User> {
        USERS.into_iter().find(|user| *uid == self.uid(*user)).with_context(|| format!("unknown user {uid}"))
    }

    pub(crate) fn channel_id(self, target: Target) -> String {
        match target {
            Target::Group(group) => format!("{group:?}{}", self.0),
            Target::Person(user) => self.uid(user),
        }
    }

    pub(crate) fn target(self, channel_id: &str) -> anyhow::Result<Target> {
        let target = Target::all().find(|target| self.channel_id(*target) == channel_id);
        target.with_context(|| format!("unknown channel {channel_id}"))
    }

    /// Adds the channel to a request.
    pub(crate) fn with_channel(self, target: Target, mut body: Value) -> Value {
        body["channel_id"] = json!(self.channel_id(target));
        body["channel_type"] = json!(target.channel_type());
        body
    }

    /// Adds the channel to a request, and the user as `uid_field`.
    pub(crate) fn with_side(self, Side(user, target): Side, uid_field: &str, mut body: Value) -> Value {
        body[uid_field] = json!(self.uid(user));
        self.with_channel(target, body)
    }
}
