"""What must hold after each step, whatever it was."""

import base64
import contextlib
import http.client
import json
import socket
import threading
from collections.abc import Iterator

from machine import OUTSIDE, Machine, expect, wait_for

REQUIRED_DAEMONS = {"cluster@0", "gateway@0", "api@0", "worker.user@0", "worker.channel@0", "worker.push@0"}
ALL_DAEMONS = REQUIRED_DAEMONS | {"plugin-host@0"}
LOOPBACK = "127.0.0.1"
HISTORY = {"login_uid": "ben", "channel_id": "ann", "channel_type": 1, "limit": 1000}


def request(host: str, port: int, path: str, body: object, token: str | None, timeout: float = 30) -> tuple[int, str]:
    """Status 0: no answer."""
    with contextlib.closing(http.client.HTTPConnection(host, port, timeout=timeout)) as connection:
        try:
            method = "GET" if body is None else "POST"
            connection.request(method, path, body and json.dumps(body), {"token": token} if token else {})
            response = connection.getresponse()
            return response.status, response.read().decode()
        except (OSError, http.client.HTTPException):
            return 0, ""


def logs_in_without_token(host: str, timeout: float) -> bool:
    login = {"jsonrpc": "2.0", "id": 1, "method": "connect", "params": {"uid": "eve", "deviceId": "d", "deviceFlag": 1}}
    try:
        with socket.create_connection((host, 5100), timeout) as connection:
            connection.sendall(json.dumps(login).encode())
            return b'"reasonCode":1,' in connection.recv(4096).replace(b"}", b",")
    except OSError:
        return False


@contextlib.contextmanager
def outside_needs_tokens() -> Iterator[None]:
    """No configuration of the model opens a port to other machines without a token. So that holds during a step too."""
    done = threading.Event()
    holes = []

    def probe() -> None:
        while True:
            is_last = done.wait(0.1)
            if request(OUTSIDE, 5001, "/channel/messagesync", HISTORY, None, timeout=0.3)[0] == 200:
                holes.append("the backend API")
            if logs_in_without_token(OUTSIDE, timeout=0.3):
                holes.append("the port for clients")
            if is_last:
                return

    thread = threading.Thread(target=probe)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()
    expect(not holes, f"other machines reach {' and '.join(set(holes))} without a token")


def check_reports(machine: Machine, caller: str, has_run: bool) -> None:
    """`status` and `why` agree with the processes that exist."""
    processes = machine.processes()
    daemons = machine.daemons()
    status = machine.wkctl(caller, "status", "-o", "name")
    why = machine.wkctl(caller, "why")
    is_owner = caller in ("owner", "cron")
    if processes and not is_owner and machine.layout == "home":
        expect(status.code == 69, "another user's node is only named")
        expect("lab-owner" in status.text, "the status does not name the user of the node")
    elif "supervisor" in processes and caller == "stranger":
        expect((status.code, why.code) == (77, 77), "a stranger is not refused with 77")
    elif "supervisor" in processes:
        expect(status.code in ((0, 1) if daemons else (3,)), f"the status ends with {status.code} for {processes}")
        document = json.JSONDecoder().raw_decode(machine.wkctl(caller, "status", "-o", "json").text)[0]
        listed = {row["name"]: row["pid"] for row in document["instances"] if row["pid"]}
        expect(listed == daemons, f"the status lists {listed}, but {daemons} run")
        expect(why.code == 0, "`why` fails")
        says_ready = "all processes are ready" in why.text
        expect(says_ready == (daemons.keys() >= ALL_DAEMONS), f"`why` is wrong for {daemons}")
    elif daemons:
        expect(status.code == 69, "the status does not end with 69 without a supervisor")
        for result in (status, why):
            named = {name for name in ALL_DAEMONS if name in result.text}
            expect(named == daemons.keys() & ALL_DAEMONS, f"{named} are named, but {daemons} run without a supervisor")
    else:
        expect(status.code == 69, "the status of a stopped node does not end with 69")
        expect("@0" not in status.text, "the status names daemons that do not run")
        if has_run and is_owner:
            expect(why.code == 0, "`why` fails on a stopped node")
            for command in ("logs", "events"):
                result = machine.wkctl(caller, command, "-o", "name")
                expect(result.code == 0, f"`{command}` fails on a stopped node")


def check_tokens(possible: set[str | None], former: set[str | None]) -> str | None:
    """The backend API requires one of the `possible` tokens, and no `former` one. Returns the one that it accepts."""

    def accepted() -> list[str | None]:
        tokens = possible | former | {None}
        return [token for token in tokens if request(LOOPBACK, 5001, "/channel/messagesync", HISTORY, token)[0] == 200]

    expect(wait_for(accepted), "the backend API does not answer")
    tokens = accepted()
    token = None if None in tokens else tokens[0]
    expect(token in possible, f"the backend API accepts the token {token}, but the settings require one of {possible}")
    return token


def check_messages(stored: list[str], token: str | None) -> None:
    """The history has the stored messages. Adds another one."""
    stored.append(base64.b64encode(f"message {len(stored)}".encode()).decode())
    message = {"from_uid": "ann", "channel_id": "ben", "channel_type": 1, "client_msg_no": str(len(stored))}
    message["payload"] = stored[-1]
    expect(wait_for(lambda: request(LOOPBACK, 5001, "/message/send", message, token)[0] == 200), "nothing is stored")
    _, text = request(LOOPBACK, 5001, "/channel/messagesync", HISTORY, token)
    found = [message["payload"] for message in json.loads(text)["messages"]]
    expect(found == stored, f"the history has {len(found)} of {len(stored)} messages")


def check_monitoring(is_supervised: bool, token: str | None) -> None:
    expect(wait_for(lambda: request(LOOPBACK, 5300, "/readyz", None, token)[0] == 200), "/readyz is not green")
    series = f"wk_supervisor_up {int(is_supervised)}"
    expect(series in request(LOOPBACK, 5300, "/metrics", None, token)[1], f"/metrics lacks {series}")
