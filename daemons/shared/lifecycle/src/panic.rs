//! Panics end the process, except inside a guard.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::OnceLock;

thread_local! {
    static GUARDED: Cell<bool> = const { Cell::new(false) };
}

/// Function that runs before a failure ends the process, for example to roll back a reexec.
type FatalHook = Box<dyn Fn(&str) + Send + Sync>;

static FATAL_HOOK: OnceLock<FatalHook> = OnceLock::new();

/// Sets the function that runs before a panic or another failure ends the process. It gets the text of the failure.
/// Only the first call has an effect.
pub(crate) fn set_fatal_hook(hook: impl Fn(&str) + Send + Sync + 'static) {
    drop(FATAL_HOOK.set(Box::new(hook)));
}

/// Runs the function that was set by [`set_fatal_hook`].
pub(crate) fn run_fatal_hook(reason: &str) {
    if let Some(hook) = FATAL_HOOK.get() {
        hook(reason);
    }
}

/// A guarded closure panicked. The panic is already logged or counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("panicked")]
pub struct Panicked;

/// Installs a panic hook that logs and aborts the process, except inside [`catch_panic`]. A restart is safer than a
/// process with a dead part.
pub(crate) fn install_hook() {
    std::panic::set_hook(Box::new(|info| {
        if GUARDED.get() {
            wk_telemetry::log_caught_panic(info);
        } else {
            let summary = wk_telemetry::log_fatal_panic(info);
            run_fatal_hook(&format!("it {summary}"));
            std::process::abort();
        }
    }));
}

/// Runs `work` on this thread, so that a panic ends only `work`. The gateway uses it for connections. After a panic the
/// caller must discard everything that `work` may have left incomplete.
///
/// # Errors
/// [`Panicked`] when `work` panicked.
pub fn catch_panic<T>(work: impl FnOnce() -> T) -> Result<T, Panicked> {
    let was_guarded = GUARDED.replace(true);
    let result = catch_unwind(AssertUnwindSafe(work));
    GUARDED.set(was_guarded);
    result.map_err(|_| Panicked)
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::Command;

    use wk_config::Env;
    use wk_telemetry::LogFormat;

    use super::*;

    /// Tells the test program to panic. Value: filter and format of its log.
    const PANIC_ENV_VAR: &str = "WK_TEST_PANIC";
    const CAUGHT_PANICS: usize = 1000;
    const BUGGY_FRAME: &str = ": wk_lifecycle::panic::tests::buggy_function";

    #[inline(never)]
    fn buggy_function(text: &str) {
        assert!(std::hint::black_box(text).is_empty(), "{text}");
    }

    /// Runs this test program again, which has many caught panics and then a fatal one. Returns its log.
    fn log_of_panics(filter_and_format: &str) -> String {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", "panic::tests::panics_are_logged_with_function_names"]);
        let output = command.env(PANIC_ENV_VAR, filter_and_format).env_remove("RUST_BACKTRACE").output().unwrap();
        assert_eq!(output.status.signal(), Some(rustix::process::Signal::ABORT.as_raw()), "{output:?}");
        String::from_utf8(output.stderr).unwrap()
    }

    #[test]
    fn panics_are_logged_with_function_names() {
        if let Some((filter, format)) = Env::from_process().get(PANIC_ENV_VAR).and_then(|value| value.split_once(' ')) {
            install_hook();
            wk_telemetry::init_logging(filter, LogFormat::from_name(Some(format))).unwrap();
            for _ in 0..CAUGHT_PANICS {
                assert_eq!(catch_panic(|| buggy_function("caught bug")), Err(Panicked));
            }
            return buggy_function("fatal bug");
        }
        for format in ["text", "json"] {
            let log = log_of_panics(&format!("info {format}"));
            let (caught, fatal) = log.split_once("fatal bug").unwrap();
            assert_eq!(caught.matches(BUGGY_FRAME).count(), 1, "one backtrace for all caught panics:\n{log}");
            assert!(caught.matches("caught bug").count() < CAUGHT_PANICS / 10, "{log}");
            assert!(fatal.contains(BUGGY_FRAME), "{log}");
            assert!(!log.contains("log_fatal_panic"), "the frames of the hook are left out:\n{log}");
            assert_eq!(log.lines().all(|line| line.starts_with("{\"timestamp\":")), format == "json", "{log}");
        }
        let log = log_of_panics("wk_other=debug text");
        assert!(log.contains("fatal bug"), "no filter hides a fatal panic:\n{log}");
        assert!(log.contains(BUGGY_FRAME), "{log}");
    }

    #[test]
    fn catch_panic_nests_and_resets_its_flag() {
        assert_eq!(catch_panic(|| 7), Ok(7));
        assert_eq!(
            catch_panic(|| catch_panic(|| std::panic::resume_unwind(Box::new("x")))),
            Ok(Err::<(), _>(Panicked))
        );
        assert!(!GUARDED.get());
    }
}
