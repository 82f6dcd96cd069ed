//! Tests real reactors on loopback sockets. The tests simulate the hub, which normally answers logins and SENDs.

#![expect(clippy::unwrap_used, clippy::panic, reason = "tests end by panicking")]

/// Makes two tests of each function: one with io_uring, one with epoll.
macro_rules! on_both {
    ($($test:ident),* $(,)?) => {
        mod io_uring {
            $(#[test] fn $test() { super::$test(wk_config::Reactor::IoUring); })*
        }
        mod epoll {
            $(#[test] fn $test() { super::$test(wk_config::Reactor::Epoll); })*
        }
    };
}

mod alone;
mod bounds;
mod client;
mod drain;
mod ends;
mod exchange;
mod forbidden;
mod full;
mod handover;
mod pulse;
mod rig;
mod sealed;
mod stream;
mod timers;
mod tls;
mod ws;
