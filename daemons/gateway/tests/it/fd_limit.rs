//! Tests a gateway that has used up its file descriptors for clients.

use std::fs::File;
use std::os::fd::AsRawFd;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use wk_config::Reactor;
use wk_gateway::messages::CloseReason;
use wk_types::Reason;
use wk_types::limits::client_fd_limit;

use crate::client::{Client, UPGRADE_REQUEST, connect_frame};
use crate::harness::{Harness, settings};
use crate::subprocess::run_in_subprocess;

test_with_both_drivers! {
    fd_limit_refuses_clients_and_reserves_fds_for_the_node,
}

const FD_LIMIT: u64 = 400;

/// Opens files until all descriptors below this number are in use.
fn fill_fds(files: &mut Vec<File>, below: u64) {
    while files.last().is_none_or(|file| file.as_raw_fd().cast_unsigned() < u32::try_from(below).unwrap() - 1) {
        files.push(File::open("/dev/null").unwrap());
    }
}

fn fd_limit_refuses_clients_and_reserves_fds_for_the_node(driver: Reactor) {
    if !run_in_subprocess("fd_limit::fd_limit_refuses_clients_and_reserves_fds_for_the_node", driver) {
        return;
    }
    setrlimit(Resource::Nofile, Rlimit { current: Some(FD_LIMIT), ..getrlimit(Resource::Nofile) }).unwrap();
    for reactors in [1, 2] {
        let harness = Harness::with_reactors(settings(driver), reactors);
        let refused_count = || harness.metrics.closed.at(CloseReason::FdLimit.index()).get();
        let mut connected = Client::connect(harness.tcp_addr);
        connected.send(&connect_frame("ann"));
        harness.accept_login(&harness.next_login());
        connected.read_frame();

        let mut files = Vec::new();
        fill_fds(&mut files, client_fd_limit(FD_LIMIT));
        // Each client gets the refusal in its own protocol.
        let mut tcp_client = Client::connect(harness.tcp_addr);
        tcp_client.send(&connect_frame("ben"));
        let connack = tcp_client.read_frame();
        assert_eq!((connack[0] >> 4, connack.contains(&Reason::SYSTEM_ERROR.0)), (2, true), "{connack:?}");
        assert!(tcp_client.read_to_clean_eof().is_empty());
        drop(tcp_client);
        let mut json = Client::connect(harness.tcp_addr);
        json.send(br#"{"method":"connect","id":7,"params":{"uid":"ben"}}"#);
        let response = json.read_json();
        assert_eq!((&response["id"], &response["error"]["code"]), (&7.into(), &15.into()));
        assert!(json.read_to_clean_eof().is_empty());
        drop(json);
        let mut ws_client = Client::connect(harness.ws_addr);
        ws_client.send(UPGRADE_REQUEST);
        assert!(ws_client.read_to_clean_eof().starts_with(b"HTTP/1.1 503 "));
        drop(ws_client);
        harness.wait_until(|| refused_count() == 3 && harness.metrics.conns.get() == 1);

        // However many clients come, the remaining descriptors are kept for the node, and connected clients are still
        // served.
        let excess_clients: Vec<_> = (0..20).map(|_| Client::connect(harness.tcp_addr)).collect();
        harness.wait_until(|| refused_count() + u64::try_from(harness.metrics.conns.get()).unwrap() == 3 + 1 + 20);
        let reserved = FD_LIMIT - client_fd_limit(FD_LIMIT);
        let node_files: Vec<_> = (0..reserved / 8).map(|_| File::open("/dev/null").unwrap()).collect();
        connected.send(&[0x70]);
        assert_eq!(connected.read_frame(), [0x80]);
        drop((node_files, excess_clients));
        harness.wait_until(|| harness.metrics.conns.get() == 1);
        fill_fds(&mut files, FD_LIMIT - reserved / 2);
        let mut last = Client::connect(harness.tcp_addr);
        assert!(last.read_to_end().is_empty(), "the connection is closed at once, without a response");
        drop(last);
        assert_eq!(harness.metrics.accept_errors.get(), 0);

        // A client that leaves frees a descriptor.
        drop(files);
        let mut client = Client::connect(harness.tcp_addr);
        client.send(&connect_frame("ben"));
        harness.accept_login(&harness.next_login());
        assert_eq!(client.read_frame()[0] >> 4, 2);
        harness.stop();
    }
}
