//! Tests a gateway that has used up its file descriptors for clients.

use std::fs::File;
use std::os::fd::AsRawFd;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use wk_config::Reactor;
use wk_gateway::exchange::CloseReason;
use wk_types::Reason;
use wk_types::limits::files_for_clients;

use crate::alone::alone;
use crate::client::{Client, UPGRADE, connect_frame};
use crate::rig::{Rig, settings};

on_both! {
    a_full_gateway_refuses_clients_and_keeps_room_for_its_node,
}

const FILES: u64 = 400;

/// Opens files until all descriptors below this number are in use.
fn fill(files: &mut Vec<File>, below: u64) {
    while files.last().is_none_or(|file| file.as_raw_fd().cast_unsigned() < u32::try_from(below).unwrap() - 1) {
        files.push(File::open("/dev/null").unwrap());
    }
}

fn a_full_gateway_refuses_clients_and_keeps_room_for_its_node(on: Reactor) {
    if !alone("full::a_full_gateway_refuses_clients_and_keeps_room_for_its_node", on) {
        return;
    }
    setrlimit(Resource::Nofile, Rlimit { current: Some(FILES), ..getrlimit(Resource::Nofile) }).unwrap();
    for reactors in [1, 2] {
        let rig = Rig::with(settings(on), reactors);
        let refused = || rig.metrics.closed.at(CloseReason::Full.index()).get();
        let mut inside = Client::connect(rig.tcp);
        inside.send(&connect_frame("ann"));
        rig.accept(&rig.login());
        inside.frame();

        let mut files = Vec::new();
        fill(&mut files, files_for_clients(FILES));
        // Each client gets the refusal in its own protocol.
        let mut tcp = Client::connect(rig.tcp);
        tcp.send(&connect_frame("ben"));
        let connack = tcp.frame();
        assert_eq!((connack[0] >> 4, connack.contains(&Reason::SYSTEM_ERROR.0)), (2, true), "{connack:?}");
        assert!(tcp.clean_rest().is_empty());
        drop(tcp);
        let mut json = Client::connect(rig.tcp);
        json.send(br#"{"method":"connect","id":7,"params":{"uid":"ben"}}"#);
        let answer = json.json();
        assert_eq!((&answer["id"], &answer["error"]["code"]), (&7.into(), &15.into()));
        assert!(json.clean_rest().is_empty());
        drop(json);
        let mut ws = Client::connect(rig.ws);
        ws.send(UPGRADE);
        assert!(ws.clean_rest().starts_with(b"HTTP/1.1 503 "));
        drop(ws);
        rig.until(|| refused() == 3 && rig.metrics.conns.get() == 1);

        // However many clients come, the remaining descriptors are kept for the node, and connected clients are still served.
        let crowd: Vec<_> = (0..20).map(|_| Client::connect(rig.tcp)).collect();
        rig.until(|| refused() + u64::try_from(rig.metrics.conns.get()).unwrap() == 3 + 1 + 20);
        let kept = FILES - files_for_clients(FILES);
        let own: Vec<_> = (0..kept / 8).map(|_| File::open("/dev/null").unwrap()).collect();
        inside.send(&[0x70]);
        assert_eq!(inside.frame(), [0x80]);
        drop((own, crowd));
        rig.until(|| rig.metrics.conns.get() == 1);
        fill(&mut files, FILES - kept / 2);
        let mut last = Client::connect(rig.tcp);
        assert!(last.rest().is_empty(), "no word, and no waiting");
        drop(last);
        assert_eq!(rig.metrics.accept_errors.get(), 0);

        // A client that leaves makes room.
        drop(files);
        let mut client = Client::connect(rig.tcp);
        client.send(&connect_frame("ben"));
        rig.accept(&rig.login());
        assert_eq!(client.frame()[0] >> 4, 2);
        rig.stop();
    }
}
