"""Follows the manual as an operator does, on three hosts under systemd. Commands and files are read from the pages.

    manual.py ROOTFS PACKAGE      `cargo xtask boot` makes both, and runs this as root
"""

import base64
import contextlib
import http.client
import json
import re
import shlex
import shutil
import signal
import socket
import sys
import tempfile
import textwrap
import time
from pathlib import Path

from hosts import TIMEOUT, Host, enter_private_network, wait_for

DOCS = Path(__file__).resolve().parents[4] / "docs"
INSTALL = "start/install.md"
PRODUCTION = "operate/production.md"
TLS = "operate/tls.md"
CLUSTER = "operate/cluster.md"
LOAD_BALANCER = "operate/load-balancer.md"
BACKUP = "operate/backup.md"
MONITORING = "operate/monitoring.md"
CONFIG = "/etc/wukongim/wukongim.yaml"
PACKAGE = "/root/wukongim_test.deb"
MANAGER_TOKEN = "/etc/wukongim/manager-token"
PUBLIC_NAME = "chat.example.com"
USERS = ["ann", "ben", "cat"]
# A user in the group wukongim-adm.
MEMBER = "alice"
MEMBER_COMMANDS = [
    "wkctl status",
    "wkctl check",
    "wkctl nodes",
    "wkctl locks",
    "wkctl plugins",
    "wkctl webhooks",
    "wkctl alerts",
    "wkctl verify",
    "wkctl backup node.tar",
    "wkctl conversations rebuild",
    "openssl rand -hex 16 | wkctl manager password --stdin",
]
GROUP = {"channel_id": "g1", "channel_type": 2}
STARTED = time.monotonic()


def step(text):
    print(f"--- {text} ({time.monotonic() - STARTED:.0f} s)", flush=True)


def block(page, words):
    """Returns the first block of code on a page that has these words."""
    blocks = re.findall(r"^ *```\w*\n(.*?)^ *```", (DOCS / page).read_text(), re.MULTILINE | re.DOTALL)
    found = [text for text in blocks if words in text]
    assert found, f"{page} has no block with {words}"
    return textwrap.dedent(found[0])


def line(page, words):
    """Returns one command of a block."""
    return next(text for text in block(page, words).splitlines() if words in text)


def expect(words, text):
    assert words in text, f"{words!r} is missing in:\n{text}"


def wait_output(host, command, words):
    wait_for(f"{words!r} from `{command}` on {host.name}", lambda: words in host.try_shell(command).stdout)


def manager_token(host: Host) -> str:
    if host.file(MANAGER_TOKEN).exists():
        return host.file(MANAGER_TOKEN).read_text().strip()
    return re.findall(r"^managerToken: (.*)", host.file(CONFIG).read_text(), re.MULTILINE)[0]


def post(host, path, body):
    """Calls the backend API, and retries after 503 as a backend does."""

    def attempt():
        with contextlib.closing(http.client.HTTPConnection(host.address, 5001, timeout=TIMEOUT)) as connection:
            connection.request("POST", path, json.dumps(body), {"token": manager_token(host)})
            response = connection.getresponse()
            text = response.read()
        assert response.status in (200, 503), f"{path}: {response.status} {text}"
        return response.status == 200 and text

    return json.loads(wait_for(path, attempt))


class Client:
    """A user who is logged in over TCP, with JSON-RPC."""

    def __init__(self, host, uid):
        self.socket = socket.create_connection((host.address, 5100), TIMEOUT)
        self.received = ""
        self.call("connect", {"uid": uid, "token": f"token of {uid}", "deviceId": uid, "deviceFlag": 1})

    def call(self, method, params):
        self.socket.sendall(json.dumps({"jsonrpc": "2.0", "id": method, "method": method, "params": params}).encode())
        self.wait_text(f'"id":"{method}","result"')

    def wait_text(self, text):
        while text not in self.received:
            assert '"error"' not in self.received, self.received
            data = self.socket.recv(65536)
            assert data, f"disconnected after {self.received}"
            self.received += data.decode()


def chat(hosts, history):
    """A user on each node writes to the group. All others get it, and all nodes have the same history."""
    clients = [Client(host, uid) for host, uid in zip(hosts, USERS, strict=True)]
    for sender in clients:
        number = f"number-{len(history):03}"
        history.append(base64.b64encode(number.encode()).decode())
        sender.call("send", {"channelId": "g1", "channelType": 2, "clientMsgNo": number, "payload": history[-1]})
        for receiver in clients:
            if receiver is not sender:
                receiver.wait_text(number)
    for client in clients:
        client.socket.close()
    for host in hosts:
        messages = post(host, "/channel/messagesync", GROUP | {"login_uid": "ann", "limit": 100})["messages"]
        assert [message["payload"] for message in messages] == history, f"{host.name}: {messages}"


def install_package(host, rootfs, package):
    host.boot_new_disk(rootfs)
    shutil.copy(package, host.file(PACKAGE))
    # The hosts reach no mirror.
    host.file("/etc/apt/apt.conf.d/offline").write_text('APT::Install-Recommends "false";\n')
    expect("wksupervisor init", host.shell(line(INSTALL, "apt install ./")))


def check_upgrade_keeps_file(host: Host) -> None:
    """dpkg treats a configuration file alike for every version. A question about it would fail without a terminal."""
    before = host.file(CONFIG).read_text()
    host.shell(f"dpkg -i {PACKAGE}")
    assert host.file(CONFIG).read_text() == before, "the upgrade has changed the file"
    assert host.shell("ls -A /etc/wukongim").split() == ["wukongim.yaml"]
    check_file_owner(host)


def check_file_owner(host: Host) -> None:
    assert host.shell(f"stat -c '%U:%G %a' {CONFIG}").strip() == "root:wukongim 640"


def check_login_needs_token(host: Host) -> None:
    params = {"uid": "test-ben", "deviceId": "d1", "deviceFlag": 1}
    with socket.create_connection((host.address, 5100), TIMEOUT) as client:
        client.sendall(json.dumps({"jsonrpc": "2.0", "id": "1", "method": "connect", "params": params}).encode())
        expect('"error"', client.recv(65536).decode())


def add_member(host: Host) -> None:
    host.shell(f"useradd --create-home {MEMBER}")
    host.shell(line(INSTALL, "usermod").replace("NAME", MEMBER))


def try_single_node(host: Host) -> None:
    """Follows the install page and the commands that `init` prints. Leaves a new installation."""
    init = line(INSTALL, "wksupervisor init")
    check_upgrade_keeps_file(host)
    expect("run this as root", host.shell(as_member("wksupervisor init"), exit_code=77))
    host.shell(line(INSTALL, "systemctl enable"))
    check_login_needs_token(host)
    expect("is running", host.shell(init, exit_code=75))
    host.shell("systemctl stop wukongim")
    expect("/var/lib/wukongim/data has data", host.shell(init, exit_code=78))
    host.shell("mv /var/lib/wukongim/data /var/lib/wukongim/trial")

    commands = [text for text in host.shell(init).splitlines() if text.startswith("  ")]
    check_file_owner(host)
    expect('"payload":"aGk="', host.shell("\n".join(commands)))
    check_login_needs_token(host)
    expect("already written", host.shell(init, exit_code=78))

    check_upgrade_keeps_file(host)
    host.shell("systemctl restart wukongim")
    check_login_needs_token(host)
    expect("true", host.shell(as_member("wkctl config tokenAuthOn")))
    reinstall(host)


def reinstall(host: Host) -> None:
    """A purge keeps the data. They do not start with the package's file, which lacks their token."""
    expect("rm -r /var/lib/wukongim", host.shell("dpkg -P wukongim"))
    host.shell(f"dpkg -i {PACKAGE}")
    expect("managerToken", host.shell("wksupervisor check", exit_code=78))
    host.shell("find /var/lib/wukongim -mindepth 1 -delete")


def install_certificate(host: Host) -> str:
    """Installs a self-signed certificate with the hook for certbot, and returns it."""
    host.shell(
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 90"
        f" -subj /CN={PUBLIC_NAME} -addext subjectAltName=DNS:{PUBLIC_NAME} -keyout privkey.pem -out fullchain.pem"
    )
    host.shell("RENEWED_LINEAGE=/root\n" + block(TLS, "RENEWED_LINEAGE"))
    return host.file("/root/fullchain.pem").read_text()


def try_production_node(host: Host, visitor: Host) -> None:
    """Follows the production page, and verifies the node from another host. Leaves a new installation."""
    host.shell(block(PRODUCTION, "oflag=dsync"))
    host.shell(block(PRODUCTION, "MemoryMax="))
    host.shell(block(PRODUCTION, "wksupervisor init"))
    certificate = install_certificate(host)
    settings = host.file(CONFIG).read_text()
    settings = re.sub(r"^clients:\n  addr: .*\n", block(PRODUCTION, "tls: true"), settings, flags=re.MULTILINE)
    host.file(CONFIG).write_text(settings + block(PRODUCTION, "wssAddr:"))
    host.shell(block(PRODUCTION, "wksupervisor check"))
    host.shell(block(PRODUCTION, "systemctl enable"))
    output = host.shell(block(PRODUCTION, "api /route"))
    for words in [f"wss://{PUBLIC_NAME}:5210", '"reason":1', '"payload":"aGk="']:
        expect(words, output)

    visitor.file("/root/trusted.pem").write_text(certificate)
    visitor.shell(f"echo {host.address} {PUBLIC_NAME} >>/etc/hosts")
    # curl ends the WebSocket connection with a timeout, which is an error.
    output = visitor.shell("set +o pipefail\nexport CURL_CA_BUNDLE=trusted.pem\n" + block(PRODUCTION, "Upgrade:"))
    expect("ready", output)
    expect("HTTP/1.1 101", output)
    reinstall(host)


def write_files(host: Host) -> dict[str, str]:
    """Returns the files of all nodes by their names."""
    host.shell(block(CLUSTER, "--nodes"))
    return {path.name: path.read_text() for path in host.file("/root").glob("wukongim-*.yaml")}


def configure(host: Host, files: dict[str, str]) -> None:
    name = f"wukongim-{1000 + host.number}.yaml"
    host.file(f"/root/{name}").write_text(files[name])
    host.shell(block(CLUSTER, "--from").replace("wukongim-1001.yaml", name))
    host.shell(block(CLUSTER, "sed -i -E").replace("10.0.0.1:", f"{host.address}:"))
    with host.file(CONFIG).open("a") as file:
        file.write(block(LOAD_BALANCER, "proxyProtocol:"))
    check_file_owner(host)
    host.shell(block(PRODUCTION, "wksupervisor check"))


def as_member(command):
    return f"runuser --login {MEMBER} --command {shlex.quote(command)}"


def check_api_needs_token(host):
    url = f"http://{host.address}:5001/user/token"
    assert host.shell(f"curl -sS -o /dev/null -w '%{{http_code}}' -d '{{}}' {url}") == "401"


def use_wkctl_as_member(host):
    for command in MEMBER_COMMANDS:
        host.shell(as_member(command))
    expect(MEMBER, host.shell(f"stat -c %U /home/{MEMBER}/node.tar"))
    expect("forwarded the call", host.shell(as_member("wkctl events")))


def move_secret(host: Host) -> None:
    """Moves the token of a running node into a file of its own."""
    token = manager_token(host)
    host.shell(block(PRODUCTION, "_FILE="))
    host.shell(f"chgrp root {MANAGER_TOKEN}")
    check = block(PRODUCTION, "wksupervisor check")
    expect("manager-token cannot be read by wukongim", host.shell(check, exit_code=78))
    host.shell(f"chgrp wukongim {MANAGER_TOKEN}")
    host.shell(check)
    host.shell(as_member("wkctl reload --apply"))
    settings = host.shell(as_member("wkctl config managerToken"))
    expect("/etc/default/wukongim", settings)
    assert token not in settings
    check_api_needs_token(host)


def verify_cluster(hosts):
    output = hosts[0].shell(block(CLUSTER, "/readyz"))
    for host in hosts:
        expect(f"{host.address}:11110", output)
        wait_output(host, "wkctl nodes", "All is well. One node may fail.")


def check_supervisor_metrics(host):
    page = host.shell(f"curl -fsS http://{host.address}:5300/metrics")
    names = re.findall(r"`(wk_supervisor_\w+)`", (DOCS / MONITORING).read_text())
    assert names, "the page names metrics of the supervisor"
    missing = [name for name in names if f"\n{name}" not in page]
    assert not missing, f"/metrics lacks {missing}"


def set_up(hosts):
    """Starts the cluster."""
    first = hosts[0]
    for host in hosts:
        host.shell(block(CLUSTER, "systemctl enable"))
    verify_cluster(hosts)
    check_api_needs_token(first)
    for host in hosts:
        check_supervisor_metrics(host)
    for uid in USERS:
        post(first, "/user/token", {"uid": uid, "token": f"token of {uid}", "device_flag": 1, "device_level": 1})
    post(first, "/channel", GROUP | {"subscribers": USERS})


def back_up(hosts, history):
    """Returns a backup. The nightly one has no messages, so the trial succeeds only with the increment."""
    host = hosts[1]
    host.shell(block(BACKUP, "wukongim-backup.timer"))
    host.shell("systemctl start wukongim-backup")
    chat(hosts, history)
    host.shell(block(BACKUP, "--since"))
    expect("1 in the backup, 1 in the node that runs", host.shell(block(BACKUP, "try-backup")))
    verify_cluster(hosts)
    host.shell(line(BACKUP, "wkctl backup node.tar"))
    return host.file("/root/node.tar").read_bytes()


def empty(hosts):
    for host in hosts:
        host.shell(block(BACKUP, "systemctl stop"))


def join(hosts):
    for host in hosts:
        host.shell(block(BACKUP, "with an empty data folder"))


def restore(hosts):
    hosts[0].shell(block(BACKUP, "wkctl restore --check node.tar"))
    empty(hosts)
    expect("stop all other nodes", hosts[0].shell(block(BACKUP, "wkctl restore node.tar")))


def follow_manual(hosts, rootfs, package):
    step("install on three hosts")
    for host in hosts:
        install_package(host, rootfs, package)
    add_member(hosts[0])
    step("a single node: init, a first chat, and upgrades of the package")
    try_single_node(hosts[0])
    step("a single node for production, with TLS")
    try_production_node(hosts[0], hosts[1])
    step("a cluster: configuration, start and metrics")
    files = write_files(hosts[0])
    for host in hosts:
        configure(host, files)
    set_up(hosts)
    step("wkctl as a member of the group, and a secret in its own file")
    use_wkctl_as_member(hosts[0])
    move_secret(hosts[0])
    step("chat, backups, and a trial restore")
    history = []
    backup = back_up(hosts, history)

    step("all disks are lost")
    for host in hosts:
        host.destroy()
    for host in hosts:
        install_package(host, rootfs, package)
        configure(host, files)
        host.file("/root/node.tar").write_bytes(backup)
    step("restore, and chat with the old tokens")
    restore(hosts)
    join(hosts[1:])
    verify_cluster(hosts)
    chat(hosts, list(history))

    step("by mistake, the backup is restored on each node")
    restore(hosts)
    for host in hosts[1:]:
        output = host.shell(block(BACKUP, "wkctl restore node.tar").strip() + " --timeout 12s", exit_code=9)
        expect("`wkctl status` says what it waits for", output)
        wait_output(host, "wkctl status", "another cluster has answered at 10.0.0.1:11110")
        assert host.try_shell(f"curl -f --max-time 5 http://{host.address}:5300/readyz").returncode != 0
    wait_output(hosts[0], "wkctl status", "critical: The nodes belong to different clusters")
    step("the other nodes are emptied")
    empty(hosts[1:])
    join(hosts[1:])
    verify_cluster(hosts)
    chat(hosts, list(history))


def main():
    rootfs, package = sys.argv[1:]
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("ended by SIGTERM"))
    # Clients connect directly, so this is not the address of the balancer.
    enter_private_network("10.0.0.20")
    with tempfile.TemporaryDirectory(prefix="wk-manual") as folder, contextlib.ExitStack() as cleanup:
        hosts = [Host(number, f"10.0.0.{number}", Path(folder)) for number in (1, 2, 3)]
        for host in hosts:
            cleanup.callback(host.destroy)
        try:
            follow_manual(hosts, rootfs, package)
        except Exception:
            report = "set +e; wkctl status; journalctl -n 20 -u 'wukongim*'; tail -n 20 /var/log/wukongim/cluster*.log"
            for host in filter(Host.init_pid, hosts):
                print(f"=== {host.name}\n{host.try_shell(report).stdout}", flush=True)
            raise
    step("manual test passed")


if __name__ == "__main__":
    main()
