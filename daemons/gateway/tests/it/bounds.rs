//! Tests the limits for input and output.

use std::sync::atomic::Ordering;

use wk_config::Reactor;
use wk_gateway::config::Settings;
use wk_gateway::exchange::{CloseReason, Command, Event};
use wk_gateway::limits::INPUT_TOTAL_BYTES_MAX;

use crate::client::{Client, connect_frame, send_frame};
use crate::rig::{Rig, settings};

on_both! {
    a_slow_reader_is_closed_at_the_output_bound,
    too_much_output_in_all_closes_those_it_waits_for,
    a_client_that_reads_stays_while_others_do_not,
    a_client_that_sends_a_message_stays_while_others_hold_halves,
    output_that_stands_still_closes_whatever_else_comes,
    sends_over_the_bound_wait_and_pings_do_not,
    bytes_count_too_but_a_large_send_goes_alone,
    too_much_parked_stops_the_reading_and_all_arrive_in_order,
    without_ids_or_with_a_full_link_sends_wait,
    one_id_at_a_time_is_enough,
    connections_per_address_are_bounded,
    operators_see_what_connections_do,
}

fn logged_in(rig: &Rig) -> (Client, wk_gateway::exchange::Login) {
    let mut client = Client::connect(rig.tcp);
    client.send(&connect_frame("ann"));
    let login = rig.login();
    rig.accept(&login);
    client.frame();
    (client, login)
}

fn a_slow_reader_is_closed_at_the_output_bound(on: Reactor) {
    let rig = Rig::start(Settings { output_bytes_max: 256 << 10, ..settings(on) });
    let (client, login) = logged_in(&rig);
    // The socket buffers of both sides take some megabytes before output waits in the gateway.
    for _ in 0..200 {
        rig.write(login.at, vec![0x50; 128 << 10]);
    }
    assert_eq!(rig.closed_reason(), CloseReason::OutputFull);
    drop(client);
    rig.stop();
}

fn too_much_output_in_all_closes_those_it_waits_for(on: Reactor) {
    let rig = Rig::start(Settings { output_total_bytes_max: 1 << 20, ..settings(on) });
    let (slow, at_slow) = logged_in(&rig);
    let (mut healthy, at_healthy) = logged_in(&rig);
    // Exceed the total output limit, as if other connections had much unsent output.
    rig.shared.output.add(2 << 20);
    for n in 0..100 {
        rig.write(at_healthy.at, &b"\x50\x03abc"[..]);
        assert_eq!(healthy.frame(), b"\x50\x03abc", "{n}");
    }
    for _ in 0..60 {
        rig.write(at_slow.at, vec![0x50; 128 << 10]);
    }
    assert_eq!(rig.closed_reason(), CloseReason::OutputBudget);
    drop(slow);
    healthy.send(&[0x70]);
    assert_eq!(healthy.frame(), [0x80]);
    rig.shared.output.sub(2 << 20);
    rig.stop();
}

/// Simulates large group messages. Each one is larger than the output that a connection may keep when the total limit is exceeded.
fn a_client_that_reads_stays_while_others_do_not(on: Reactor) {
    let rig = Rig::start(Settings { output_total_bytes_max: 4 << 20, output_bytes_max: 64 << 20, ..settings(on) });
    let slow: Vec<_> = (0..4).map(|_| logged_in(&rig)).collect();
    let (mut reader, at_reader) = logged_in(&rig);
    let closed = || rig.metrics.closed.at(CloseReason::OutputBudget.index()).get();
    let message = vec![0x50; 75 << 10];
    let start = std::time::Instant::now();
    while closed() < slow.len() as u64 {
        for (_, login) in &slow {
            rig.write(login.at, message.clone());
        }
        rig.write(at_reader.at, message.clone());
        assert_eq!(reader.bytes(message.len()).len(), message.len());
        assert!(start.elapsed() < crate::rig::DEADLINE);
    }
    reader.send(&[0x70]);
    assert_eq!(reader.frame(), [0x80]);
    rig.stop();
}

fn a_client_that_sends_a_message_stays_while_others_hold_halves(on: Reactor) {
    let rig = Rig::start(settings(on));
    let ((mut idle, _), (mut sender, _)) = (logged_in(&rig), logged_in(&rig));
    let half = 100 << 10;
    idle.send(&send_frame(1, &[b'x'; 200 << 10])[..half]);
    rig.until(|| rig.shared.input.get() >= half as u64);
    // Fill the input budget until only 2 KiB are left.
    let held = rig.shared.input.get() + (2 << 10);
    rig.shared.input.add(usize::try_from(INPUT_TOTAL_BYTES_MAX - held).unwrap());
    let message = send_frame(1, &[b'y'; 8 << 10]);
    sender.send(&message[..6 << 10]);
    assert_eq!(rig.closed_reason(), CloseReason::InputBudget);
    sender.send(&message[6 << 10..]);
    assert_eq!(rig.send().sent.client_seq, 1);
    rig.stop();
}

fn output_that_stands_still_closes_whatever_else_comes(on: Reactor) {
    let rig = Rig::start(Settings { output_bytes_max: 64 << 20, stall_ms: 400, ..settings(on) });
    let (mut slow, at_slow) = logged_in(&rig);
    let (mut reader, at_reader) = logged_in(&rig);
    let start = std::time::Instant::now();
    for _ in 0..100 {
        rig.write(at_slow.at, vec![0x50; 128 << 10]);
    }
    let closed = || rig.metrics.closed.at(CloseReason::OutputStalled.index()).get() > 0;
    while !closed() {
        // Both clients keep sending PINGs, but only one of them reads.
        drop(std::io::Write::write(&mut slow.socket, &[0x70]));
        reader.send(&[0x70]);
        assert_eq!(reader.frame(), [0x80]);
        rig.write(at_reader.at, vec![0x50; 1 << 10]);
        assert_eq!(reader.bytes(1 << 10).len(), 1 << 10);
        assert!(start.elapsed() < crate::rig::DEADLINE);
    }
    assert_eq!(rig.closed_reason(), CloseReason::OutputStalled);
    assert!(start.elapsed() >= std::time::Duration::from_millis(350), "{:?}", start.elapsed());
    reader.send(&[0x70]);
    assert_eq!(reader.frame(), [0x80]);
    drop(slow);
    rig.stop();
}

fn sends_over_the_bound_wait_and_pings_do_not(on: Reactor) {
    let rig = Rig::start(Settings { sends_open_max: 2, ..settings(on) });
    let (mut client, _) = logged_in(&rig);
    let sends: Vec<u8> = (1..=5).flat_map(|n| send_frame(n, b"x")).collect();
    client.send(&[sends, vec![0x70]].concat());
    assert_eq!(client.frame(), [0x80]);
    let (first, second) = (rig.send(), rig.send());
    assert_eq!([first.sent.client_seq, second.sent.client_seq], [1, 2]);
    assert!(rig.none(|e| matches!(e, Event::Send(_))));
    rig.sendack(&second);
    let third = rig.send();
    assert_eq!(third.sent.client_seq, 3);
    client.send(&send_frame(6, b"x"));
    rig.sendack(&first);
    rig.sendack(&third);
    let (fourth, fifth) = (rig.send(), rig.send());
    rig.sendack(&fourth);
    rig.sendack(&fifth);
    assert_eq!([fourth.sent.client_seq, fifth.sent.client_seq, rig.send().sent.client_seq], [4, 5, 6]);
    rig.until(|| rig.metrics.sendack_seconds.get_sample_count() == 5);
    assert!((0.0..60.0).contains(&rig.metrics.sendack_seconds.get_sample_sum()), "times from SEND to SENDACK");
    rig.stop();
}

fn bytes_count_too_but_a_large_send_goes_alone(on: Reactor) {
    let rig = Rig::start(Settings { sends_open_bytes_max: 1_000, ..settings(on) });
    let (mut client, _) = logged_in(&rig);
    client.send(&[send_frame(1, &[0; 5_000]), send_frame(2, b"x"), vec![0x70]].concat());
    assert_eq!(client.frame(), [0x80]);
    let large = rig.send();
    assert!(rig.none(|e| matches!(e, Event::Send(_))));
    rig.sendack(&large);
    assert_eq!(rig.send().sent.client_seq, 2);
    rig.stop();
}

fn too_much_parked_stops_the_reading_and_all_arrive_in_order(on: Reactor) {
    let rig = Rig::start(Settings { sends_open_max: 4, parked_bytes_max: 16 << 10, ..settings(on) });
    let (client, _) = logged_in(&rig);
    let mut writer = client.socket.try_clone().unwrap();
    let writing = std::thread::spawn(move || {
        use std::io::Write;
        for n in 0..3_000 {
            writer.write_all(&send_frame(n, &[b'x'; 2_000])).unwrap();
        }
    });
    let first = rig.send();
    assert_eq!(first.sent.client_seq, 0);
    // No SEND is answered, and 6 MB are more than the gateway may buffer, so it must stop reading.
    let until = std::time::Instant::now() + crate::rig::DEADLINE;
    while rig.metrics.reads_paused.get() == 0 {
        assert!(std::time::Instant::now() < until, "reading goes on");
        std::thread::yield_now();
    }
    rig.sendack(&first);
    for n in 1..3_000 {
        let send = rig.send();
        assert_eq!(send.sent.client_seq, n);
        rig.sendack(&send);
    }
    writing.join().unwrap();
    rig.stop();
}

fn without_ids_or_with_a_full_link_sends_wait(on: Reactor) {
    let rig = Rig::start(settings(on));
    rig.shared.hold.store(true, Ordering::Relaxed);
    let (mut client, login) = logged_in(&rig);
    client.send(&[send_frame(1, b"x"), vec![0x70]].concat());
    assert_eq!(client.frame(), [0x80]);
    assert!(rig.none(|e| matches!(e, Event::Send(_))));
    rig.shared.hold.store(false, Ordering::Relaxed);
    rig.post(login.at, Command::Resume);
    assert_eq!(rig.send().sent.client_seq, 1);
    rig.stop();
}

fn one_id_at_a_time_is_enough(on: Reactor) {
    let rig = Rig::bare(settings(on));
    let (mut client, _) = logged_in(&rig);
    client.send(&[(1..=9).flat_map(|n| send_frame(n, b"x")).collect(), vec![0x70]].concat());
    assert_eq!(client.frame(), [0x80]);
    for n in 1..=9 {
        assert!(rig.none(|e| matches!(e, Event::Send(_))));
        rig.lease_one(n.into());
        assert_eq!(rig.send().sent.client_seq, n);
    }
    rig.stop();
}

fn connections_per_address_are_bounded(on: Reactor) {
    let rig = Rig::start(Settings { per_address_max: 1, ..settings(on) });
    let (first, _) = logged_in(&rig);
    let mut second = Client::connect(rig.tcp);
    assert!(second.rest().is_empty());
    drop(first);
    assert_eq!(rig.closed_reason(), CloseReason::Peer);
    let (_third, _) = logged_in(&rig);
    rig.stop();
}

fn operators_see_what_connections_do(on: Reactor) {
    let rig = Rig::start(settings(on));
    let inspect = |from| {
        let (tell, told) = tokio::sync::oneshot::channel();
        rig.reactors.subs[0].post_one(Command::Inspect(from, tell));
        told.blocking_recv().unwrap()
    };
    let (mut ann, at_ann) = logged_in(&rig);
    let (ben, at_ben) = logged_in(&rig);
    ann.send(&[send_frame(1, b"x"), vec![0x70]].concat());
    assert_eq!(ann.frame(), [0x80]);
    let part = inspect(0);
    let sent: Vec<_> = part.seen.iter().map(|seen| (seen.conn, seen.traffic.received.msgs)).collect();
    assert_eq!((sent, part.next), (vec![(at_ann.at.conn, 1), (at_ben.at.conn, 0)], None));
    assert!(inspect(1_000).seen.is_empty());
    drop(ben);
    rig.closed_reason();
    assert_eq!(inspect(0).seen.len(), 1);
    rig.stop();
}
