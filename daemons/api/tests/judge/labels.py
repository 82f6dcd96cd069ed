"""Makes answers comparable: what differs from run to run becomes a label such as `<message 1>` or `<time s>`.

A label keeps its identity within a scenario: what was equal before is equal after.
"""

import json
import re
import time
from typing import Any

ABSENT_WHEN_0 = {"timeDiff"}
VOLATILE = {
    *("uptime", "idle", "last_activity", "exp", "iat", "port", "goroutine", "mem", "cpu", "in_bytes", "out_bytes"),
    *("commit", "commit_date", "tree_state", "app_version", "config_version", "last_offline", "get_count", "node_version"),
    *("log_index", "conf_version", "slot", "slot_count", "slot_leader_count"),
}
MESSAGE_ID = re.compile(r"^\d{18,19}$")
GENERATED = re.compile(r"[0-9a-f]{32}(0|cmd)?")
JWT = re.compile(r"eyJ[\w-]+\.[\w-]+\.[\w-]+")
MOMENT = re.compile(r"\d{4}[-/]\d\d[-/]\d\d[T ]\d\d:\d\d(:\d\d)?(\.\d+)?(Z|[+-]\d\d:\d\d)?")
ONLINE_STATUS = re.compile(r"^(.+)-(\d+)-([01])-(\d+)-(\d+)-(\d+)$")
UNITS = {"s": 1, "ms": 10**3, "us": 10**6, "ns": 10**9}
FAR = 86400 * 40  # times further away than this many seconds are plain numbers


class Labels:
    """The labels of one scenario."""

    def __init__(self, addresses: dict[str, str]) -> None:
        self.addresses = addresses
        self.seen: dict[tuple[str, str], str] = {}

    def label(self, kind: str, value: object) -> str:
        count = sum(1 for known, _ in self.seen if known == kind)
        return self.seen.setdefault((kind, str(value)), f"<{kind} {count + 1}>")

    def clean(self, value: Any, name: str = "") -> Any:
        """`value` with labels; `name` is that of the member it stands in."""
        if isinstance(value, dict):
            if "proxy_type_format" in value:  # a connection of /connz
                value = {**value, "id": "<conn>"}
            return {key: self.clean(item, key) for key, item in value.items() if key not in ABSENT_WHEN_0}
        if isinstance(value, list):
            return [self.clean(item, name) for item in value]
        if isinstance(value, bool) or value is None:
            return value
        if name in VOLATILE:
            return f"<{type(value).__name__}>"
        return self.text(value, name) if isinstance(value, str) else self.number(value, name)

    def number(self, value: float, name: str) -> Any:
        if is_message_id(name) and value > 10**15:
            return self.label("message", value)
        if name == "term":
            return min(value, 1)  # it was recorded after one election; a busy machine may need more
        for unit, factor in UNITS.items():
            if abs(value / factor - time.time()) < FAR:
                return f"<time {unit}>"
        return "<big id>" if abs(value) > 10**15 else value

    def text(self, value: str, name: str) -> Any:
        if name == "last_msg_time_format" and re.fullmatch(r"\d+s", value):
            return "0s"  # it was recorded within a second
        if name == "data" and value.startswith("{"):
            try:
                return {"json text": self.clean(json.loads(value))}
            except ValueError:
                pass  # it only looks like JSON
        if MESSAGE_ID.match(value) and name.lower().replace("_", "") != "channelid":
            return self.label("message", value) + " text"
        status = ONLINE_STATUS.match(value)
        if status and not name:
            return "-".join([*status.groups()[:3], "<conn>", *status.groups()[4:]])
        for address, label in self.addresses.items():
            value = value.replace(address, label)
        value = JWT.sub("<jwt>", value)
        value = GENERATED.sub(lambda found: self.label("generated", found.group()), value)
        return MOMENT.sub("<moment>", value)


def is_message_id(name: str) -> bool:
    return name.lower().replace("_", "") in ("messageid", "streamid")


def shape(value: Any) -> Any:
    """Only names and types."""
    if isinstance(value, dict):
        return {name: shape(item) for name, item in sorted(value.items())}
    if isinstance(value, list):
        return [shape(value[0])] if value else []
    is_number = isinstance(value, (int, float)) and not isinstance(value, bool)
    return "<number>" if is_number else f"<{type(value).__name__}>"
