"""The machine of one case: its users, files and processes. It runs in namespaces of its own."""

import os
import select
import shutil
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

# home: a user's node, with its sockets in the folder of a login session.
# shared: the same, with its sockets where all users look.
# unit: the node of the package. The machine takes the place of systemd.
LAYOUTS = ["home", "shared", "unit"]
LAB = Path("/run/lab")
BIN = LAB / "bin"
# The real programs. `BIN` has the supervisor and wkctl, and links to the daemons, which a step can replace.
REAL_BIN = LAB / "real"
HOME = LAB / "owner"
SESSION = LAB / "session"
UNIT_CONFIG = Path("/etc/wukongim/wukongim.yaml")
UNIT_VARIABLES = Path("/etc/default/wukongim")
# An address that stands for those that other machines can reach.
OUTSIDE = "10.9.0.1"
UIDS = {"root": 0, "owner": 4001, "admin": 4002, "viewer": 4003, "stranger": 4004}
TIMEOUT_S = 120


@dataclass
class Result:
    code: int
    text: str


class WrongError(Exception):
    pass


def expect(condition: object, text: str) -> None:
    if not condition:
        raise WrongError(text)


def wait_for(condition: Callable[[], object]) -> bool:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.05)
    return True


class Machine:
    def __init__(self, programs: Path, layout: str) -> None:
        self.layout = layout
        self.shell_variables: dict[str, str] = {}
        self.release = 0
        setup = f"""
            ip link set lo up
            ip address add {OUTSIDE}/32 dev lo
            mount -t tmpfs -o mode=755 none /run
            mkdir {LAB} {BIN} {REAL_BIN}
            mount --bind "$0" {REAL_BIN}
            ln -s {REAL_BIN}/wk-* {BIN}
            for name in wksupervisor wkctl; do touch {BIN}/$name; mount --bind {REAL_BIN}/$name {BIN}/$name; done
            cp -a /etc {LAB}/etc
            mount --bind {LAB}/etc /etc
            rm -rf /etc/wukongim {UNIT_VARIABLES} /etc/systemd/system/wukongim*
            mount -t tmpfs none /tmp
        """
        subprocess.run(["sh", "-ec", setup, programs], check=True)
        for name, uid in UIDS.items():
            make_folder(LAB / name, uid)
            if uid != 0:
                append("/etc/passwd", f"lab-{name}:x:{uid}:{uid}::{LAB / name}:/bin/sh\n")
                append("/etc/group", f"lab-{name}:x:{uid}:\n")
        make_folder(SESSION, UIDS["owner"])
        if layout != "home":
            make_folder(Path("/run/wukongim"), UIDS["owner"])
        if layout == "unit":
            UNIT_CONFIG.parent.mkdir()
            UNIT_VARIABLES.parent.mkdir(exist_ok=True)
            UNIT_VARIABLES.write_text("")
            threading.Thread(target=discard_notifications, args=[bind_notify_socket()], daemon=True).start()
        self.turn_link()

    def config_file(self) -> Path:
        return UNIT_CONFIG if self.layout == "unit" else HOME / "current/wk.yaml"

    def turn_link(self) -> None:
        """Makes `current` lead to a new, empty release, and removes the old one."""
        old = HOME / f"release-{self.release}"
        self.release += 1
        make_folder(HOME / f"release-{self.release}", UIDS["owner"])
        (HOME / "next").symlink_to(f"release-{self.release}")
        (HOME / "next").replace(HOME / "current")
        shutil.rmtree(old, ignore_errors=True)

    def install(self, program: str, is_broken: bool) -> None:
        """Replaces a program. A broken one passes the trial before a roll, and ends when it is started as a daemon."""
        new = BIN / "new"
        if is_broken:
            trial = f'case "$*" in *--version*|*--check-config*|*--features*) exec {REAL_BIN / program} "$@";; esac'
            # Another process writes the file, because a child of this one could inherit it and make it "busy".
            write = ["sh", "-c", 'printf "%s\\n" "$@" >"$0" && chmod 755 "$0"', new, "#!/bin/sh", trial, "exit 70"]
            subprocess.run(write, check=True)
        else:
            new.symlink_to(REAL_BIN / program)
        new.replace(BIN / program)

    def wkctl(self, caller: str, *words: str, **variables: str) -> Result:
        """`cron` is the owner, without the variables and the folder of a session."""
        user = "owner" if caller == "cron" else caller
        env = {"HOME": str(LAB / user), "PATH": "/usr/bin:/bin"}
        folder = LAB / user
        if caller == "owner":
            folder = HOME / "current"
            env |= {"XDG_RUNTIME_DIR": str(SESSION), "PWD": str(folder)} | self.shell_variables
        uid = UIDS[user]
        # A descriptor of the caller, such as the lock of a cron job.
        reader, writer = os.pipe()
        result = subprocess.run(
            [BIN / "wkctl", *words],
            env=env | variables,
            cwd=folder,
            user=uid,
            group=uid,
            extra_groups=[],
            pass_fds=[writer],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=TIMEOUT_S,
        )
        os.close(writer)
        is_closed = bool(select.select([reader], [], [], 0)[0])
        os.close(reader)
        last_lines = [] if "json" in words else result.stdout.splitlines()[-8:]
        print(f"{caller}$ wkctl {' '.join(words)}: {result.returncode}", *last_lines, sep="\n    ")
        expect(is_closed, "the node keeps a descriptor of its caller")
        return Result(result.returncode, result.stdout)

    def wkctl_in_background(self, *words: str) -> subprocess.Popen[bytes]:
        """Runs a command as `cron`, without waiting for it."""
        print(f"cron$ wkctl {' '.join(words)} &", flush=True)
        uid = UIDS["owner"]
        env = {"HOME": str(HOME)}
        return subprocess.Popen([BIN / "wkctl", *words], env=env, cwd=HOME, user=uid, group=uid, extra_groups=[])

    def start_unit(self) -> None:
        """Starts the supervisor as systemd does, which reads the file of variables as root."""
        env = dict(line.split("=", 1) for line in UNIT_VARIABLES.read_text().splitlines())
        env |= {"HOME": str(HOME), "NOTIFY_SOCKET": str(LAB / "notify")}
        command = ["setsid", "--fork", BIN / "wksupervisor", "run", "--config", UNIT_CONFIG]
        uid = UIDS["owner"]
        subprocess.run(command, env=env, cwd="/", user=uid, group=uid, extra_groups=[], stdout=subprocess.DEVNULL)

    def processes(self) -> dict[str, int]:
        """The pids of `supervisor`, and of instances such as `api@0`."""
        found = {}
        for folder in Path("/proc").glob("[0-9]*"):
            try:
                program = (folder / "exe").readlink().name
                variables = (folder / "environ").read_bytes().decode().split("\0")
            except OSError:
                continue
            markers = [text.split("=")[1].split("/")[0] for text in variables if text.startswith("WK_INSTANCE=")]
            if program == "wksupervisor":
                found["supervisor"] = int(folder.name)
            elif markers:
                found[markers[0]] = int(folder.name)
        return found

    def daemons(self) -> dict[str, int]:
        return {name: pid for name, pid in self.processes().items() if name != "supervisor"}

    def runtime_base(self) -> str:
        """The folder in which the running daemons have their runtime folder."""
        variables = Path(f"/proc/{min(self.daemons().values())}/environ").read_text().split("\0")
        return next(str(Path(text.split("=")[1]).parent) for text in variables if text.startswith("WK_RUNTIME="))

    def is_supervised(self) -> bool:
        return "supervisor" in self.processes()

    def kill(self, pids: list[int]) -> None:
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for pid in pids:
                os.kill(pid, number)
        assert wait_for(lambda: not any(Path(f"/proc/{pid}").exists() for pid in pids))


def make_folder(path: Path, uid: int) -> None:
    path.mkdir()
    path.chmod(0o755)
    os.chown(path, uid, uid)


def append(path: str, text: str) -> None:
    with open(path, "a") as file:
        file.write(text)


def bind_notify_socket() -> socket.socket:
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    listener.bind(str(LAB / "notify"))
    (LAB / "notify").chmod(0o777)
    return listener


def discard_notifications(listener: socket.socket) -> None:
    while True:
        listener.recv(4096)
