//! Ends the process when any thread panics. This is safer than running without that thread, because the next supervisor
//! adopts the daemons.

use std::panic;

/// Installs a panic hook that prints the usual text, writes a line to the log, calls `report` with the same text, and
/// aborts.
pub fn abort_on_panic(report: impl Fn(String) + Send + Sync + 'static) {
    let default_hook = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        default_hook(info);
        tracing::error!(%info, "panic");
        report(info.to_string());
        std::process::abort();
    }));
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::{Command, Stdio};

    use wk_config::Env;

    const PANIC_ENV_VAR: &str = "WK_TEST_PANIC";

    /// Runs this test program again, which then panics in a thread that is never joined.
    #[test]
    fn fault_33_a_panic_in_any_thread_ends_the_process() {
        if Env::from_process().get(PANIC_ENV_VAR).is_some() {
            super::abort_on_panic(drop);
            std::thread::spawn(|| assert!(Env::from_process().get(PANIC_ENV_VAR).is_none(), "as told"));
            loop {
                std::thread::park();
            }
        }
        let name = "panic::tests::fault_33_a_panic_in_any_thread_ends_the_process";
        let mut command = Command::new(std::env::current_exe().unwrap());
        let status = command
            .args(["--exact", name])
            .env(PANIC_ENV_VAR, "1")
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .status()
            .unwrap();
        assert_eq!(status.signal(), Some(libc::SIGABRT));
    }
}
