//! Tests the limits for input and output.

use std::sync::atomic::Ordering;

use wk_config::Reactor;
use wk_gateway::config::Settings;
use wk_gateway::limits::INPUT_TOTAL_BYTES_MAX;
use wk_gateway::messages::{CloseReason, Event};
use wk_gateway::reactor::Command;

use crate::client::{Client, connect_frame, send_frame};
use crate::harness::{Harness, settings};

test_with_both_drivers! {
    slow_reader_is_closed_at_the_output_limit,
    total_output_limit_closes_only_slow_readers,
    active_reader_survives_output_eviction,
    input_limit_evicts_idle_client_not_active_sender,
    stalled_output_closes_client_despite_its_pings,
    sends_over_the_limit_wait_but_pings_do_not,
    send_over_the_byte_limit_is_forwarded_alone,
    parked_limit_pauses_reading_and_keeps_order,
    sends_wait_while_a_link_is_full,
    sends_proceed_with_one_leased_id_at_a_time,
    connections_per_address_are_bounded,
    inspect_reports_traffic_of_open_connections,
}

fn logged_in(harness: &Harness) -> (Client, wk_gateway::messages::Login) {
    let mut client = Client::connect(harness.tcp_addr);
    client.send(&connect_frame("ann"));
    let login = harness.next_login();
    harness.accept_login(&login);
    client.read_frame();
    (client, login)
}

fn slow_reader_is_closed_at_the_output_limit(driver: Reactor) {
    let harness = Harness::start(Settings { output_bytes_max: 256 << 10, ..settings(driver) });
    let (client, login) = logged_in(&harness);
    // The socket buffers of both sides take some megabytes before output waits in the gateway.
    for _ in 0..200 {
        harness.write(login.location, vec![0x50; 128 << 10]);
    }
    assert_eq!(harness.next_close_reason(), CloseReason::OutputFull);
    drop(client);
    harness.stop();
}

fn total_output_limit_closes_only_slow_readers(driver: Reactor) {
    let harness = Harness::start(Settings { output_total_bytes_max: 1 << 20, ..settings(driver) });
    let (slow, slow_login) = logged_in(&harness);
    let (mut healthy, healthy_login) = logged_in(&harness);
    // Exceed the total output limit, as if other connections had much unsent output.
    harness.shared.output_budget.add(2 << 20);
    for n in 0..100 {
        harness.write(healthy_login.location, &b"\x50\x03abc"[..]);
        assert_eq!(healthy.read_frame(), b"\x50\x03abc", "{n}");
    }
    for _ in 0..60 {
        harness.write(slow_login.location, vec![0x50; 128 << 10]);
    }
    assert_eq!(harness.next_close_reason(), CloseReason::OutputBudget);
    drop(slow);
    healthy.send(&[0x70]);
    assert_eq!(healthy.read_frame(), [0x80]);
    harness.shared.output_budget.sub(2 << 20);
    harness.stop();
}

/// Simulates large group messages. Each one is larger than the output that a connection may keep when the total limit
/// is exceeded.
fn active_reader_survives_output_eviction(driver: Reactor) {
    let harness =
        Harness::start(Settings { output_total_bytes_max: 4 << 20, output_bytes_max: 64 << 20, ..settings(driver) });
    let slow: Vec<_> = (0..4).map(|_| logged_in(&harness)).collect();
    let (mut reader, reader_login) = logged_in(&harness);
    let closed = || harness.metrics.closed.at(CloseReason::OutputBudget.index()).get();
    let message = vec![0x50; 75 << 10];
    let start = std::time::Instant::now();
    while closed() < slow.len() as u64 {
        for (_, login) in &slow {
            harness.write(login.location, message.clone());
        }
        harness.write(reader_login.location, message.clone());
        assert_eq!(reader.read_bytes(message.len()).len(), message.len());
        assert!(start.elapsed() < crate::harness::TIMEOUT);
    }
    reader.send(&[0x70]);
    assert_eq!(reader.read_frame(), [0x80]);
    harness.stop();
}

fn input_limit_evicts_idle_client_not_active_sender(driver: Reactor) {
    let harness = Harness::start(settings(driver));
    let (mut idle, _) = logged_in(&harness);
    let (mut sender, _) = logged_in(&harness);
    let half = 100 << 10;
    idle.send(&send_frame(1, &[b'x'; 200 << 10])[..half]);
    harness.wait_until(|| harness.shared.input_budget.used_bytes() >= half as u64);
    // Fill the input budget until only 2 KiB are left.
    let used_bytes = harness.shared.input_budget.used_bytes() + (2 << 10);
    harness.shared.input_budget.add(INPUT_TOTAL_BYTES_MAX.get() - usize::try_from(used_bytes).unwrap());
    let message = send_frame(1, &[b'y'; 8 << 10]);
    sender.send(&message[..6 << 10]);
    assert_eq!(harness.next_close_reason(), CloseReason::InputBudget);
    sender.send(&message[6 << 10..]);
    assert_eq!(harness.next_send().pending.client_seq, 1);
    harness.stop();
}

fn stalled_output_closes_client_despite_its_pings(driver: Reactor) {
    let harness = Harness::start(Settings { output_bytes_max: 64 << 20, stall_timeout_ms: 400, ..settings(driver) });
    let (mut slow, slow_login) = logged_in(&harness);
    let (mut reader, reader_login) = logged_in(&harness);
    let start = std::time::Instant::now();
    for _ in 0..100 {
        harness.write(slow_login.location, vec![0x50; 128 << 10]);
    }
    let closed = || harness.metrics.closed.at(CloseReason::OutputStalled.index()).get() > 0;
    while !closed() {
        // Both clients keep sending PINGs, but only one of them reads.
        drop(std::io::Write::write(&mut slow.socket, &[0x70]));
        reader.send(&[0x70]);
        assert_eq!(reader.read_frame(), [0x80]);
        harness.write(reader_login.location, vec![0x50; 1 << 10]);
        assert_eq!(reader.read_bytes(1 << 10).len(), 1 << 10);
        assert!(start.elapsed() < crate::harness::TIMEOUT);
    }
    assert_eq!(harness.next_close_reason(), CloseReason::OutputStalled);
    assert!(start.elapsed() >= std::time::Duration::from_millis(350), "{:?}", start.elapsed());
    reader.send(&[0x70]);
    assert_eq!(reader.read_frame(), [0x80]);
    drop(slow);
    harness.stop();
}

fn sends_over_the_limit_wait_but_pings_do_not(driver: Reactor) {
    let harness = Harness::start(Settings { pending_sends_max: 2, ..settings(driver) });
    let (mut client, _) = logged_in(&harness);
    let sends: Vec<u8> = (1..=5).flat_map(|n| send_frame(n, b"x")).collect();
    client.send(&[sends, vec![0x70]].concat());
    assert_eq!(client.read_frame(), [0x80]);
    let first = harness.next_send();
    let second = harness.next_send();
    assert_eq!([first.pending.client_seq, second.pending.client_seq], [1, 2]);
    assert!(harness.has_no_event(|e| matches!(e, Event::Send(_))));
    harness.write_sendack(&second);
    let third = harness.next_send();
    assert_eq!(third.pending.client_seq, 3);
    client.send(&send_frame(6, b"x"));
    harness.write_sendack(&first);
    harness.write_sendack(&third);
    let fourth = harness.next_send();
    let fifth = harness.next_send();
    harness.write_sendack(&fourth);
    harness.write_sendack(&fifth);
    assert_eq!(
        [fourth.pending.client_seq, fifth.pending.client_seq, harness.next_send().pending.client_seq],
        [4, 5, 6]
    );
    harness.wait_until(|| harness.metrics.sendack_seconds.get_sample_count() == 5);
    assert!((0.0..60.0).contains(&harness.metrics.sendack_seconds.get_sample_sum()), "times from SEND to SENDACK");
    harness.stop();
}

fn send_over_the_byte_limit_is_forwarded_alone(driver: Reactor) {
    let harness = Harness::start(Settings { pending_send_bytes_max: 1_000, ..settings(driver) });
    let (mut client, _) = logged_in(&harness);
    client.send(&[send_frame(1, &[0; 5_000]), send_frame(2, b"x"), vec![0x70]].concat());
    assert_eq!(client.read_frame(), [0x80]);
    let large = harness.next_send();
    assert!(harness.has_no_event(|e| matches!(e, Event::Send(_))));
    harness.write_sendack(&large);
    assert_eq!(harness.next_send().pending.client_seq, 2);
    harness.stop();
}

fn parked_limit_pauses_reading_and_keeps_order(driver: Reactor) {
    let harness = Harness::start(Settings { pending_sends_max: 4, parked_bytes_max: 16 << 10, ..settings(driver) });
    let (client, _) = logged_in(&harness);
    let mut writer = client.socket.try_clone().unwrap();
    let writer_thread = std::thread::spawn(move || {
        use std::io::Write;
        for n in 0..3_000 {
            writer.write_all(&send_frame(n, &[b'x'; 2_000])).unwrap();
        }
    });
    let first = harness.next_send();
    assert_eq!(first.pending.client_seq, 0);
    // No SEND is answered, and 6 MB are more than the gateway may buffer, so it must stop reading.
    let deadline = std::time::Instant::now() + crate::harness::TIMEOUT;
    while harness.metrics.reads_paused.get() == 0 {
        assert!(std::time::Instant::now() < deadline, "reading goes on");
        std::thread::yield_now();
    }
    harness.write_sendack(&first);
    for n in 1..3_000 {
        let send = harness.next_send();
        assert_eq!(send.pending.client_seq, n);
        harness.write_sendack(&send);
    }
    writer_thread.join().unwrap();
    harness.stop();
}

fn sends_wait_while_a_link_is_full(driver: Reactor) {
    let harness = Harness::start(settings(driver));
    harness.shared.hold_sends.store(true, Ordering::Relaxed);
    let (mut client, login) = logged_in(&harness);
    client.send(&[send_frame(1, b"x"), vec![0x70]].concat());
    assert_eq!(client.read_frame(), [0x80]);
    assert!(harness.has_no_event(|e| matches!(e, Event::Send(_))));
    harness.shared.hold_sends.store(false, Ordering::Relaxed);
    harness.post(login.location, Command::Resume);
    assert_eq!(harness.next_send().pending.client_seq, 1);
    harness.stop();
}

fn sends_proceed_with_one_leased_id_at_a_time(driver: Reactor) {
    let harness = Harness::without_id_lease(settings(driver));
    let (mut client, _) = logged_in(&harness);
    client.send(&[(1..=9).flat_map(|n| send_frame(n, b"x")).collect(), vec![0x70]].concat());
    assert_eq!(client.read_frame(), [0x80]);
    for n in 1..=9 {
        assert!(harness.has_no_event(|e| matches!(e, Event::Send(_))));
        harness.lease_one_id(n.into());
        assert_eq!(harness.next_send().pending.client_seq, n);
    }
    harness.stop();
}

fn connections_per_address_are_bounded(driver: Reactor) {
    let harness = Harness::start(Settings { conns_per_address_max: 1, ..settings(driver) });
    let (first, _) = logged_in(&harness);
    let mut second = Client::connect(harness.tcp_addr);
    assert!(second.read_to_end().is_empty());
    drop(first);
    assert_eq!(harness.next_close_reason(), CloseReason::PeerClosed);
    let (_third, _) = logged_in(&harness);
    harness.stop();
}

fn inspect_reports_traffic_of_open_connections(driver: Reactor) {
    let harness = Harness::start(settings(driver));
    let collect_stats = |from| {
        let (tx, rx) = tokio::sync::oneshot::channel();
        harness.reactors.sub_reactors[0].post_one(Command::CollectStats(from, tx));
        rx.blocking_recv().unwrap()
    };
    let (mut ann, ann_login) = logged_in(&harness);
    let (ben, ben_login) = logged_in(&harness);
    ann.send(&[send_frame(1, b"x"), vec![0x70]].concat());
    assert_eq!(ann.read_frame(), [0x80]);
    let batch = collect_stats(0);
    let message_counts: Vec<_> = batch.stats.iter().map(|stats| (stats.conn, stats.traffic.received.msgs)).collect();
    assert_eq!(
        (message_counts, batch.next_index),
        (vec![(ann_login.location.conn, 1), (ben_login.location.conn, 0)], None)
    );
    assert!(collect_stats(1_000).stats.is_empty());
    drop(ben);
    harness.next_close_reason();
    assert_eq!(collect_stats(0).stats.len(), 1);
    harness.stop();
}
