//! Docker's default restrictions for a container, as a configuration for runc. Sources: `oci/defaults.go` and
//! `profiles/seccomp/default.json` of moby.

use std::path::Path;

use serde_json::{Value, json};

/// Capabilities of root in a container.
const CAPABILITIES: [&str; 14] = [
    "CAP_AUDIT_WRITE",
    "CAP_CHOWN",
    "CAP_DAC_OVERRIDE",
    "CAP_FOWNER",
    "CAP_FSETID",
    "CAP_KILL",
    "CAP_MKNOD",
    "CAP_NET_BIND_SERVICE",
    "CAP_NET_RAW",
    "CAP_SETFCAP",
    "CAP_SETGID",
    "CAP_SETPCAP",
    "CAP_SETUID",
    "CAP_SYS_CHROOT",
];

/// System calls that fail with EPERM. Some need a capability that is missing above. The others are not in the profile's
/// list of allowed calls; only those that a program might use are named here.
const FORBIDDEN_SYSCALLS: &str = "acct add_key bpf clock_settime delete_module fanotify_init finit_module fsconfig \
    fsmount fsopen fspick get_mempolicy init_module ioperm iopl kcmp kexec_file_load kexec_load keyctl lookup_dcookie \
    mbind mount mount_setattr move_mount move_pages open_by_handle_at open_tree perf_event_open pidfd_getfd pivot_root \
    process_madvise quotactl quotactl_fd reboot request_key set_mempolicy setdomainname sethostname setns settimeofday \
    swapoff swapon syslog umount2 unshare userfaultfd vhangup";
/// System calls that Docker 25 and newer also forbid, unless a custom profile allows them.
const IO_URING_SYSCALLS: &str = "io_uring_enter io_uring_register io_uring_setup";
/// ENOSYS, the error for `clone3`. The C library then falls back to `clone`, whose flags a seccomp filter can inspect.
const CLONE3_ERRNO: u32 = 38;

/// Capabilities of a process with this user id.
pub(super) fn capabilities(uid: u32) -> Value {
    let granted: &[&str] = if uid == 0 { &CAPABILITIES } else { &[] };
    json!({ "bounding": CAPABILITIES, "permitted": granted, "effective": granted })
}

/// Namespaces, hidden and read-only paths, and forbidden system calls.
pub(super) fn linux_config(network: &Path, io_uring: bool) -> Value {
    let forbidden: Vec<&str> = [FORBIDDEN_SYSCALLS, if io_uring { "" } else { IO_URING_SYSCALLS }]
        .into_iter()
        .flat_map(str::split_whitespace)
        .collect();
    json!({
        "namespaces": [{ "type": "mount" }, { "type": "pid" }, { "type": "ipc" }, { "type": "uts" },
            { "type": "network", "path": network }],
        "maskedPaths": [
            "/proc/acpi", "/proc/asound", "/proc/kcore", "/proc/keys", "/proc/latency_stats", "/proc/sched_debug",
            "/proc/scsi",
            "/proc/timer_list", "/proc/timer_stats", "/sys/firmware",
        ],
        "readonlyPaths": ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"],
        "seccomp": {
            "defaultAction": "SCMP_ACT_ALLOW",
            "syscalls": [
                { "names": forbidden, "action": "SCMP_ACT_ERRNO", "errnoRet": 1 },
                { "names": ["clone3"], "action": "SCMP_ACT_ERRNO", "errnoRet": CLONE3_ERRNO },
            ],
        },
    })
}

/// File systems that every container has.
pub(super) fn mounts() -> Vec<Value> {
    vec![
        mount("/proc", "proc", "nosuid,noexec,nodev"),
        mount("/dev", "tmpfs", "nosuid,strictatime,mode=755,size=65536k"),
        mount("/dev/pts", "devpts", "nosuid,noexec,newinstance,ptmxmode=0666,mode=0620,gid=5"),
        mount("/dev/shm", "tmpfs", "nosuid,noexec,nodev,mode=1777,size=65536k"),
        mount("/dev/mqueue", "mqueue", "nosuid,noexec,nodev"),
        mount("/sys", "sysfs", "nosuid,noexec,nodev,ro"),
        mount("/sys/fs/cgroup", "cgroup", "nosuid,noexec,nodev,relatime,ro"),
    ]
}

fn mount(destination: &str, kind: &str, options: &str) -> Value {
    json!({ "destination": destination, "type": kind,
        "source": kind, "options": options.split(',').collect::<Vec<_>>() })
}
