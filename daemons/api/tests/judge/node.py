"""A fresh node of the programs under test, on free ports and in a folder of its own."""

import contextlib
import pathlib
import shutil
import socket
import subprocess
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from dataclasses import dataclass

READY_S = 60.0
STOP_S = 30.0

# What the original ran with when its answers were recorded.
CONFIG = """
mode: debug
rootDir: {root}
addr: tcp://{tcp}
wsAddr: ws://{ws}
httpAddr: {api}
manager: {{addr: "{manager}"}}
demo: {{addr: "{demo}"}}
cluster: {{nodeId: 23, addr: "tcp://{cluster}"}}
supervisor: {{runtimeDir: {root}/r}}
external: {{ip: 127.0.0.1, tcpAddr: "{tcp}", wsAddr: "ws://{ws}"}}
intranet: {{tcpAddr: "{tcp}"}}
webhook: {{httpAddr: "http://127.0.0.1:{sink}/webhook", msgNotifyEventPushInterval: 100ms}}
auth: {{kind: jwt, users: ["admin:pwd:*", "guest:guest:[*:r]"]}}
"""


@dataclass(frozen=True)
class Addresses:
    """`host:port` of each listener."""

    api: str
    manager: str
    demo: str
    tcp: str
    ws: str


@contextlib.contextmanager
def node(programs: pathlib.Path, extra: str, sink_port: int) -> Iterator[Addresses]:
    """Starts a node with the lines `extra` in its configuration, and stops it in the end. After a failure its folder stays."""
    root = pathlib.Path(tempfile.mkdtemp(prefix="wkj"))
    ports = free_ports(6)
    tcp, ws, api, manager, demo, cluster = (f"127.0.0.1:{port}" for port in ports)
    addresses = Addresses(api, manager, demo, tcp, ws)
    config = root / "wukongim.yaml"
    config.write_text(CONFIG.format(root=root, sink=sink_port, cluster=cluster, **vars(addresses)) + extra)
    with (root / "out").open("w") as out:
        process = subprocess.Popen([programs / "wksupervisor", "run", "--config", config], stdout=out, stderr=out)
        try:
            wait_ready(api, process, root / "out")
            yield addresses
        except BaseException:
            print(f"logs of the node: {root}")
            raise
        finally:
            process.terminate()
            try:
                process.wait(STOP_S)
            except subprocess.TimeoutExpired:
                process.kill()
    shutil.rmtree(root)


def free_ports(count: int) -> list[int]:
    """Ports that nobody uses now. All are held until the last one is found, so that none comes twice."""
    with contextlib.ExitStack() as held:
        sockets = [held.enter_context(socket.socket()) for _ in range(count)]
        for each in sockets:
            each.bind(("127.0.0.1", 0))
        return [each.getsockname()[1] for each in sockets]


def wait_ready(api: str, process: subprocess.Popen[bytes], out: pathlib.Path) -> None:
    end = time.monotonic() + READY_S
    while time.monotonic() < end and process.poll() is None:
        with contextlib.suppress(OSError):  # refused, or 503 while it starts
            with urllib.request.urlopen(f"http://{api}/readyz", timeout=5):
                return
        time.sleep(0.05)
    raise RuntimeError(f"the node did not become ready:\n{out.read_text()}")
