//! Tests the gateway when the kernel refuses io_uring, as it does under Docker's default seccomp profile.

use std::collections::BTreeMap;

use seccompiler::{BpfProgram, SeccompAction, SeccompFilter};
use wk_config::Reactor;
use wk_gateway::reactor::Kind;
use wk_lifecycle::Exit;

use crate::client::{Client, connect_frame};
use crate::rig::{Rig, settings};

/// Runs `work` under a seccomp filter, which applies to the thread that sets it and to the threads that it starts.
fn without_io_uring(work: impl FnOnce() + Send + 'static) {
    let calls = [libc::SYS_io_uring_setup, libc::SYS_io_uring_enter, libc::SYS_io_uring_register];
    let rules: BTreeMap<i64, _> = calls.into_iter().map(|call| (call, Vec::new())).collect();
    let refused = SeccompAction::Errno(libc::EPERM.unsigned_abs());
    let filter = SeccompFilter::new(rules, SeccompAction::Allow, refused, std::env::consts::ARCH.try_into().unwrap()).unwrap();
    let program: BpfProgram = filter.try_into().unwrap();
    let thread = std::thread::spawn(move || {
        seccompiler::apply_filter(&program).unwrap();
        work();
    });
    thread.join().unwrap();
}

#[test]
fn clients_are_served_all_the_same() {
    without_io_uring(|| {
        for reactors in [1, 3] {
            let rig = Rig::with(settings(Reactor::Auto), reactors);
            let served = rig.reactors.served.clone();
            assert_eq!(served.by, Kind::Epoll);
            assert!(served.instead.unwrap().contains("Operation not permitted"));
            let mut client = Client::connect(rig.tcp);
            client.send(&connect_frame("ann"));
            rig.accept(&rig.login());
            assert_eq!(client.frame()[0] >> 4, 2);
            client.send(&[0x70]);
            assert_eq!(client.frame(), [0x80]);
            drop(client);
            rig.stop();
        }
    });
}

#[test]
fn a_start_that_asks_for_io_uring_says_what_forbids_it() {
    without_io_uring(|| {
        let err = Rig::attempt(settings(Reactor::IoUring), 2).err().unwrap();
        assert_eq!(err.exit(), Exit::Usage);
        let text = err.to_string();
        assert!(text.contains("gateway.reactor: auto") && (text.contains("seccomp") || text.contains("io_uring_disabled")), "{text}");
    });
}
