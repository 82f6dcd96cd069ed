//! Panics end the process, except inside a guard.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::OnceLock;

thread_local! {
    static GUARDED: Cell<bool> = const { Cell::new(false) };
}

/// Function that runs before a failure ends the process, for example to roll back a handover.
type Rescue = Box<dyn Fn(&str) + Send + Sync>;

static RESCUE: OnceLock<Rescue> = OnceLock::new();

/// Sets the function that runs before a panic or another failure ends the process. It gets the text of the failure. Only the first call has an
/// effect.
pub(crate) fn before_the_end(rescue: impl Fn(&str) + Send + Sync + 'static) {
    drop(RESCUE.set(Box::new(rescue)));
}

/// Runs the function that was set by [`before_the_end`].
pub(crate) fn rescue(why: &str) {
    if let Some(rescue) = RESCUE.get() {
        rescue(why);
    }
}

/// A guarded closure panicked. The panic is already in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("panicked")]
pub struct Panicked;

/// Installs a panic hook that logs and aborts the process, except inside [`guarded`]. A restart is safer than a process with a dead part.
pub(crate) fn install_hook() {
    let default = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        let guarded = GUARDED.get();
        let thread = std::thread::current();
        let place = info.location().map(ToString::to_string).unwrap_or_default();
        let payload = info.payload();
        let text =
            payload.downcast_ref::<&str>().copied().or_else(|| payload.downcast_ref::<String>().map(String::as_str)).unwrap_or("no text");
        tracing::error!(thread = thread.name().unwrap_or("?"), place, text, guarded, "panic");
        if !guarded {
            default(info);
            rescue(&format!("it panicked at {place}: {text}"));
            std::process::abort();
        }
    }));
}

/// Runs `work` on this thread, so that a panic ends only `work`. The gateway uses it for connections. After a panic the caller must discard
/// everything that `work` may have left incomplete.
///
/// # Errors
/// [`Panicked`] when `work` panicked.
pub fn guarded<T>(work: impl FnOnce() -> T) -> Result<T, Panicked> {
    let before = GUARDED.replace(true);
    let result = catch_unwind(AssertUnwindSafe(work));
    GUARDED.set(before);
    result.map_err(|_| Panicked)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guard_ends_with_its_closure() {
        assert_eq!(guarded(|| 7), Ok(7));
        assert_eq!(guarded(|| guarded(|| std::panic::resume_unwind(Box::new("x")))), Ok(Err::<(), _>(Panicked)));
        assert!(!GUARDED.get());
    }
}
