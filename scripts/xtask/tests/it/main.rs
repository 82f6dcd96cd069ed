//! Tests `scripts/prerequisites` on other kinds of machines. Small programs stand in for their tools.

#![expect(clippy::unwrap_used, reason = "helpers of tests: a failure here is a failure of the test")]

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;
use std::process::Command;

/// A machine that has only basic tools.
struct Machine(tempfile::TempDir);

impl Machine {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("bin")).unwrap();
        for tool in ["awk", "bash", "cut", "dirname", "echo", "grep", "sed", "sort", "xargs"] {
            symlink(Path::new("/usr/bin").join(tool), root.path().join("bin").join(tool)).unwrap();
        }
        Self(root)
    }

    fn with_file(self, name: &str, text: &str) -> Self {
        let path = self.0.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, text).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
        self
    }

    fn with_program(self, name: &str, output: &str) -> Self {
        self.with_file(name, &format!("#!/bin/sh\necho \"{output}\"\n"))
    }

    /// Returns both outputs of a script that must end with `code`.
    fn run(&self, script: &str, code: i32) -> String {
        let root = self.0.path();
        let mut bash = Command::new("/bin/bash");
        bash.args(["-euo", "pipefail", "-c", &format!("exec 2>&1; . scripts/prerequisites; {script}")]);
        bash.env_clear().env("PATH", root.join("bin")).env("HOME", root.join("root")).env("ROOT", root);
        let output = bash.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../..")).output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        String::from_utf8(output.stdout).unwrap().trim_end().to_owned()
    }
}

#[test]
fn cargo_of_rustup_is_found_behind_an_old_one() {
    assert!(Machine::new().run("require_rust", 69).contains("Rust is missing"));
    let machine = Machine::new().with_program("bin/cargo", "cargo 1.65.0");
    assert!(machine.run("require_rust", 69).contains("Rust 1.65.0 is too old"));
    let machine = machine.with_program("root/.cargo/bin/cargo", "cargo 1.200.0");
    assert_eq!(machine.run("require_rust; cargo", 0), "cargo 1.200.0");
}

#[test]
fn sudo_uses_the_toolchain_of_the_caller() {
    let machine = Machine::new()
        .with_program("bin/getent", "im:x:1000:1000::$ROOT/home/im:/bin/sh")
        .with_program("home/im/.cargo/bin/cargo", "cargo 1.200.0 $RUSTUP_HOME");
    assert!(machine.run("SUDO_USER=im; require_rust; cargo", 0).ends_with("/home/im/.rustup"));
}

#[test]
fn old_or_missing_node_is_refused() {
    assert!(Machine::new().run("require_node", 69).ends_with("PATH has none"));
    let machine = Machine::new().with_program("bin/node", "v18.19.0");
    assert!(machine.run("require_node", 69).ends_with("PATH has 18.19.0"));
    machine.with_program("bin/node", "v100.0.0").run("require_node", 0);
}

#[test]
fn fedora_gets_its_own_package_names() {
    let text = Machine::new().with_program("bin/dnf", "").run("require_packages g++ make iproute2", 69);
    assert!(text.ends_with("sudo dnf install -y gcc-c++ make iproute"), "{text}");
}

#[test]
fn macos_gets_the_docker_command() {
    let machine = Machine::new().with_program("bin/uname", "Darwin");
    for script in ["scripts/up --data here", "scripts/test", "scripts/rocksdb"] {
        let text = machine.run(script, 69);
        assert!(text.contains("only on Linux, and this is macOS"), "{text}");
        assert!(text.ends_with("docker compose -f compose.quick.yaml up"), "{text}");
    }
}

#[test]
fn jobs_are_limited_by_cores_memory_and_control_groups() {
    let jobs = |machine: &Machine| machine.run("job_count 1024 $ROOT", 0);
    let machine = Machine::new()
        .with_program("bin/nproc", "8")
        .with_file("proc/self/cgroup", "4:memory:/not/mounted\n0::/user/shell\n")
        .with_file("sys/fs/cgroup/user/shell/memory.max", "max\n")
        .with_file("proc/meminfo", &format!("MemAvailable: {} kB\n", 64 << 20));
    assert_eq!(jobs(&machine), "8");
    let machine = machine.with_file("proc/meminfo", &format!("MemAvailable: {} kB\n", 5 << 20));
    assert_eq!(jobs(&machine), "5");
    let machine = machine.with_file("sys/fs/cgroup/user/memory.max", &format!("{}\n", 3_u64 << 30));
    assert_eq!(jobs(&machine), "3");
    let machine = machine.with_file("sys/fs/cgroup/memory/memory.limit_in_bytes", "1000000\n");
    assert_eq!(jobs(&machine), "1");
}
