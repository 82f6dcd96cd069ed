//! Tests all ways to install and start a node: from source on a bare machine, from the folder of `cargo install`, and
//! from the files of a release (package, archive, container image). Each time, two users of the published JavaScript
//! client chat with each other. The requests of the README are run too.
//!
//! The programs are built only once, by `scripts/up` in the first test. The development profile is enough, because
//! speed is not tested.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use wk_testkit::reserved_port::ReservedPort;
use xtask::build::{Profile, bin_dir};
use xtask::rootfs::MINIMAL_ROOTFS;
use xtask::steps::{Steps, run_quiet};
use xtask::workspace::root;
use xtask::{deb, e2e, rootfs};

use crate::container::{ContainerNode, Image, RunOptions, compose_env};
use crate::release;

mod nspawn;
mod readme_requests;

use nspawn::{BindMount, NspawnContainer};

/// Checks the files of a release, installs the package with its dependencies, and starts the node as its own user,
/// without systemd.
const PACKAGE_SCRIPT: &str = "export DEBIAN_FRONTEND=noninteractive
cd /in && sha256sum --check --ignore-missing SHA256SUMS
apt-get update -qq && apt-get install -y -qq --no-install-recommends ./wukongim_*.deb >/dev/null
test -e /usr/share/doc/wukongim/LICENSE
test -e /usr/share/doc/wukongim/CHANGELOG.md
test -x /usr/lib/wukongim/plugins/assistant.wkp
HOME=/var/lib/wukongim exec setpriv --reuid=wukongim --regid=wukongim --init-groups wksupervisor run --config \
/etc/wukongim/wukongim.yaml";
/// Unpacks the archive and starts a node with the default settings.
const ARCHIVE_SCRIPT: &str = "cd /root && tar -xf /in/wukongim-*.tar.gz
exec ./wukongim-*/usr/bin/wksupervisor run";
/// Unpacks the archive, and runs `wksupervisor init` and the commands that it prints, which are indented.
const INIT_SCRIPT: &str = "apt-get update -qq && apt-get install -y -qq --no-install-recommends curl >/dev/null
cd /root && tar -xf /in/wukongim-*.tar.gz
./wukongim-*/usr/bin/wksupervisor init >printed && grep '^  ' printed | sh -e";
/// Part of the last response to these commands.
const INIT_CHAT_MESSAGE: &str = r#""payload":"aGk=""#;
/// Starts a node with the default settings, from the folder that `cargo install` fills.
const CARGO_INSTALL_SCRIPT: &str = "PATH=/root/.cargo/bin:$PATH exec wksupervisor run";

/// Files of a release that can be installed without a container engine, each with the script that starts its node.
const RELEASE_SCRIPTS: [(&str, &str); 2] =
    [("its package, without systemd", PACKAGE_SCRIPT), ("its archive", ARCHIVE_SCRIPT)];

/// Longest time until clients are accepted: with a build before it, and without.
const BUILD_TIMEOUT: Duration = Duration::from_secs(3600);
const START_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Use optimised programs, as `scripts/up --release` builds them
    #[arg(long)]
    release: bool,
}

/// Tests all ways.
pub(crate) fn run(options: &Options) -> anyhow::Result<()> {
    ensure!(nix::unistd::geteuid().is_root(), "this command starts containers: run it as root");
    let root = root();
    let cache = deb::cache_dir()?;
    let work_dir = tempfile::tempdir()?;
    let chat_test = ChatTest::new(&root)?;
    // Use a separate target folder, because existing build results could hide missing parts.
    let target = cache.join("target-bare");
    std::fs::create_dir_all(&target)?;
    let target = target.canonicalize()?;
    let profile = Profile::from_release_flag(options.release);
    let rootfs = rootfs::ensure_rootfs(MINIMAL_ROOTFS)?;
    let mut steps = Steps::default();
    steps.run("a bare machine, from source", || {
        chat_test.run_on(&NspawnContainer::start(
            &rootfs,
            &toolchain_binds(&root, &cache, &target)?,
            &from_source_script(&root, &target, profile),
            BUILD_TIMEOUT,
        )?)
    });
    steps.run("the programs of `cargo install`", || {
        chat_test.run_on(&NspawnContainer::start(
            &rootfs,
            &[BindMount::read_only("/root/.cargo/bin", bin_dir(&target, profile))],
            CARGO_INSTALL_SCRIPT,
            START_TIMEOUT,
        )?)
    });
    let files = work_dir.path().join("release");
    steps.run("the files of a release", || release::create_artifacts(profile, &target, &files));
    for (name, script) in RELEASE_SCRIPTS {
        steps.run(name, || chat_test.run_on(&start_release(&rootfs, &files, script)?));
    }
    steps.run("its archive, with the commands that `init` prints", || {
        let clients_port = ReservedPort::new()?;
        let script = format!("export WK_CLIENTS_ADDR={clients_port}\n{INIT_SCRIPT}");
        start_release(&rootfs, &files, &script)?.wait_output(INIT_CHAT_MESSAGE)
    });
    steps.run("its image, with Docker's restrictions", || {
        test_image(&files, |node| {
            chat_test.run_against((node.address(), 5200).into(), (node.address(), 5001).into())?;
            run_requests_in_image(node)
        })
    });
    steps.finish()
}

/// Runs the requests of the README with the image, the package and the archive from the folder of a release. The last
/// two are installed on a bare Debian that does not see the checkout.
pub(crate) fn check_release(files: &Path) -> anyhow::Result<()> {
    let files = files.canonicalize()?;
    let rootfs = rootfs::ensure_rootfs(MINIMAL_ROOTFS)?;
    let mut steps = Steps::default();
    for (name, script) in RELEASE_SCRIPTS {
        steps.run(&format!("the README's requests with {name}"), || {
            run_requests_in(&start_release(&rootfs, &files, script)?)
        });
    }
    steps.run("the README's requests with its image", || test_image(&files, run_requests_in_image));
    steps.finish()
}

/// Starts a node from the image in the folder of a release, and calls `test`.
fn test_image(files: &Path, test: impl FnOnce(&ContainerNode) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let [_, _, image, ..] = release::artifact_names();
    let image = Image::load(&files.join(image))?;
    let work_dir = tempfile::tempdir()?;
    let env = compose_env("compose.yaml")?;
    let options = RunOptions { volume: work_dir.path().join("volume"), env, ..RunOptions::default() };
    let node = ContainerNode::start(&image, &options)?;
    test(&node).with_context(|| node.log())
}

fn run_requests_in_image(node: &ContainerNode) -> anyhow::Result<()> {
    readme_requests::run_against((node.address(), 5001).into())
}

fn run_requests_in(container: &NspawnContainer) -> anyhow::Result<()> {
    readme_requests::run_against(container.api_addr()).with_context(|| container.log())
}

fn start_release(rootfs: &Path, files: &Path, script: &str) -> anyhow::Result<NspawnContainer> {
    NspawnContainer::start(rootfs, &[BindMount::read_only("/in", files.to_owned())], script, START_TIMEOUT)
}

/// Script that starts a node from source. Source and target folder have the same paths as outside, because build
/// results contain them.
fn from_source_script(root: &Path, target: &Path, profile: Profile) -> String {
    let release = if profile == Profile::Dev { "" } else { " --release" };
    format!(
        "CARGO_TARGET_DIR='{}' CARGO_INCREMENTAL=0 '{}/scripts/up' --detach{release}",
        target.display(),
        root.display()
    )
}

/// Folders of this machine that a build needs: source, Rust, crates, target folder, and RocksDB, which is built once
/// per machine.
fn toolchain_binds(root: &Path, cache: &Path, target: &Path) -> anyhow::Result<Vec<BindMount>> {
    let tool_home = |variable: &str, dir: &str| -> anyhow::Result<PathBuf> {
        #[expect(clippy::disallowed_methods, reason = "variables of the build, not of a daemon")]
        let [configured, home] = [variable, "HOME"].map(std::env::var_os);
        Ok(match configured {
            Some(path) => path.into(),
            None => Path::new(&home.context("no HOME")?).join(dir),
        })
    };
    let cargo = tool_home("CARGO_HOME", ".cargo")?;
    let rustup = tool_home("RUSTUP_HOME", ".rustup")?;
    Ok(vec![
        BindMount::read_only(root, root.to_owned()),
        BindMount::read_only("/root/.rustup", rustup),
        BindMount::read_only("/root/.cargo/bin", cargo.join("bin")),
        BindMount::read_write("/root/.cargo/registry", cargo.join("registry")),
        BindMount::read_write("/root/.cache/wukongim/rocksdb", cache.join("rocksdb")),
        BindMount::read_write(target, target.to_owned()),
    ])
}

/// Chat of two users with the published JavaScript client. They get their tokens through the backend API.
struct ChatTest {
    sdks: PathBuf,
}

impl ChatTest {
    fn new(root: &Path) -> anyhow::Result<Self> {
        Ok(Self { sdks: e2e::prepare_sdks(root)?.into() })
    }

    fn run_on(&self, container: &NspawnContainer) -> anyhow::Result<()> {
        self.run_against(container.ws_addr(), container.api_addr()).with_context(|| container.log())?;
        run_requests_in(container)
    }

    fn run_against(&self, ws: SocketAddr, api: SocketAddr) -> anyhow::Result<()> {
        let urls = [format!("ws://{ws}"), format!("http://{api}")];
        run_quiet(Command::new(self.sdks.join("node")).arg(self.sdks.join("chat.mjs")).args(urls))
    }
}
