//! Tests the gateway when the kernel refuses io_uring, as it does under Docker's default seccomp profile.

use std::collections::BTreeMap;

use seccompiler::{BpfProgram, SeccompAction, SeccompFilter};
use wk_config::Reactor;
use wk_gateway::reactor::DriverKind;
use wk_lifecycle::Exit;

use crate::client::{Client, connect_frame};
use crate::harness::{Harness, settings};

/// Runs `f` under a seccomp filter, which applies to the thread that sets it and to the threads that it starts.
fn without_io_uring(f: impl FnOnce() + Send + 'static) {
    let syscalls = [libc::SYS_io_uring_setup, libc::SYS_io_uring_enter, libc::SYS_io_uring_register];
    let rules: BTreeMap<i64, _> = syscalls.into_iter().map(|syscall| (syscall, Vec::new())).collect();
    let deny = SeccompAction::Errno(libc::EPERM.unsigned_abs());
    let filter =
        SeccompFilter::new(rules, SeccompAction::Allow, deny, std::env::consts::ARCH.try_into().unwrap()).unwrap();
    let program: BpfProgram = filter.try_into().unwrap();
    let thread = std::thread::spawn(move || {
        seccompiler::apply_filter(&program).unwrap();
        f();
    });
    thread.join().unwrap();
}

#[test]
fn falls_back_to_epoll_and_serves_clients() {
    without_io_uring(|| {
        for reactors in [1, 3] {
            let harness = Harness::with_reactors(settings(Reactor::Auto), reactors);
            let selection = harness.reactors.driver_selection.clone();
            assert_eq!(selection.kind, DriverKind::Epoll);
            assert!(selection.fallback_reason.unwrap().contains("Operation not permitted"));
            let mut client = Client::connect(harness.tcp_addr);
            client.send(&connect_frame("ann"));
            harness.accept_login(&harness.next_login());
            assert_eq!(client.read_frame()[0] >> 4, 2);
            client.send(&[0x70]);
            assert_eq!(client.read_frame(), [0x80]);
            drop(client);
            harness.stop();
        }
    });
}

#[test]
fn required_io_uring_fails_and_names_the_cause() {
    without_io_uring(|| {
        let err = Harness::try_build(settings(Reactor::IoUring), 2).err().unwrap();
        assert_eq!(err.exit_code(), Exit::Usage);
        let text = err.to_string();
        assert!(text.contains("gateway.reactor: auto"), "{text}");
        assert!(text.contains("seccomp") || text.contains("io_uring_disabled"), "{text}");
    });
}
