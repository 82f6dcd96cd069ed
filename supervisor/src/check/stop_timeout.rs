//! Reads how long systemd waits for a stop.

use std::time::Duration;

use wk_ctl::installation::Unit;

/// `DefaultTimeoutStopSec=` of systemd, if nothing else is set.
const SYSTEMD_DEFAULT: Duration = Duration::from_secs(90);

/// Returns the file that sets `TimeoutStopSec=` for a unit, and the timeout. A timeout of `None` means that systemd
/// waits forever.
pub(super) fn for_unit(unit: Option<&Unit>) -> (String, Option<Duration>) {
    let mut last_valid = ("systemd's default".to_owned(), Some(SYSTEMD_DEFAULT));
    let Some(unit) = unit else { return last_valid };
    for (file, value) in unit.assignments_of("Service", &["TimeoutStopSec", "TimeoutSec"]) {
        if let Some(timeout) = parse_timeout(value) {
            last_valid = (file.display().to_string(), timeout);
        }
    }
    last_valid
}

/// Parses `90`, `1min 30s` or `infinity`.
fn parse_timeout(value: &str) -> Option<Option<Duration>> {
    match value {
        "infinity" | "0" => Some(None),
        _ => match value.parse() {
            Ok(seconds) => Some(Some(Duration::from_secs(seconds))),
            Err(_) => humantime::parse_duration(value).ok().map(Some),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    fn secs(seconds: u64) -> Option<Duration> {
        Some(Duration::from_secs(seconds))
    }

    #[test]
    fn last_assignment_in_unit_or_drop_in_wins() {
        let etc = tempfile::tempdir().unwrap();
        let usr = tempfile::tempdir().unwrap();
        let dirs = [etc.path(), usr.path()];
        let read = || for_unit(Unit::find(&dirs, "wukongim.service").as_ref());
        assert_eq!(read(), ("systemd's default".to_owned(), secs(90)));
        let write = |dir: &tempfile::TempDir, file: &str, value: &str| {
            let path = dir.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, format!("[Unit]\nTimeoutStopSec=7\n[Service]\n# TimeoutStopSec=8\n{value}\n")).unwrap();
            path.display().to_string()
        };
        write(&usr, "wukongim.service", "TimeoutStopSec=60");
        write(&usr, "wukongim.service.d/20-b.conf", "TimeoutStopSec = 1min 30s");
        assert_eq!(read().1, secs(90));
        write(&usr, "service.d/25.conf", "TimeoutStopSec=5");
        assert_eq!(read().1, secs(5), "drop-ins for all services are sorted among its own");
        write(&usr, "wukongim.service.d/25.conf", "RestartSec=1");
        assert_eq!(read().1, secs(90), "its own drop-in hides that of the same name for all services");
        let first = write(&etc, "wukongim.service.d/10-a.conf", "TimeoutStopSec=40");
        assert_eq!(read().1, secs(90), "sorted by name, whatever the folder");
        write(&etc, "wukongim.service.d/20-b.conf", "RestartSec=1");
        assert_eq!(read(), (first, secs(40)), "the file of that name in /etc hides the other");
        write(&etc, "wukongim.service.d/30-c.conf", "TimeoutSec=infinity");
        assert_eq!(read().1, None);
        write(&etc, "wukongim.service", "TimeoutStopSec=1");
        assert_eq!(read().1, None);
    }
}
