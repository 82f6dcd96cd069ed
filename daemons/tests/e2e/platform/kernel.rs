//! Runs a node under seccomp filters that make the kernel answer as Linux 5.10 does.

use std::collections::BTreeMap;
use std::fs::File;
use std::ops::Range;
use std::time::Duration;

use anyhow::Context as _;
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter, SeccompRule,
};
use wk_testkit::load::{Duplicates, Load};

use wk_testkit::load::plan::LoadPlan;
use wk_testkit::node::{Node, NodeOptions};

/// System calls that were added after Linux 5.10, from `epoll_pwait2` on. They have these numbers on all architectures.
const NEWER_CALLS: Range<i64> = 441..512;
/// Type of the `ioctl` requests for a pidfd, which exist from Linux 6.11 on.
const PIDFD_IOCTL_TYPE: u64 = 0xFF00;

/// Rule that matches if the bits `mask` of an argument have this value.
fn masked_argument(index: u8, mask: u64, value: u64) -> anyhow::Result<SeccompRule> {
    let condition = SeccompCondition::new(index, SeccompCmpArgLen::Dword, SeccompCmpOp::MaskedEq(mask), value)?;
    Ok(SeccompRule::new(vec![condition])?)
}

fn flag(index: u8, flag: u32) -> anyhow::Result<SeccompRule> {
    masked_argument(index, flag.into(), flag.into())
}

/// Makes the calls fail in this thread, and in the processes that it starts. A call without rules always fails.
fn fail_with(errno: i32, calls: BTreeMap<i64, Vec<SeccompRule>>) -> anyhow::Result<()> {
    let action = SeccompAction::Errno(errno.unsigned_abs());
    let filter = SeccompFilter::new(calls, SeccompAction::Allow, action, std::env::consts::ARCH.try_into()?)?;
    Ok(seccompiler::apply_filter(&BpfProgram::try_from(filter)?)?)
}

fn imitate_linux_5_10() -> anyhow::Result<()> {
    fail_with(libc::ENOSYS, NEWER_CALLS.map(|call| (call, Vec::new())).collect())?;
    let newer_flags = [
        (libc::SYS_close_range, vec![flag(2, libc::CLOSE_RANGE_CLOEXEC)?]),
        (libc::SYS_memfd_create, vec![flag(1, libc::MFD_NOEXEC_SEAL)?, flag(1, libc::MFD_EXEC)?]),
        (libc::SYS_pidfd_open, vec![flag(1, libc::PIDFD_THREAD)?]),
        // A filter cannot read the flags of this call. The gateway sets some that 5.10 refuses.
        (libc::SYS_io_uring_setup, Vec::new()),
    ];
    fail_with(libc::EINVAL, newer_flags.into())?;
    fail_with(libc::ENOTTY, [(libc::SYS_ioctl, vec![masked_argument(1, 0xFF00, PIDFD_IOCTL_TYPE)?])].into())
}

#[tokio::test]
async fn node_works_on_linux_5_10() -> anyhow::Result<()> {
    imitate_linux_5_10()?;
    let mut node = Node::start(&NodeOptions::default()).await?;
    let status = node.wkctl_ok(&["status", "--wide"]).await?;
    assert!(status.contains("epoll"), "{status}");

    let plan = LoadPlan { send_interval: Duration::from_millis(20), ..LoadPlan::pairs(2) };
    let load = Load::on_node(plan, &node).await?;
    load.wait_more_acks(10).await?;
    node.wkctl_ok(&["roll"]).await?;
    node.wkctl_ok(&["reexec"]).await?;
    node.kill_supervisor().await?;
    node.restart().await?;
    load.wait_more_acks(10).await?;
    load.check_undisturbed(Duplicates::Allowed).await?;

    // This daemon was adopted, so the kernel does not report its exit code.
    node.kill_and_wait_ready("worker.user@0").await?;
    let backup = node.dir().join("backup.tar");
    node.wkctl_ok(&["backup", backup.to_str().context("a path")?]).await?;
    assert_eq!(node.stop().await?, Some(0), "{}", node.log_tail());
    Ok(())
}

#[tokio::test]
async fn daemons_inherit_no_descriptor_of_the_caller_on_linux_5_10() -> anyhow::Result<()> {
    imitate_linux_5_10()?;
    let file = tempfile::NamedTempFile::new()?;
    let inherited = File::open(file.path())?;
    fcntl(&inherited, FcntlArg::F_SETFD(FdFlag::empty()))?;
    let node = Node::start(&NodeOptions::default()).await?;
    for instance in node.status().await?.instances {
        for entry in std::fs::read_dir(format!("/proc/{}/fd", instance.pid))? {
            // The daemon may have closed the descriptor since it was listed.
            let target = std::fs::read_link(entry?.path()).unwrap_or_default();
            assert_ne!(target, file.path(), "{}", instance.name);
        }
    }
    Ok(())
}
