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

/// A guarded closure panicked. The panic is already in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("panicked")]
pub struct Panicked;

/// Installs a panic hook that logs and aborts the process, except inside [`catch_panic`]. A restart is safer than a
/// process with a dead part.
pub(crate) fn install_hook() {
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        let guarded = GUARDED.get();
        let thread = std::thread::current();
        let location = info.location().map(ToString::to_string).unwrap_or_default();
        let payload = info.payload();
        let text = payload
            .downcast_ref::<&str>()
            .copied()
            .or_else(|| payload.downcast_ref::<String>().map(String::as_str))
            .unwrap_or("no text");
        tracing::error!(thread = thread.name().unwrap_or("?"), location, text, guarded, "panic");
        if !guarded {
            default_hook(info);
            run_fatal_hook(&format!("it panicked at {location}: {text}"));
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
    use super::*;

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
