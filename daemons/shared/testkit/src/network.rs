//! Simulates several machines with network namespaces on a bridge, whose cables can be pulled or made slow. Needs
//! root.

use std::net::Ipv4Addr;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::Context;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;

/// Largest number of machines in a network. Addresses have four bits for them.
pub const MACHINES_MAX: u8 = 13;
/// Last part of the address of the host.
const HOST_ADDRESS_SUFFIX: u8 = 14;
/// Hardware address that no machine has.
const BLACKHOLE_MAC: &str = "02:00:00:00:00:99";
const SLOW_LINK_MAC: &str = "02:00:00:00:00:98";

/// A bridge with its machines. Dropping it removes them.
#[derive(Debug)]
pub struct Network {
    name: String,
    /// Network part of the addresses. The last four bits are 0.
    subnet: u32,
    machine_count: u8,
}

/// A machine of a network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Machine {
    /// IP address.
    pub ip: Ipv4Addr,
    /// File of the network namespace.
    pub namespace: PathBuf,
    /// Replacement for `/etc/hosts`. `None`: the file of the host is used.
    pub hosts_file: Option<PathBuf>,
}

/// Delays the packets between two machines until it is dropped.
#[derive(Debug)]
pub struct SlowLink(Child);

impl Drop for SlowLink {
    fn drop(&mut self) {
        // The devices and their routes end with the processes. An error means that they have ended already.
        i32::try_from(self.0.id()).ok().and_then(|group| killpg(Pid::from_raw(group), Signal::SIGKILL).ok());
        drop(self.0.wait());
    }
}

impl Machine {
    /// Creates a command that runs on the machine. Its process id is that of the program, because every wrapper ends
    /// with an `exec`.
    pub fn command(&self, program: &Path) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", self.namespace.display()));
        if let Some(hosts_file) = &self.hosts_file {
            command
                .args(["unshare", "--mount", "sh", "-c", "mount --bind \"$0\" /etc/hosts && exec \"$@\""])
                .arg(hosts_file);
        }
        command.arg(program);
        command
    }
}

impl Network {
    /// Creates a network with this number of machines. Name and addresses are derived from the process id, so that
    /// parallel runs do not conflict.
    ///
    /// # Errors
    /// Not root, or `ip` (Debian package iproute2) is missing.
    pub fn new(machine_count: u8) -> anyhow::Result<Self> {
        anyhow::ensure!(machine_count <= MACHINES_MAX, "at most {MACHINES_MAX} machines");
        let pid = std::process::id();
        // Addresses from the block for benchmarks (RFC 2544).
        let subnet = u32::from(Ipv4Addr::new(198, 19, 0, 0)) | (pid % (1 << 12) * 16);
        let network = Self { name: format!("wk{pid}"), subnet, machine_count };
        let name = &network.name;
        let host_ip = network.host_ip();
        run_ip(&format!("link add {name} type bridge"))?;
        run_ip(&format!("address add {host_ip}/28 dev {name}"))?;
        run_ip(&format!("link set {name} up"))?;
        for number in 1..=machine_count {
            let namespace = format!("{name}n{number}");
            let address = network.address(number);
            run_ip(&format!("netns add {namespace}"))?;
            run_ip(&format!("link add {name}v{number} type veth peer name eth0 netns {namespace}"))?;
            run_ip(&format!("link set {name}v{number} master {name} up"))?;
            run_ip(&format!("-n {namespace} address add {address}/28 dev eth0"))?;
            run_ip(&format!("-n {namespace} link set eth0 up"))?;
            run_ip(&format!("-n {namespace} link set lo up"))?;
        }
        Ok(network)
    }

    /// Returns the address at which the machines reach the host.
    pub fn host_ip(&self) -> Ipv4Addr {
        self.address(HOST_ADDRESS_SUFFIX)
    }

    /// Returns a machine. Numbers start at 1.
    pub fn machine(&self, number: u8) -> Machine {
        Machine {
            ip: self.address(number),
            namespace: PathBuf::from(format!("/run/netns/{}n{number}", self.name)),
            hosts_file: None,
        }
    }

    /// Pulls the cable of a machine, or plugs it in again. Open connections survive a short interruption.
    ///
    /// # Errors
    /// `ip` has failed.
    pub fn set_link_up(&self, number: u8, is_up: bool) -> anyhow::Result<()> {
        run_ip(&format!("link set {}v{number} {}", self.name, if is_up { "up" } else { "down" }))
    }

    /// With `is_reachable` = false, blocks packets from machine `from` to machine `to`; with true, lets them through
    /// again. The other direction is not affected.
    ///
    /// # Errors
    /// `ip` has failed.
    pub fn set_reachable(&self, to: u8, from: u8, is_reachable: bool) -> anyhow::Result<()> {
        let namespace = format!("{}n{from}", self.name);
        let address = self.address(to);
        // The entry may not exist, depending on earlier packets.
        drop(run_ip(&format!("-n {namespace} neighbour delete {address} dev eth0")));
        if is_reachable {
            Ok(())
        } else {
            run_ip(&format!("-n {namespace} neighbour replace {address} lladdr {BLACKHOLE_MAC} dev eth0 nud permanent"))
        }
    }

    /// Lets a machine drop the packets that open a connection to this port, like a wrong firewall rule. Open
    /// connections continue.
    ///
    /// # Errors
    /// `nft` (Debian package nftables) has failed.
    pub fn block_new_connections(&self, number: u8, port: u16) -> anyhow::Result<()> {
        self.run_nft(number, "add table inet faults")?;
        self.run_nft(number, "add chain inet faults input { type filter hook input priority 0 ; }")?;
        self.run_nft(number, &format!("add rule inet faults input tcp dport {port} tcp flags & (syn|ack) == syn drop"))
    }

    /// Removes the firewall rules of all machines.
    ///
    /// # Errors
    /// `nft` has failed.
    pub fn clear_firewalls(&self) -> anyhow::Result<()> {
        (1..=self.machine_count).try_for_each(|number| self.run_nft(number, "flush ruleset"))
    }

    fn run_nft(&self, number: u8, args: &str) -> anyhow::Result<()> {
        run_ip(&format!("netns exec {}n{number} nft {args}", self.name))
    }

    /// Routes the packets between two machines through a cable with this round-trip time. Open connections continue.
    /// The delay is made by a program, because many kernels lack netem.
    ///
    /// # Errors
    /// `ip` has failed, or the Debian package vde2 is missing.
    pub async fn slow_link(&self, [one, other]: [u8; 2], round_trip: Duration) -> anyhow::Result<SlowLink> {
        let device = |from: u8, to: u8| format!("{}d{from:x}{to:x}", self.name);
        let first = device(one, other);
        let second = device(other, one);
        let delay_ms = round_trip.as_millis() / 2;
        let pipeline = format!("vde_plug tap://{first} = wirefilter -d {delay_ms} = vde_plug tap://{second}");
        let mut command = Command::new("dpipe");
        command.args(pipeline.split(' ')).process_group(0).stdin(Stdio::null()).stderr(Stdio::null());
        let link = SlowLink(command.spawn().context("run dpipe (Debian package vde2)")?);
        for (from, to) in [(one, other), (other, one)] {
            let namespace = format!("{}n{from}", self.name);
            let device = device(from, to);
            let move_device = async || Ok(run_ip(&format!("link set {device} netns {namespace}")).ok());
            crate::wait_until("a tap device", move_device).await?;
            // ARP would delay the first packets by a further round trip. Without it, both ends need the same address.
            run_ip(&format!("-n {namespace} link set {device} address {SLOW_LINK_MAC} arp off up"))?;
        }
        for (from, to) in [(one, other), (other, one)] {
            let source = self.address(from);
            let target = self.address(to);
            let device = device(from, to);
            run_ip(&format!("-n {}n{from} route add {target} dev {device} src {source}", self.name))?;
        }
        Ok(link)
    }

    /// Limits the cable of every machine in both directions. Packets wait for at most `queue`, and further ones are
    /// dropped. New connections use CUBIC, the default of Linux, which fills such a queue.
    ///
    /// # Errors
    /// `ip` or `tc` has failed.
    pub fn limit_bandwidth(&self, mbit_per_s: u32, queue: Duration) -> anyhow::Result<()> {
        let name = &self.name;
        let subnet = Ipv4Addr::from(self.subnet);
        let limit = format!("root tbf rate {mbit_per_s}mbit burst 64k latency {}ms", queue.as_millis());
        for number in 1..=self.machine_count {
            run_iproute("tc", &format!("qdisc replace dev {name}v{number} {limit}"))?;
            run_iproute("tc", &format!("-n {name}n{number} qdisc replace dev eth0 {limit}"))?;
            run_ip(&format!("-n {name}n{number} route replace {subnet}/28 dev eth0 congctl cubic"))?;
        }
        Ok(())
    }

    fn address(&self, number: u8) -> Ipv4Addr {
        Ipv4Addr::from(self.subnet | u32::from(number))
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for number in 1..=self.machine_count {
            // Deleting the namespace would also remove the interface, but only after a delay.
            drop(run_ip(&format!("link delete {}v{number}", self.name)));
            drop(run_ip(&format!("netns delete {}n{number}", self.name)));
        }
        drop(run_ip(&format!("link delete {}", self.name)));
    }
}

fn run_ip(args: &str) -> anyhow::Result<()> {
    run_iproute("ip", args)
}

fn run_iproute(program: &str, args: &str) -> anyhow::Result<()> {
    let output = Command::new(program).args(args.split(' ')).output();
    let output = output.with_context(|| format!("run {program} (Debian package iproute2)"))?;
    anyhow::ensure!(output.status.success(), "{program} {args}: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}
