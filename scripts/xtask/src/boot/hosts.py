"""Containers that boot Debian with systemd, on a network that exists only in the namespaces of this process."""

import contextlib
import ctypes
import os
import shutil
import signal
import subprocess
import time
from pathlib import Path

# Deadline of every command and wait. Unit: s.
TIMEOUT = 300
CLONE_NEWNS = 0x00020000
CLONE_NEWNET = 0x40000000
# The hierarchies in which systemd tracks processes, by their names in /proc/self/cgroup.
HIERARCHIES = {"": ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"], "name=systemd": ["/sys/fs/cgroup/systemd"]}


def run(*words):
    subprocess.run(words, check=True, timeout=TIMEOUT)


def wait_for(description, attempt):
    """Returns the first true result."""
    deadline = time.monotonic() + TIMEOUT
    while not (result := attempt()):
        assert time.monotonic() < deadline, f"not in time: {description}"
        time.sleep(0.5)
    return result


def enter_private_network(address):
    """Leaves the network and the mounts of the machine. This process gets `address` on the bridge of the hosts."""
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNS | CLONE_NEWNET) != 0:
        raise OSError(ctypes.get_errno(), "unshare")
    run("mount", "--make-rprivate", "/")
    run("mount", "--mkdir", "-t", "tmpfs", "none", "/run/netns")
    run("ip", "link", "add", "name", "lan", "up", "type", "bridge")
    run("ip", "address", "add", f"{address}/24", "dev", "lan")


def own_cgroups():
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, name, path = line.split(":", 2)
        yield from (Path(root + path) for root in HIERARCHIES.get(name, []) if Path(root, "cgroup.procs").exists())


class Host:
    def __init__(self, number, address, folder):
        self.number = number
        self.address = address
        self.name = f"host{number}"
        self.disk = folder / self.name
        self.console = folder / f"{self.name}.log"
        self.machine = f"wk{os.getpid()}-{self.name}"
        # In a shared control group, each systemd would take the units of the others for its own.
        self.cgroups = [parent / self.machine for parent in own_cgroups()]
        self.nspawn = None
        run("ip", "netns", "add", self.name)
        run("ip", "link", "add", self.name, "type", "veth", "peer", "name", "eth0", "netns", self.name)
        run("ip", "link", "set", self.name, "master", "lan", "up")
        run("ip", "-n", self.name, "address", "add", f"{address}/24", "dev", "eth0")
        for device in ["lo", "eth0"]:
            run("ip", "-n", self.name, "link", "set", device, "up")

    def boot_new_disk(self, rootfs):
        run("cp", "-a", rootfs, self.disk)
        command = ["systemd-nspawn", "--quiet", "--boot", "--link-journal=no", "--register=no", "--keep-unit"]
        command += [f"--machine={self.machine}", f"--directory={self.disk}", "--resolv-conf=off"]
        command += [f"--network-namespace-path=/run/netns/{self.name}", "systemd.mask=console-getty.service"]
        with self.console.open("w") as console:
            self.nspawn = subprocess.Popen(
                command,
                env=os.environ | {"SYSTEMD_NSPAWN_UNIFIED_HIERARCHY": "1"},
                preexec_fn=self.enter_cgroups,
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=console,
            )
        wait_for(f"the boot of {self.name}", self.has_booted)

    def enter_cgroups(self):
        for cgroup in self.cgroups:
            cgroup.mkdir()
            (cgroup / "cgroup.procs").write_text("0")

    def has_booted(self):
        assert self.nspawn.poll() is None, self.console.read_text()
        return self.init_pid() and self.try_shell("systemctl is-active multi-user.target").returncode == 0

    def init_pid(self):
        """Returns the id of the host's systemd, or None if it does not run."""
        if not self.nspawn or self.nspawn.poll() is not None:
            return None
        found = subprocess.run(["pgrep", "-xP", str(self.nspawn.pid), "systemd"], capture_output=True, check=False)
        return int(found.stdout) if found.stdout else None

    def destroy(self):
        """Cuts the power, and deletes the disk."""
        if pid := self.init_pid():
            os.kill(pid, signal.SIGKILL)
        elif self.nspawn:
            self.nspawn.terminate()
        if self.nspawn:
            self.nspawn.wait(TIMEOUT)
        for cgroup in self.cgroups:
            for folder, _, _ in os.walk(cgroup, topdown=False):
                os.rmdir(folder)
        with contextlib.suppress(FileNotFoundError):
            shutil.rmtree(self.disk)

    def file(self, path):
        return self.disk / path.lstrip("/")

    def try_shell(self, script):
        """Runs commands as root in /root, until one fails."""
        command = ["nsenter", "--all", f"--target={self.init_pid()}", "env", "-i", "--chdir=/root", "HOME=/root"]
        command += ["PATH=/usr/sbin:/usr/bin:/sbin:/bin", "bash", "-e", "-o", "pipefail", "-c", script]
        streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        return subprocess.run(command, text=True, timeout=TIMEOUT, check=False, **streams)

    def shell(self, script, exit_code=0):
        result = self.try_shell(script)
        assert result.returncode == exit_code, f"{self.name}: exit code {result.returncode}\n{script}\n{result.stdout}"
        return result.stdout
