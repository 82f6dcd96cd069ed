//! Decides which releases can run side by side during a roll.

use std::fmt;

use wk_types::Daemon;

/// First two numbers of a version. The third does not change formats or protocols.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Release {
    major: u16,
    minor: u16,
}

/// Releases of the running daemons, as far as they are known.
#[derive(Debug)]
pub(super) struct RunningReleases(pub(super) Vec<(Daemon, Release)>);

impl Release {
    /// Parses the output of `--version`, such as `wk-api 0.6.0`.
    pub(super) fn from_output(output: &str) -> Option<Self> {
        let mut words = output.strip_prefix("wk-")?.split_whitespace();
        Self::from_version(words.nth(1)?)
    }

    fn from_version(version: &str) -> Option<Self> {
        let (major, rest) = version.split_once('.')?;
        let (minor, _) = rest.split_once('.')?;
        Some(Self { major: major.parse().ok()?, minor: minor.parse().ok()? })
    }

    pub(super) fn of_supervisor() -> Self {
        Self::from_version(env!("CARGO_PKG_VERSION")).expect("cargo accepts only versions with three numbers")
    }

    /// Whether the two are equal, or one follows the other. Any release may be the last before the next major one.
    fn works_with(self, other: Self) -> bool {
        let older = self.min(other);
        let newer = self.max(other);
        match newer.major - older.major {
            0 => newer.minor - older.minor <= 1,
            1 => newer.minor == 0,
            _ => false,
        }
    }
}

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.major, self.minor)
    }
}

impl RunningReleases {
    /// Returns a running release that is too far from the `new` one of this daemon.
    ///
    /// A daemon may already be too far from the others, because it was restarted after an installation. That must not
    /// prevent the roll that brings it back, nor a roll of the others that keeps their release.
    pub(super) fn find_conflict(&self, supervisor: Release, daemon: Daemon, new: Release) -> Option<Release> {
        if self.0.contains(&(daemon, new)) {
            return None;
        }
        let others = self.0.iter().filter(|(other, _)| *other != daemon).map(|(_, release)| *release);
        others.chain([supervisor]).find(|release| !release.works_with(new))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn release(numbers: &str) -> Release {
        Release::from_output(&format!("wk-api {numbers}.3-rc.1\n")).unwrap()
    }

    #[test]
    fn other_output_is_no_release() {
        for output in ["", "wk-api", "wk-api 0.6", "wk-api a.b.c", "GNU bash, version 5.2.15", "sleep 9.1.0"] {
            assert_eq!(Release::from_output(output), None, "{output}");
        }
    }

    #[test]
    fn only_neighbouring_releases_work_together() {
        for (older, newer, expected) in [
            ("0.6", "0.6", true),
            ("0.6", "0.7", true),
            ("0.9", "0.10", true),
            ("0.9", "1.0", true),
            ("0.4", "0.6", false),
            ("0.9", "1.1", false),
            ("0.9", "2.0", false),
        ] {
            assert_eq!(release(older).works_with(release(newer)), expected, "{older} to {newer}");
            assert_eq!(release(newer).works_with(release(older)), expected, "{newer} to {older}");
        }
    }

    #[test]
    fn daemon_that_is_too_far_can_return_but_not_be_followed() {
        let old = release("0.6");
        let far = release("0.8");
        let running = RunningReleases(vec![(Daemon::Cluster, old), (Daemon::Api, far)]);
        assert_eq!(running.find_conflict(old, Daemon::Api, old), None);
        assert_eq!(running.find_conflict(old, Daemon::Cluster, old), None);
        assert_eq!(running.find_conflict(old, Daemon::Cluster, far), Some(old));
    }
}
