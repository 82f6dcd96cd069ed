"""Runs the recipes for `coredumpctl` and `perf` from the page on troubleshooting, on one host under systemd.

    diagnosis.py ROOTFS PACKAGE      `cargo xtask boot` makes both, and runs this as root

`kernel.core_pattern` belongs to the whole machine, so it stays as it is. The test plays the part of the kernel: it
takes a core of the running gateway with gcore, and pipes it to the handler that Debian's pattern names.
"""

import re
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from hosts import TIMEOUT, Host, enter_private_network
from manual import INSTALL, block, expect, install_package, line, step, wait_output

PAGE = "operate/troubleshooting.md"
HEALTH_REQUESTS = "curl -s 'http://127.0.0.1:5001/health?[1-10000000]' >/dev/null 2>&1"


def download_handler(rootfs: Path, folder: Path) -> Path:
    """The tree does not have this package, because installing it in a chroot would set the machine's pattern."""
    command = ["apt-get", "-qq", "-o", f"Dir={rootfs}", "-o", "APT::Sandbox::User=root", "download", "systemd-coredump"]
    subprocess.run(command, cwd=folder, check=True, timeout=TIMEOUT)
    return next(folder.glob("systemd-coredump_*.deb"))


def install_tools(host: Host, handler: Path) -> None:
    host.shell("test ! -w /proc/sys/kernel/core_pattern")
    host.file(f"/var/cache/apt/archives/{handler.name}").write_bytes(handler.read_bytes())
    for package in ["systemd-coredump", "linux-perf"]:
        host.shell(line(PAGE, f"apt install {package}").replace("apt install", "apt install -y"))


def check_perf(host: Host) -> None:
    output = host.shell(f"{HEALTH_REQUESTS} &\ntrap 'kill $!' EXIT\n{block(PAGE, 'perf record')}")
    assert re.search(r"%\s+wk-\S+\s+\[\.\] .*\w::\w", output), f"no function has a name:\n{output}"


def pass_core_to_handler(host: Host, pid: str) -> None:
    settings = host.file("/usr/lib/sysctl.d/50-coredump.conf").read_text()
    command = re.findall(r"^kernel\.core_pattern=\|(.*)", settings, re.MULTILINE)[0]
    values = {"P": pid, "u": "$(id -u wukongim)", "g": "$(id -g wukongim)", "s": "6", "t": str(int(time.time()))}
    values |= {"h": host.name, "d": "1"}
    command = re.sub(r"%(\w)", lambda specifier: values[specifier[1]], command)
    host.shell(f"gcore -o core {pid}\ncat core.{pid} | {command}")


def check_core_dump(host: Host) -> None:
    pid = host.shell("pidof wk-gateway").strip()
    pass_core_to_handler(host, pid)
    wait_output(host, "coredumpctl list", "present")
    host.shell("wkctl signal gateway ABRT")
    wait_output(host, "wkctl why gateway", f"; pid {pid}, generation")
    expect("\ncore dump     ", host.shell("wkctl why gateway"))
    output = host.shell(block(PAGE, "coredumpctl debug"))
    expect(f"PID: {pid} (wk-gateway)", output)
    # gdb prints the hash of a crate after its name.
    frame = r"^#\d+ +0x\w+ in .*wk_gateway\[\w+\]::"
    assert re.search(frame, output, re.MULTILINE), f"gdb shows no names:\n{output}"


def main() -> None:
    rootfs, package = map(Path, sys.argv[1:])
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("ended by SIGTERM"))
    with tempfile.TemporaryDirectory(prefix="wk-diagnosis") as folder:
        handler = download_handler(rootfs, Path(folder))
        enter_private_network("10.0.0.20")
        host = Host(1, "10.0.0.1", Path(folder))
        try:
            step("install the package and the tools")
            install_package(host, rootfs, package)
            install_tools(host, handler)
            host.shell(line(INSTALL, "systemctl enable"))
            step("perf")
            check_perf(host)
            step("coredumpctl")
            check_core_dump(host)
        finally:
            host.destroy()
    step("diagnosis test passed")


if __name__ == "__main__":
    main()
