//! Helper for tests that need their own process, for example because they change resource limits.

use std::process::Command;

use wk_config::Reactor;

const CHILD_ENV: &str = "WK_GATEWAY_ALONE";

/// Runs the test again in a child process, checks that it passes, and returns false. In that child process it returns
/// true, and the caller runs the body of the test.
#[expect(clippy::disallowed_methods, reason = "the parent can hand its child nothing but environment")]
pub(crate) fn run_in_subprocess(test: &str, reactor: Reactor) -> bool {
    if std::env::var_os(CHILD_ENV).is_some() {
        return true;
    }
    let (module, name) = test.split_once("::").unwrap();
    let driver = if reactor == Reactor::Epoll { "epoll" } else { "io_uring" };
    let name = format!("{module}::{driver}::{name}");
    let child = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", &name, "--nocapture"])
        .env(CHILD_ENV, "1")
        .output()
        .unwrap();
    let stdout = String::from_utf8_lossy(&child.stdout);
    assert!(child.status.success(), "{stdout}\n{}", String::from_utf8_lossy(&child.stderr));
    assert!(stdout.contains("1 passed"), "{stdout}\n{}", String::from_utf8_lossy(&child.stderr));
    false
}
