"""Compares what came back with what the original answered, and knows which differences are meant."""

import json
import pathlib
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any

from runner import SILENT, Result, lookup
from steps import Step

HERE = pathlib.Path(__file__).parent


@dataclass(frozen=True)
class Difference:
    """One place in the answer to one step."""

    scenario: str
    step: str
    field: str
    original: Any = None
    server: Any = None

    @property
    def key(self) -> tuple[str, str, str]:
        return self.scenario, self.step, self.field


@dataclass
class Known:
    """A file of differences that are meant, one a line: scenario, step, field, reason; between them a tab."""

    name: str
    reasons: dict[tuple[str, str, str], str] = field(default_factory=dict)
    used: set[tuple[str, str, str]] = field(default_factory=set)

    @classmethod
    def read(cls, name: str) -> Known:
        known = cls(name)
        for line in lines(name):
            parts = line.split("\t")
            if len(parts) == 4:
                known.reasons[parts[0], parts[1], parts[2]] = parts[3]
        return known

    def has(self, difference: Difference) -> bool:
        if difference.key in self.reasons:
            self.used.add(difference.key)
        return difference.key in self.reasons

    def unused(self, scenarios: Iterable[str]) -> Iterator[str]:
        """Lines about these scenarios that nothing matched."""
        wanted = set(scenarios)
        for key in self.reasons.keys() - self.used:
            if key[0] in wanted:
                yield f"{self.name}: this difference is gone, its line can go: {' | '.join(key)}"


class Unbuilt:
    """Routes and webhooks that are not built, from `unbuilt.txt`: `api,manager GET /connz` or `webhook msg.offline`."""

    def __init__(self) -> None:
        self.events: set[str] = set()
        self.routes: list[tuple[str, re.Pattern[str], str]] = []
        self.working: set[str] = set()
        for line in lines("unbuilt.txt"):
            words = line.split()
            if "\t" in line:
                continue  # a consequence: see `Known`
            if words[0] == "webhook":
                self.events.add(words[1])
                continue
            ports, method, path = words
            pattern = re.sub(r"/?\*$", "(/.*)?", re.sub(r":\w+", "[^/]+", path))
            method = "[A-Z]+" if method == "ANY" else method
            self.routes += [(port, re.compile(f"{method} {pattern}"), line) for port in ports.split(",")]

    def line_of(self, step: str) -> str | None:
        """The line that lists the route of a step."""
        found = re.match(r"([A-Z]+ [^ ?]+)\S*(?: \[(\w+)\])?", step)
        if not found:
            return None
        asked, port = found.group(1), found.group(2) or "api"
        return next((line for known, route, line in self.routes if known == port and route.fullmatch(asked)), None)

    def hooks_left(self, recorded: Result) -> Result:
        """Recorded webhooks without those that are not sent yet."""
        return {**recorded, "hooks": [hook for hook in recorded["hooks"] if hook["event"] not in self.events]}


def lines(name: str) -> list[str]:
    return [line for line in (HERE / name).read_text().splitlines() if line and not line.startswith("#")]


def compare(
    scenario: str, steps: list[Step], recorded: list[Result], results: list[Result], unbuilt: Unbuilt
) -> Iterator[Difference]:
    """Differences of one scenario in the order of its steps. What a route that is not built answers counts as none."""
    names = Counter[str]()
    answered = [step for step in steps if step["do"] not in SILENT]
    for index, (step, new) in enumerate(zip(answered, results, strict=True)):
        names[new["step"]] += 1
        count = names[new["step"]]
        name = new["step"] + (f" #{count}" if count > 1 else "")
        line = unbuilt.line_of(new["step"])
        if line and new.get("status") == 404:
            continue
        if line:
            unbuilt.working.add(line)
        for place, value in step.get("expect", {}).items():
            if lookup(new, place) != value:
                yield Difference(scenario, name, place, value, lookup(new, place))
        if index < len(recorded):
            old = recorded[index]
            if old["step"] != new["step"]:
                raise ValueError(f"{scenario}: the step {new['step']!r} was recorded as {old['step']!r}")
            old = unbuilt.hooks_left(old) if "hooks" in old else old
            for place, left, right in answer_differences(comparable(old), comparable(new)):
                yield Difference(scenario, name, place, left, right)


def answer_differences(old: Result, new: Result) -> Iterator[tuple[str, Any, Any]]:
    """(place, original, server); one whole difference where the status differs, and none where the original did not survive."""
    if "failed" in old and "failed" not in new:
        return
    if old.get("status") != new.get("status"):
        yield (
            "status",
            {"status": old.get("status"), "body": old.get("body")},
            {"status": new.get("status"), "body": new.get("body")},
        )
    else:
        yield from differences(old, new)


def comparable(result: Result) -> Result:
    """Takes away what no client notices, and makes unknown routes look alike."""
    if result.get("status") == 404 and "page not found" in str(result.get("body")):
        return {"step": result["step"], "status": 404, "type": result["type"], "body": "404 page not found"}
    body = result.get("body")
    if isinstance(body, dict) and "msg" in body:  # http.md §2.1: a hint in English, and words for strangers
        body = None if result["status"] == 401 else {name: value for name, value in body.items() if name != "hint"}
        return {**result, "body": body, "type": result["type"] if body else ""}
    if result["step"].startswith("POST /message/send ") and isinstance(body, dict) and "data" in body:  # http.md §6
        data = {name: value for name, value in body["data"].items() if name != "message_idstr"}
        body = {name: value for name, value in body.items() if name not in ("message_id", "message_seq", "reason")}
        return {**result, "body": {**body, "data": data}}
    if "frames" in result:
        return {**result, "frames": [without_additions(without_empty_members(frame)) for frame in result["frames"]]}
    if "hooks" in result:  # they come in the order of each channel; between channels there is none
        hooks = [without_order(hook) for hook in result["hooks"]]
        return {**result, "hooks": sorted(hooks, key=lambda hook: json.dumps(hook, sort_keys=True))}
    return result


def without_order(hook: dict[str, Any]) -> dict[str, Any]:
    """The users of an event are a set (webhook-protocol.md §4)."""
    entry = hook["entry"]
    if not isinstance(entry, dict) or "to_uids" not in entry:
        return hook
    return {**hook, "entry": {**entry, "to_uids": sorted(entry["to_uids"])}}


def without_additions(frame: dict[str, Any]) -> dict[str, Any]:
    """An event names its message by a text too (semantics.md §12.5)."""
    data = frame.get("data")
    if not isinstance(data, dict) or not isinstance(data.get("json text"), dict):
        return frame
    told = {name: value for name, value in data["json text"].items() if name != "message_idstr"}
    return {**frame, "data": {**data, "json text": told}}


def without_empty_members(frame: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in frame.items() if value or name not in ("header", "serverKey", "salt")}


def differences(left: Any, right: Any, place: str = "") -> Iterator[tuple[str, Any, Any]]:
    """(place, left, right) wherever two cleaned values differ. Of lists of different length only what the other lacks."""
    if isinstance(left, dict) and isinstance(right, dict):
        for name in [*left, *(name for name in right if name not in left)]:
            inner = f"{place}.{name}".lstrip(".")
            if name in left and name in right:
                yield from differences(left[name], right[name], inner)
            else:
                yield inner, left.get(name, "(absent)"), right.get(name, "(absent)")
    elif isinstance(left, list) and isinstance(right, list):
        yield from list_differences(left, right, place)
    elif left != right or type(left) is not type(right):
        yield place, left, right


def list_differences(left: list[Any], right: list[Any], place: str) -> Iterator[tuple[str, Any, Any]]:
    texts = [Counter(json.dumps(item, sort_keys=True, ensure_ascii=False) for item in items) for items in (left, right)]
    if left != right and texts[0] == texts[1]:
        yield f"{place} (order)", left, right
    elif len(left) != len(right):
        lacking, surplus = ([json.loads(text) for text in more.elements()] for more in (texts[0] - texts[1], texts[1] - texts[0]))
        yield place, lacking, surplus
    else:
        for index, (one, other) in enumerate(zip(left, right, strict=True)):
            yield from differences(one, other, f"{place}[{index}]")
