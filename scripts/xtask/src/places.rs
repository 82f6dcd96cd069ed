//! Tests all ways to install and start a node: from source on a bare machine, from the folder of `cargo install`, and from the files of a
//! release (package, archive, container image). Each time, two users of the published JavaScript client chat with each other.
//!
//! The programs are built only once, by `scripts/up` in the first test. The development profile is enough, because speed is not tested.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};

use crate::build::{Profile, folder};
use crate::container::{Image, Node, Setup};
use crate::debian::{self, BARE};
use crate::steps::{Steps, quiet};
use crate::workspace::root;
use crate::{deb, e2e, release};

mod machine;

use machine::{Bind, Machine};

/// Checks the files of a release, installs the package with its dependencies, and starts the node as its own user, without systemd.
const PACKAGE: &str = "export DEBIAN_FRONTEND=noninteractive
cd /in && sha256sum --check --ignore-missing SHA256SUMS
apt-get update -qq && apt-get install -y -qq --no-install-recommends ./wukongim_*.deb >/dev/null
test -e /usr/share/doc/wukongim/LICENSE
HOME=/var/lib/wukongim exec setpriv --reuid=wukongim --regid=wukongim --init-groups wksupervisor run --config /etc/wukongim/wukongim.yaml";
/// Unpacks the archive and starts a node with the default settings.
const ARCHIVE: &str = "apt-get update -qq && apt-get install -y -qq --no-install-recommends libstdc++6 >/dev/null
cd /root && tar -xf /in/wukongim-*.tar.gz
exec ./wukongim-*/usr/bin/wksupervisor run";
/// Starts a node with the default settings, from the folder that `cargo install` fills.
const INSTALLED: &str = "apt-get update -qq && apt-get install -y -qq --no-install-recommends libstdc++6 >/dev/null
PATH=/root/.cargo/bin:$PATH exec wksupervisor run";

/// Longest time until clients are accepted: with a build before it, and without.
const BUILT: Duration = Duration::from_secs(3600);
const STARTED: Duration = Duration::from_secs(600);

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Use optimised programs, as `scripts/up` builds them by default
    #[arg(long)]
    release: bool,
}

/// Tests all ways.
pub(crate) fn run(options: &Options) -> anyhow::Result<()> {
    ensure!(nix::unistd::geteuid().is_root(), "this command starts containers: run it as root");
    let root = root();
    let cache = deb::cache()?;
    let work = tempfile::tempdir()?;
    let chat = Chat::new(&root)?;
    // Use a separate target folder, because existing build results could hide missing parts.
    let target = cache.join("target-bare");
    std::fs::create_dir_all(&target)?;
    let (target, profile) = (target.canonicalize()?, if options.release { Profile::Up } else { Profile::Dev });
    let tree = debian::tree(BARE)?;
    let mut steps = Steps::default();
    steps.run("a bare machine, from source", || {
        chat.with(&Machine::start(&tree, &toolchain(&root, &cache, &target)?, &source(&root, &target, profile), BUILT)?)
    });
    steps.run("the programs of `cargo install`", || {
        chat.with(&Machine::start(&tree, &[Bind::read("/root/.cargo/bin", folder(&target, profile))], INSTALLED, STARTED)?)
    });
    let files = work.path().join("release");
    steps.run("the files of a release", || release::make(profile, &target, &files));
    for (name, script) in [("its package, without systemd", PACKAGE), ("its archive", ARCHIVE)] {
        steps.run(name, || chat.with(&Machine::start(&tree, &[Bind::read("/in", files.clone())], script, STARTED)?));
    }
    steps.run("its image, with Docker's restrictions", || {
        let [_, _, image, _] = release::names();
        let image = Image::load(&files.join(image))?;
        let node = Node::start(&image, &Setup { volume: work.path().join("volume"), ..Setup::default() })?;
        chat.at(&format!("ws://{}:5200", node.address())).with_context(|| node.log())
    });
    steps.end()
}

/// Script that starts a node from source. Source and target folder have the same paths as outside, because build results contain them.
fn source(root: &Path, target: &Path, profile: Profile) -> String {
    let dev = if profile == Profile::Dev { " --dev" } else { "" };
    format!("CARGO_TARGET_DIR='{}' CARGO_INCREMENTAL=0 '{}/scripts/up' --detach{dev}", target.display(), root.display())
}

/// Folders of this machine that a build needs: source, Rust, crates, target folder, and RocksDB, which is built once per machine.
fn toolchain(root: &Path, cache: &Path, target: &Path) -> anyhow::Result<Vec<Bind>> {
    let home = |variable: &str, folder: &str| -> anyhow::Result<PathBuf> {
        #[expect(clippy::disallowed_methods, reason = "variables of the build, not of a daemon")]
        let (named, home) = (std::env::var_os(variable), std::env::var_os("HOME"));
        Ok(match named {
            Some(path) => path.into(),
            None => Path::new(&home.context("no HOME")?).join(folder),
        })
    };
    let (cargo, rustup) = (home("CARGO_HOME", ".cargo")?, home("RUSTUP_HOME", ".rustup")?);
    Ok(vec![
        Bind::read(root, root.to_owned()),
        Bind::read("/root/.rustup", rustup),
        Bind::read("/root/.cargo/bin", cargo.join("bin")),
        Bind::write("/root/.cargo/registry", cargo.join("registry")),
        Bind::write("/root/.cache/wukongim/rocksdb", cache.join("rocksdb")),
        Bind::write(target, target.to_owned()),
    ])
}

/// The published JavaScript client.
struct Chat {
    sdks: PathBuf,
}

impl Chat {
    fn new(root: &Path) -> anyhow::Result<Self> {
        Ok(Self { sdks: e2e::sdks(root)?.into() })
    }

    fn with(&self, machine: &Machine) -> anyhow::Result<()> {
        self.at(&format!("ws://{}", machine.clients())).with_context(|| machine.log())
    }

    fn at(&self, address: &str) -> anyhow::Result<()> {
        quiet(Command::new(self.sdks.join("node")).arg(self.sdks.join("chat.mjs")).arg(address))
    }
}
