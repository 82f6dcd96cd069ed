//! Tests real reactors on loopback sockets. The tests simulate the hub, which normally answers logins and SENDs.

#![expect(clippy::unwrap_used, clippy::panic, reason = "tests end by panicking")]

/// Makes two tests of each function: one with io_uring, one with epoll.
macro_rules! test_with_both_drivers {
    ($($test:ident),* $(,)?) => {
        mod io_uring {
            $(#[test] fn $test() { super::$test(wk_config::Reactor::IoUring); })*
        }
        mod epoll {
            $(#[test] fn $test() { super::$test(wk_config::Reactor::Epoll); })*
        }
    };
}

mod client;
mod close_events;
mod drain;
mod epoll_fallback;
mod fd_limit;
mod handover;
mod harness;
mod io_limits;
mod liveness;
mod reexec;
mod subprocess;
mod tcp;
mod timeouts;
mod tls;
mod tls_handover;
mod ws;
