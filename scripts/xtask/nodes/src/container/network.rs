//! Network of the containers, as Docker creates it: a bridge on this machine, and for each container a network
//! namespace with its own address.

use std::net::Ipv4Addr;
use std::process::Command;
use std::sync::Arc;

use xtask::steps::run_quiet;

/// A bridge. It is removed on drop.
#[derive(Debug)]
pub(crate) struct Bridge {
    name: String,
    /// Address of the /28 network.
    subnet: u32,
}

/// Network namespace of one container. It is removed on drop.
#[derive(Debug)]
pub(crate) struct Network {
    name: String,
    /// Address of the container.
    pub(crate) address: Ipv4Addr,
    /// Dropped last.
    _bridge: Arc<Bridge>,
}

impl Bridge {
    /// Creates the bridge. Its name and addresses depend on the pid of this process, so that parallel runs do not
    /// conflict.
    pub(crate) fn new() -> anyhow::Result<Arc<Self>> {
        let pid = std::process::id();
        // Sixteen addresses from the first half of the block for device tests (RFC 2544): network, containers, this
        // machine, broadcast.
        let subnet = u32::from(Ipv4Addr::new(198, 18, 0, 0)) | (pid % (1 << 12) * 16);
        let bridge = Self { name: format!("wk{pid}"), subnet };
        let (name, host_address) = (&bridge.name, bridge.address(14));
        ip(&format!("link add {name} type bridge"))?;
        ip(&format!("address add {host_address}/28 dev {name}"))?;
        ip(&format!("link set {name} up"))?;
        Ok(Arc::new(bridge))
    }

    /// Address of container `number`, from 1 to 13.
    pub(crate) fn address(&self, number: u8) -> Ipv4Addr {
        Ipv4Addr::from(self.subnet | u32::from(number))
    }
}

impl Network {
    /// Connects container `number` to the bridge.
    pub(crate) fn join(bridge: &Arc<Bridge>, number: u8) -> anyhow::Result<Self> {
        let bridge_name = &bridge.name;
        let name = format!("{}n{number}", bridge.name);
        let address = bridge.address(number);
        let network = Self { name: name.clone(), address, _bridge: Arc::clone(bridge) };
        ip(&format!("netns add {name}"))?;
        ip(&format!("link add {name} type veth peer name eth0 netns {name}"))?;
        ip(&format!("link set {name} master {bridge_name} up"))?;
        ip(&format!("-n {name} address add {address}/28 dev eth0"))?;
        ip(&format!("-n {name} link set eth0 up"))?;
        ip(&format!("-n {name} link set lo up"))?;
        Ok(network)
    }

    /// Path of the namespace.
    pub(crate) fn path(&self) -> String {
        format!("/run/netns/{}", self.name)
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        // Delete the link explicitly. It would also disappear with its namespace, but only after a delay.
        drop(ip(&format!("link delete {}", self.name)));
        drop(ip(&format!("netns delete {}", self.name)));
    }
}

impl Drop for Bridge {
    fn drop(&mut self) {
        drop(ip(&format!("link delete {}", self.name)));
    }
}

fn ip(args: &str) -> anyhow::Result<()> {
    run_quiet(Command::new("ip").args(args.split(' ')))
}
