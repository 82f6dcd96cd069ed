//! Ends the process when any thread panics. This is safer than running without that thread, because the next supervisor
//! adopts the daemons.

use std::panic;

/// Installs a panic hook that logs the panic with a backtrace, calls `report` with its place and text, and aborts.
pub fn abort_on_panic(report: impl Fn(String) + Send + Sync + 'static) {
    panic::set_hook(Box::new(move |info| {
        report(wk_telemetry::log_fatal_panic(info));
        std::process::abort();
    }));
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::Command;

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
        let output =
            command.args(["--exact", name]).env(PANIC_ENV_VAR, "1").env_remove("RUST_BACKTRACE").output().unwrap();
        assert_eq!(output.status.signal(), Some(libc::SIGABRT));
        let log = String::from_utf8_lossy(&output.stderr);
        assert!(log.contains("as told"), "{log}");
        assert!(log.contains(&format!(": wk_supervisor::{name}")), "the backtrace names the function:\n{log}");
    }
}
