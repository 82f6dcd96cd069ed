//! What a reload does when a key has changed. Each key declares this in the schema.

use std::ops::BitOr;

use wk_types::{Daemon, Pool};

pub(crate) const CLUSTER: Readers = Readers(1);
pub(crate) const GATEWAY: Readers = Readers(1 << 1);
pub(crate) const API: Readers = Readers(1 << 2);
pub(crate) const USER: Readers = Readers(1 << 3);
pub(crate) const CHANNEL: Readers = Readers(1 << 4);
pub(crate) const PUSH: Readers = Readers(1 << 5);
pub(crate) const PLUGIN_HOST: Readers = Readers(1 << 6);
/// The daemon after which the enclosing section is named, as in `supervisor.daemons.api`.
pub(crate) const THIS_DAEMON: Readers = Readers(1 << 7);
pub(crate) const WORKERS: Readers = Readers(USER.0 | CHANNEL.0 | PUSH.0);
pub(crate) const ALL: Readers = Readers(!THIS_DAEMON.0);
pub(crate) const NO_DAEMON: Readers = Readers(0);

/// Declares a key that only the supervisor reads, and applies at once.
pub(crate) const LIVE: Reload = Reload { effect: Effect::Live, readers: NO_DAEMON };

/// When a changed key takes effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// At once.
    Live,
    /// When the daemons that read it are restarted.
    Restart,
    /// At the next start of the supervisor. Until then the key is *pinned*: restarted daemons get its old value.
    Supervisor,
}

/// A set of daemons.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Readers(u8);

/// The readers of a key, and the effect of a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reload {
    /// When a change takes effect.
    pub effect: Effect,
    readers: Readers,
}

impl Effect {
    /// Name in the output of `wkctl reload`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Live => "live",
            Self::Restart => "restart",
            Self::Supervisor => "supervisor",
        }
    }
}

impl From<Daemon> for Readers {
    fn from(daemon: Daemon) -> Self {
        match daemon {
            Daemon::Cluster => CLUSTER,
            Daemon::Gateway => GATEWAY,
            Daemon::Api => API,
            Daemon::Worker(Pool::User) => USER,
            Daemon::Worker(Pool::Channel) => CHANNEL,
            Daemon::Worker(Pool::Push) => PUSH,
            Daemon::PluginHost => PLUGIN_HOST,
        }
    }
}

impl BitOr for Readers {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

impl Reload {
    /// Resolves [`THIS_DAEMON`] for a key in these nested sections.
    pub(crate) fn within(self, sections: &[String]) -> Self {
        if self.readers != THIS_DAEMON {
            return self;
        }
        let daemon = sections.iter().rev().find_map(|name| name.parse::<Daemon>().ok());
        Self { readers: daemon.map_or(ALL, Readers::from), ..self }
    }

    /// Whether the daemon reads the key when it starts.
    pub fn is_read_by(self, daemon: Daemon) -> bool {
        self.readers.0 & Readers::from(daemon).0 != 0
    }
}

/// Declares a key that these daemons read when they start.
pub(crate) const fn restart(readers: Readers) -> Reload {
    Reload { effect: Effect::Restart, readers }
}

/// Declares a key that cannot change while the supervisor runs, because it has locked this folder, uses this identity,
/// or has started its processes with this value. Readers that an earlier supervisor has started may need a restart.
pub(crate) const fn pinned(readers: Readers) -> Reload {
    Reload { effect: Effect::Supervisor, readers }
}
