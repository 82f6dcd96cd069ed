//! Conditions for activating a daemon and for allowing clients.

use wk_types::Daemon;

/// True when a daemon that requires the daemons in `dependencies` may be activated. `readiness` returns the readiness
/// of each configured instance of a daemon.
///
/// Before clients are allowed, all instances of a required daemon must be ready.
/// After that one instance is enough, so that a crash loop of one instance does not block other daemons.
pub fn can_activate<I: Iterator<Item = bool>>(
    dependencies: impl IntoIterator<Item = Daemon>,
    readiness: impl Fn(Daemon) -> I,
    accepts_clients: bool,
) -> bool {
    dependencies.into_iter().all(|dependency| {
        let mut slots = readiness(dependency).peekable();
        slots.peek().is_some() && if accepts_clients { slots.any(|r| r) } else { slots.all(|r| r) }
    })
}

/// True when clients may be allowed: every configured instance of every required daemon is ready.
pub fn can_allow_clients<I: Iterator<Item = bool>>(
    required: impl IntoIterator<Item = Daemon>,
    readiness: impl Fn(Daemon) -> I,
) -> bool {
    can_activate(required, readiness, false)
}

#[cfg(test)]
mod tests {
    use super::*;
    use wk_types::Pool;

    #[test]
    fn needs_all_slots_until_clients_are_allowed_then_one() {
        let user = Daemon::Worker(Pool::User);
        let slots = [(Daemon::Cluster, true), (user, true), (user, false)];
        let readiness = |daemon| slots.into_iter().filter(move |(d, _)| *d == daemon).map(|(_, ready)| ready);
        let activates = |dependencies: &[Daemon], accepts_clients| {
            can_activate(dependencies.iter().copied(), readiness, accepts_clients)
        };
        assert!(activates(&[], false));
        assert!(activates(&[Daemon::Cluster], false));
        assert!(!activates(&[Daemon::Cluster, user], false));
        assert!(activates(&[Daemon::Cluster, user], true));
        assert!(!activates(&[Daemon::Gateway], true), "no instance of this daemon is desired, so none is ready");
        assert!(!can_allow_clients([Daemon::Cluster, user], readiness));
        assert!(can_allow_clients([Daemon::Cluster], readiness));
    }
}
