//! Tests the simulated disks and networks on which the storms inject their faults.
#![expect(clippy::unwrap_used, reason = "helpers of tests: a failure here is a failure of the test")]

use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;

use wk_testkit::disk::SimulatedDisk;
use wk_testkit::network::Network;

/// True when `to` refuses a connection within `timeout_s` (bash exits with 1). A refusal proves that packets pass
/// in both directions.
fn probe(network: &Network, from: u8, to: Ipv4Addr, timeout_s: &str) -> bool {
    let mut command = network.machine(from).command(Path::new("timeout"));
    command.args([timeout_s, "bash", "-c", &format!("exec 3<>/dev/tcp/{to}/9")]);
    command.stderr(std::process::Stdio::null()).status().unwrap().code() == Some(1)
}

/// Waits long enough for TCP's retries after 1, 3, 7 and 15 s, because packets are lost for a moment after a cable
/// is plugged in.
fn is_reachable(network: &Network, from: u8, to: Ipv4Addr) -> bool {
    probe(network, from, to, "20")
}

fn is_unreachable(network: &Network, from: u8, to: Ipv4Addr) -> bool {
    !probe(network, from, to, "1")
}

#[tokio::test]
async fn slow_link_delays_packets_until_it_is_dropped() {
    if !nix::unistd::geteuid().is_root() {
        return wk_testkit::skip("networks need root");
    }
    let network = Network::new(2).unwrap();
    let link = network.slow_link([1, 2], Duration::from_millis(1_200)).await.unwrap();
    let second_ip = network.machine(2).ip;
    assert!(is_reachable(&network, 1, second_ip));
    assert!(is_unreachable(&network, 1, second_ip));
    drop(link);
    wk_testkit::wait_until("a fast link", async || Ok(probe(&network, 1, second_ip, "1").then_some(()))).await.unwrap();
}

#[test]
fn link_down_and_one_way_partition_block_traffic() {
    if !nix::unistd::geteuid().is_root() {
        return wk_testkit::skip("networks need root");
    }
    let network = Network::new(2).unwrap();
    let first_ip = network.machine(1).ip;
    let second_ip = network.machine(2).ip;
    let host_ip = network.host_ip();
    assert!(is_reachable(&network, 1, second_ip));
    assert!(is_reachable(&network, 2, first_ip));
    assert!(is_reachable(&network, 1, host_ip));
    network.set_link_up(1, false).unwrap();
    assert!(is_unreachable(&network, 1, host_ip));
    assert!(is_unreachable(&network, 2, first_ip));
    assert!(is_reachable(&network, 2, host_ip));
    network.set_link_up(1, true).unwrap();
    assert!(is_reachable(&network, 1, host_ip));
    assert!(is_reachable(&network, 2, first_ip));
    network.set_reachable(2, 1, false).unwrap();
    assert!(is_unreachable(&network, 1, second_ip));
    assert!(is_reachable(&network, 1, host_ip));
    network.set_reachable(2, 1, true).unwrap();
    assert!(is_reachable(&network, 1, second_ip));
}

#[test]
fn power_cut_drops_unsynced_data_and_snapshot_restores() {
    if !nix::unistd::geteuid().is_root() {
        return wk_testkit::skip("disks need root");
    }
    let dir = tempfile::tempdir().unwrap();
    let disk = SimulatedDisk::new(&dir.path().join("disk")).unwrap();
    let synced = disk.mount_point().join("synced");
    let unsynced = disk.mount_point().join("other");
    std::fs::write(&synced, "here").unwrap();
    disk.sync().unwrap();
    std::fs::write(&unsynced, "gone").unwrap();
    disk.cut_power().unwrap();
    assert_eq!(std::fs::read_to_string(&synced).unwrap(), "here");
    assert!(!unsynced.exists());
    disk.save_snapshot().unwrap();
    std::fs::write(&synced, "newer").unwrap();
    disk.sync().unwrap();
    disk.restore_snapshot().unwrap();
    assert_eq!(std::fs::read_to_string(&synced).unwrap(), "here");
}
