"""Carries out the steps of a scenario against a server and notes what came back."""

import http.client
import json
import re
import time
import urllib.parse
from typing import Any

from clients import KINDS, Client
from labels import Labels, shape
from node import Addresses
from sink import Sink
from steps import Step

Result = dict[str, Any]

PATIENCE_S = 30.0  # for what is sure to come
HOOKS_QUIET_S = 0.7  # longer than the server collects webhooks
SILENT = ("wait", "close")  # steps that give nothing


class Runner:
    """One scenario on its way."""

    def __init__(self, name: str, addresses: Addresses, sink: Sink) -> None:
        self.prefix = name + "_"
        self.addresses = addresses
        self.sink = sink
        self.labels = Labels({address: f"<{port}>" for port, address in vars(addresses).items()})
        self.saved: dict[str, Any] = {}
        self.clients: dict[str, Client] = {}
        self.heard: set[str] = set()  # events that a webhook told

    def run(self, steps: list[Step]) -> list[Result]:
        """What came back from each step but the silent ones."""
        results = []
        try:
            for step in steps:
                action, words = step["do"], {name: value for name, value in step.items() if name not in ("do", "expect")}
                try:
                    result = getattr(self, "do_" + action)(**self.fill(words))
                except (OSError, http.client.HTTPException, KeyError) as error:
                    result = {"failed": f"{type(error).__name__}: {self.labels.clean(str(error))}"}
                if action not in SILENT:
                    results.append({"step": title(step), **(result or {})})
        finally:
            for client in self.clients.values():
                client.close()
        return results

    def fill(self, value: Any) -> Any:
        """Puts saved values into a step."""
        if isinstance(value, dict):
            return {name: self.fill(item) for name, item in value.items()}
        if isinstance(value, (list, tuple)):
            return [self.fill(item) for item in value]
        if isinstance(value, str) and value.startswith("$") and value[1:] in self.saved:
            return self.saved[value[1:]]
        if isinstance(value, str):
            return re.sub(r"\$\{(\w+)\}", lambda found: str(self.saved.get(found.group(1), "")), value)
        return value

    def do_http(
        self,
        method: str,
        path: str,
        body: Any,
        port: str = "api",
        headers: dict[str, str] | None = None,
        raw: bool = False,
        until: list[Any] | None = None,
        save: dict[str, str] | None = None,
        pick: str = "",
        shape: bool = False,
        head: tuple[str, ...] = (),
    ) -> Result:
        end = time.monotonic() + PATIENCE_S
        while True:
            try:
                status, answer_headers, data = self.request(method, path, body, port, headers or {}, raw)
            except ConnectionRefusedError:
                return {"status": 404, "type": "", "body": "nothing listens"}
            kind = answer_headers.get("Content-Type", "")
            answer = read(data, kind)
            if until is None or lookup(answer, until[0]) == until[1] or time.monotonic() > end:
                break
            time.sleep(0.05)
        for name, place in (save or {}).items():
            self.saved[name] = lookup(answer, place)
        result = {"status": status, "type": kind, "body": self.compared(answer, pick, shape and status != 404)}
        if head:
            result["headers"] = {name: self.labels.clean(answer_headers.get(name, "(absent)")) for name in head}
        return result

    def compared(self, answer: Any, pick: str, only_shape: bool) -> Any:
        """The part of an answer that is compared."""
        if pick and isinstance(answer, dict) and "messages" in answer:
            answer = {**answer, "messages": [item[pick] for item in answer["messages"]]}
        return shape(answer) if only_shape else self.labels.clean(answer)

    def request(
        self, method: str, path: str, body: Any, port: str, headers: dict[str, str], raw: bool
    ) -> tuple[int, http.client.HTTPMessage, bytes]:
        connection = http.client.HTTPConnection(getattr(self.addresses, port), timeout=PATIENCE_S)
        data = None if body is None else body.encode() if raw else json.dumps(body, ensure_ascii=False).encode()
        kind = {} if data is None else {"Content-Type": "application/json"}
        connection.request(method, urllib.parse.quote(path, safe="/?&=%:+,"), data, {**kind, **headers})
        answer = connection.getresponse()
        content = answer.read()
        connection.close()
        return answer.status, answer.headers, content

    def do_connect(self, name: str, uid: str, kind: str, sent: int, **options: Any) -> Result:
        address = self.addresses.ws if kind == "ws" else self.addresses.tcp
        client = self.clients[name] = KINDS[kind](address, uid, **options)
        client.start()
        return self.do_frames(name, 1, sent)

    def do_send(self, name: str, channel: str, type: int, text: str, flags: list[str], extra: dict[str, Any]) -> None:
        self.clients[name].send(channel, type, text.encode(), flags, extra)

    def do_ping(self, name: str) -> None:
        self.clients[name].ping()

    def do_frames(self, name: str, count: int, sent: int) -> Result:
        new = self.clients[name].take(sent, PATIENCE_S)
        new.sort(key=lambda frame: (frame["frame"], frame.get("channelId", "")))
        return {"frames": [self.labels.clean(frame) for frame in new]}

    def do_close(self, name: str) -> None:
        self.clients.pop(name).close()

    def do_wait(self, seconds: float) -> None:
        time.sleep(seconds)

    def do_hooks(self, count: int, sent: int) -> Result:
        found: list[dict[str, Any]] = []
        end = time.monotonic() + PATIENCE_S
        while len(found) < sent and time.monotonic() < end:
            time.sleep(0.05)
            found += self.new_hooks()
        time.sleep(HOOKS_QUIET_S)
        found += self.new_hooks()
        found.sort(key=hook_order)
        return {"hooks": [{**hook, "entry": self.labels.clean(hook["entry"])} for hook in found]}

    def new_hooks(self) -> list[dict[str, Any]]:
        """What was not heard before: an event may be told twice (webhook-protocol.md §3, §5)."""
        new = []
        for hook in self.sink.take(self.prefix):
            text = json.dumps(hook)
            if text not in self.heard:
                self.heard.add(text)
                new.append(hook)
        return new


def hook_order(hook: dict[str, Any]) -> tuple[str, str]:
    entry = hook["entry"]
    return hook["event"], entry if isinstance(entry, str) else str(entry.get("message_id", 0))


def read(data: bytes, kind: str) -> Any:
    if not data:
        return None
    try:
        return json.loads(data)
    except ValueError:
        return {"html": True} if "html" in kind else {"text": data.decode(errors="replace")[:300], "bytes": "some"}


def lookup(value: Any, place: str) -> Any:
    """`a.0.b` in nested JSON; None where nothing stands."""
    for part in place.split(".") if place else []:
        try:
            value = value[int(part)] if isinstance(value, list) else value[part]
        except (KeyError, IndexError, TypeError, ValueError):
            return None
    return value


def title(step: Step) -> str:
    """How a step is called in the recorded answers and in `accepted.txt`."""
    if step["do"] != "http":
        shown = ((name, value) for name, value in step.items() if name not in ("do", "expect", "sent"))
        return " ".join([step["do"], *(f"{name}={value}" for name, value in shown)])
    body = step["body"]
    text = "" if body is None else body if step.get("raw") else json.dumps(body, ensure_ascii=False)
    port = "" if step.get("port", "api") == "api" else f" [{step['port']}]"
    headers = f" {json.dumps(step['headers'])}" if step.get("headers") else ""
    return f"{step['method']} {step['path']}{port}{headers} {text[:400]}".strip()
