//! Simulates several machines with network namespaces on a bridge, whose cables can be pulled. Needs root.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;

/// Largest number of machines in a network. Addresses have four bits for them.
pub const MACHINES_MAX: u8 = 13;
/// Last part of the address of the host.
const HERE: u8 = 14;
/// Hardware address that no machine has.
const NOWHERE: &str = "02:00:00:00:00:99";

/// A bridge with its machines. Dropping it removes them.
#[derive(Debug)]
pub struct Network {
    name: String,
    /// Network part of the addresses. The last four bits are 0.
    net: u32,
    machines: u8,
}

/// A machine of a network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Machine {
    /// IP address.
    pub ip: Ipv4Addr,
    /// File of the network namespace.
    pub namespace: PathBuf,
    /// Replacement for `/etc/hosts`. `None`: the file of the host is used.
    pub hosts: Option<PathBuf>,
}

impl Machine {
    /// Creates a command that runs on the machine. Its process id is that of the program, because every wrapper ends with an `exec`.
    pub fn command(&self, program: &Path) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", self.namespace.display()));
        if let Some(hosts) = &self.hosts {
            command.args(["unshare", "--mount", "sh", "-c", "mount --bind \"$0\" /etc/hosts && exec \"$@\""]).arg(hosts);
        }
        command.arg(program);
        command
    }
}

impl Network {
    /// Creates a network with this number of machines. Name and addresses are derived from the process id, so that parallel runs do not conflict.
    ///
    /// # Errors
    /// Not root, or `ip` (Debian package iproute2) is missing.
    pub fn new(machines: u8) -> anyhow::Result<Self> {
        anyhow::ensure!(machines <= MACHINES_MAX, "at most {MACHINES_MAX} machines");
        let process = std::process::id();
        // The second half of the block for benchmarks (RFC 2544). Containers use the first half.
        let net = u32::from(Ipv4Addr::new(198, 19, 0, 0)) | (process % (1 << 12) * 16);
        let network = Self { name: format!("wk{process}"), net, machines };
        let (name, here) = (&network.name, network.here());
        ip(&format!("link add {name} type bridge"))?;
        ip(&format!("address add {here}/28 dev {name}"))?;
        ip(&format!("link set {name} up"))?;
        for number in 1..=machines {
            let (space, address) = (format!("{name}n{number}"), network.address(number));
            ip(&format!("netns add {space}"))?;
            ip(&format!("link add {name}v{number} type veth peer name eth0 netns {space}"))?;
            ip(&format!("link set {name}v{number} master {name} up"))?;
            ip(&format!("-n {space} address add {address}/28 dev eth0"))?;
            ip(&format!("-n {space} link set eth0 up"))?;
            ip(&format!("-n {space} link set lo up"))?;
        }
        Ok(network)
    }

    /// Returns the address at which the machines reach the host.
    pub fn here(&self) -> Ipv4Addr {
        self.address(HERE)
    }

    /// Returns a machine. Numbers start at 1.
    pub fn machine(&self, number: u8) -> Machine {
        Machine { ip: self.address(number), namespace: PathBuf::from(format!("/run/netns/{}n{number}", self.name)), hosts: None }
    }

    /// Pulls the cable of a machine, or plugs it in again. Open connections survive a short interruption.
    ///
    /// # Errors
    /// `ip` has failed.
    pub fn plug(&self, number: u8, connected: bool) -> anyhow::Result<()> {
        ip(&format!("link set {}v{number} {}", self.name, if connected { "up" } else { "down" }))
    }

    /// With `heard` = false, blocks packets from machine `from` to machine `to`; with true, lets them through again.
    /// The other direction is not affected.
    ///
    /// # Errors
    /// `ip` has failed.
    pub fn hears(&self, to: u8, from: u8, heard: bool) -> anyhow::Result<()> {
        let (space, address) = (format!("{}n{from}", self.name), self.address(to));
        // The entry may not exist, depending on earlier packets.
        drop(ip(&format!("-n {space} neighbour delete {address} dev eth0")));
        if heard { Ok(()) } else { ip(&format!("-n {space} neighbour replace {address} lladdr {NOWHERE} dev eth0 nud permanent")) }
    }

    fn address(&self, number: u8) -> Ipv4Addr {
        Ipv4Addr::from(self.net | u32::from(number))
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for number in 1..=self.machines {
            // Deleting the namespace would also remove the interface, but only after a delay.
            drop(ip(&format!("link delete {}v{number}", self.name)));
            drop(ip(&format!("netns delete {}n{number}", self.name)));
        }
        drop(ip(&format!("link delete {}", self.name)));
    }
}

fn ip(line: &str) -> anyhow::Result<()> {
    let done = Command::new("ip").args(line.split(' ')).output().context("run ip (Debian package iproute2)")?;
    anyhow::ensure!(done.status.success(), "ip {line}: {}", String::from_utf8_lossy(&done.stderr).trim());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// True when `to` refuses a connection within `seconds` (bash exits with 1). A refusal proves that packets pass in both directions.
    fn answered(network: &Network, from: u8, to: Ipv4Addr, seconds: &str) -> bool {
        let mut asks = network.machine(from).command(Path::new("timeout"));
        asks.args([seconds, "bash", "-c", &format!("exec 3<>/dev/tcp/{to}/9")]);
        asks.stderr(std::process::Stdio::null()).status().unwrap().code() == Some(1)
    }

    /// Waits long enough for TCP's retries after 1, 3, 7 and 15 s, because packets are lost for a moment after a cable is plugged in.
    fn reaches(network: &Network, from: u8, to: Ipv4Addr) -> bool {
        answered(network, from, to, "20")
    }

    fn misses(network: &Network, from: u8, to: Ipv4Addr) -> bool {
        !answered(network, from, to, "1")
    }

    #[test]
    fn cables_are_pulled_and_put_back() {
        if !nix::unistd::geteuid().is_root() {
            return crate::skip("networks need root");
        }
        let network = Network::new(2).unwrap();
        let one = network.machine(1).ip;
        let two = network.machine(2).ip;
        let here = network.here();
        assert!(reaches(&network, 1, two) && reaches(&network, 2, one) && reaches(&network, 1, here));
        network.plug(1, false).unwrap();
        assert!(misses(&network, 1, here) && misses(&network, 2, one) && reaches(&network, 2, here));
        network.plug(1, true).unwrap();
        assert!(reaches(&network, 1, here) && reaches(&network, 2, one));
        network.hears(2, 1, false).unwrap();
        assert!(misses(&network, 1, two) && reaches(&network, 1, here));
        network.hears(2, 1, true).unwrap();
        assert!(reaches(&network, 1, two));
    }
}
