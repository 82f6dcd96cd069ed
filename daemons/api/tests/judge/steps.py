"""The words of scenario files. Each gives plain data, which `runner.py` carries out.

A text "$name" is replaced by a saved value with its type, "${name}" inside a longer text by its text.
All ids of a scenario begin with its name and "_": webhooks are told apart by it.
"""

import base64
from typing import Any

Step = dict[str, Any]


def b64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def http(method: str, path: str, body: Any = None, **options: Any) -> Step:
    """A request. Options:
    port     "api" (default), "manager" or "demo"
    headers  further headers
    raw      the body is a text and is sent as it is, not as JSON
    save     {name: place in the answer}, for later steps
    until    (place, value): repeated for up to 30 s until the answer has it
    head     names of the answer's headers to compare
    shape    only names and types of the answer are compared
    pick     of a list `messages` only this member is kept
    """
    return {"do": "http", "method": method, "path": path, "body": body, **options}


def get(path: str, **options: Any) -> Step:
    return http("GET", path, **options)


def post(path: str, body: Any = None, **options: Any) -> Step:
    return http("POST", path, body, **options)


def connect(name: str, uid: str, kind: str = "json", **options: Any) -> Step:
    """A client logs in, as "json", "ws" (JSON-RPC) or "bin" (WKProto). Options: token, flag, device, version, ack, sent."""
    return {"do": "connect", "name": name, "uid": uid, "kind": kind, **options}


def send(name: str, channel: str, channel_type: int, text: str, flags: tuple[str, ...] = ("redDot",), **extra: Any) -> Step:
    """A client's SEND. Its answer is read with `frames`."""
    return {
        "do": "send",
        "name": name,
        "channel": channel,
        "type": channel_type,
        "text": text,
        "flags": list(flags),
        "extra": extra,
    }


def ping(name: str) -> Step:
    return {"do": "ping", "name": name}


def frames(name: str, count: int = 1, sent: int | None = None) -> Step:
    """What a client received since the last look: waits for as many frames as the original sent, and `count` at least, then a moment for more.

    Where fewer come, `sent` says how many.
    """
    return {"do": "frames", "name": name, "count": count, "sent": sent}


def close(name: str) -> Step:
    return {"do": "close", "name": name}


def hooks(count: int, sent: int | None = None) -> Step:
    """What the webhook heard of this scenario since the last look, sorted. Waits as `frames` does."""
    return {"do": "hooks", "count": count, "sent": sent}


def wait(seconds: float) -> Step:
    """Only where nothing can be waited for: to see that something does not happen."""
    return {"do": "wait", "seconds": seconds}


def stored(channel: str, channel_type: int, count: int, login: str = "") -> Step:
    """Waits until the channel's newest message has the number `count`."""
    query = f"channel_id={channel}&channel_type={channel_type}&login_uid={login}"
    return get(f"/channel/max_message_seq?{query}", until=("message_seq", count))


def message(channel: str, channel_type: int, text: str = "hi", sender: str = "", **more: Any) -> Step:
    """`POST /message/send` with a text as payload."""
    body: dict[str, Any] = {"channel_id": channel, "channel_type": channel_type, "payload": b64(text)}
    if sender:
        body["from_uid"] = sender
    return post("/message/send", {**body, **more})


def expect(step: Step, parts: dict[str, Any]) -> Step:
    """For what was never recorded: places in the answer and what stands there: `{"body.messages.0.payload": "eA=="}`."""
    return {**step, "expect": parts}
