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
BACKUP = "operate/backup.md"
MONITORING = "operate/monitoring.md"
MANAGER_TOKEN = "/etc/wukongim/manager-token"
SECRETS = [MANAGER_TOKEN, "/etc/wukongim/cluster-token"]
USERS = ["ann", "ben", "cat"]
# A user in the group wukongim-adm.
MEMBER = "alice"
MEMBER_COMMANDS = [
    "wkctl status",
    "wkctl check --production",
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


def post(host, path, body):
    """Calls the backend API, and retries after 503 as a backend does."""

    def attempt():
        with contextlib.closing(http.client.HTTPConnection(host.address, 5001, timeout=TIMEOUT)) as connection:
            connection.request("POST", path, json.dumps(body), {"token": host.file(MANAGER_TOKEN).read_text().strip()})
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
    shutil.copy(package, host.file("/root/wukongim_test.deb"))
    # The hosts reach no mirror.
    host.file("/etc/apt/apt.conf.d/offline").write_text('APT::Install-Recommends "false";\n')
    host.shell(line(INSTALL, "apt install ./"))


def configure(host):
    config = block(PRODUCTION, "mode: release").replace("nodeId: 1001", f"nodeId: {1000 + host.number}")
    config, count = re.subn(r"(?<!@)10\.0\.0\.1:", f"{host.address}:", config)
    assert count == 6, "the page speaks of six addresses"
    file = host.file("/etc/wukongim/wukongim.yaml")
    # The page says to keep this key.
    admin_group = re.findall(r"^supervisor:\n +adminGroup:.*\n", file.read_text(), re.MULTILINE)[0]
    file.write_text(config + admin_group)
    host.file("/etc/default/wukongim").write_text(block(PRODUCTION, "_FILE="))


def start_with_defaults(host):
    """Follows the rest of the install page."""
    host.shell(line(INSTALL, "wksupervisor check"))
    host.shell(line(INSTALL, "systemctl enable"))
    host.shell(f"useradd --create-home {MEMBER}")
    host.shell(line(INSTALL, "usermod").replace("NAME", MEMBER))
    wait_output(host, "curl -sS -o /dev/null -w '%{http_code}' http://127.0.0.1:5300/readyz", "200")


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
    settings = host.shell(as_member("wkctl config managerToken"))
    expect("/etc/default/wukongim", settings)
    assert host.file(MANAGER_TOKEN).read_text().strip() not in settings


def copy_secrets(host, secrets):
    for path, text in secrets.items():
        host.file(path).write_text(text)
        host.file(path).chmod(0o640)
    check = block(PRODUCTION, "wksupervisor check")
    expect("cluster-token cannot be read by wukongim", host.shell(check, exit_code=78))
    host.shell(block(PRODUCTION, "chown"))
    host.shell(check)


def verify_cluster(hosts):
    output = hosts[0].shell(block(PRODUCTION, "/readyz"))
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
    """Starts the cluster, and returns its secrets."""
    first = hosts[0]
    first.shell(block(PRODUCTION, "openssl rand"))
    first.shell(block(PRODUCTION, "wksupervisor check"))
    secrets = {path: first.file(path).read_text() for path in SECRETS}
    for host in hosts[1:]:
        copy_secrets(host, secrets)
    for host in hosts:
        host.shell(block(PRODUCTION, "systemctl enable"))
    expect("true", first.shell(as_member(block(PRODUCTION, "wkctl reload --apply"))))
    check_api_needs_token(first)
    verify_cluster(hosts)
    for host in hosts:
        check_supervisor_metrics(host)
    for uid in USERS:
        post(first, "/user/token", {"uid": uid, "token": f"token of {uid}", "device_flag": 1, "device_level": 1})
    post(first, "/channel", GROUP | {"subscribers": USERS})
    return secrets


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
    step("install on three hosts, and start the first")
    for host in hosts:
        install_package(host, rootfs, package)
    start_with_defaults(hosts[0])
    step("configuration, secrets, start and metrics")
    for host in hosts:
        configure(host)
    secrets = set_up(hosts)
    step("wkctl as a member of the group")
    use_wkctl_as_member(hosts[0])
    step("chat, backups, and a trial restore")
    history = []
    backup = back_up(hosts, history)

    step("all disks are lost")
    for host in hosts:
        host.destroy()
    for host in hosts:
        install_package(host, rootfs, package)
        configure(host)
        copy_secrets(host, secrets)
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
