#!/usr/bin/env python3
"""Judges the HTTP API, the webhooks and what clients receive by the recorded answers of the original. See README.md."""

import argparse
import importlib
import json
import pathlib
import re
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from node import Addresses, node
from runner import SILENT, Result, Runner
from sink import Sink
from steps import Step
from verdict import HERE, Difference, Known, Unbuilt, compare

# Lines that each profile adds to the configuration.
PROFILES = {
    "plain": "tokenAuthOn: false\n",
    "auth": "managerToken: boss\ncustomerService: {visitorsOn: true}\n",
    "crash": "",
    "stress": "stress: true\ntokenAuthOn: false\n",
}
AT_ONCE = 12  # scenarios; they wait most of the time


@dataclass(frozen=True)
class Scenario:
    name: str
    steps: list[Step]
    recorded: list[Result]
    alone: bool  # it looks at what others change


def scenarios(profile: str, only: str) -> list[Scenario]:
    """Those of a profile whose names match."""
    answers = HERE / "answers" / f"{profile}.json"
    recorded = json.loads(answers.read_text())
    found = []
    for file in sorted((HERE / "scenarios").glob("*.py")):
        module = importlib.import_module(f"scenarios.{file.stem}")
        if getattr(module, "PROFILE", "plain") == profile:
            alone = getattr(module, "ALONE", ())
            found += [Scenario(name, steps, recorded.get(name, []), name in alone) for name, steps in module.SCENARIOS.items()]
    return [scenario for scenario in found if re.search(only, scenario.name)]


def carry_out(scenario: Scenario, addresses: Addresses, sink: Sink, unbuilt: Unbuilt) -> list[Result]:
    """Runs a scenario; waits for as much as the original sent."""
    recorded = iter(scenario.recorded)
    steps = []
    for step in scenario.steps:
        old = next(recorded, {}) if step["do"] not in SILENT else {}
        if step["do"] in ("connect", "frames", "hooks") and step.get("sent") is None:
            came = unbuilt.hooks_left(old)["hooks"] if "hooks" in old else old.get("frames", [])
            step = {**step, "sent": max(step.get("count", 1), len(came))}
        steps.append(step)
    return Runner(scenario.name, addresses, sink).run(steps)


def show(found: list[Difference]) -> None:
    head = ("", "")
    for each in found:
        if (each.scenario, each.step) != head:
            head = (each.scenario, each.step)
            print(f"\n{each.scenario}: {each.step}")
        shown = (json.dumps(value, ensure_ascii=False)[:600] for value in (each.original, each.server))
        print("  {}\n    original {}\n    server   {}".format(each.field, *shown))


def judge(profile: str, options: argparse.Namespace, files: list[Known], unbuilt: Unbuilt) -> int:
    """Runs the scenarios of a profile against a fresh node; the number of complaints."""
    chosen = scenarios(profile, options.only)
    if not chosen:
        return 0
    begun = time.monotonic()
    sink = Sink()
    with node(options.programs, PROFILES[profile], sink.port) as addresses, ThreadPoolExecutor(AT_ONCE) as pool:
        chosen.sort(key=lambda scenario: (scenario.alone, -len(scenario.steps)))
        work = {s.name: pool.submit(carry_out, s, addresses, sink, unbuilt) for s in chosen if not s.alone}
        results = {name: future.result() for name, future in work.items()}
        results |= {s.name: carry_out(s, addresses, sink, unbuilt) for s in chosen if s.alone}
    if options.out:
        options.out.mkdir(parents=True, exist_ok=True)
        (options.out / f"{profile}.json").write_text(json.dumps(results, ensure_ascii=False, indent=1))
    found = [d for s in chosen for d in compare(s.name, s.steps, s.recorded, results[s.name], unbuilt)]
    # Both files are asked each time: `has` also notes which lines are still needed.
    new = [difference for difference in found if not any([file.has(difference) for file in files])]
    gone = [line for file in files for line in file.unused(results)]
    show(new)
    for line in gone:
        print(line)
    summary = {
        "scenarios": len(results),
        "steps": sum(map(len, results.values())),
        "known differences": len(found) - len(new),
        "new ones": len(new),
        "seconds": round(time.monotonic() - begun),
    }
    print(f"{profile}: " + ", ".join(f"{count} {name}" for name, count in summary.items()))
    return len(new) + len(gone)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", type=pathlib.Path, help="folder of wksupervisor and the daemons")
    parser.add_argument("--only", default="", help="regular expression on the names of scenarios")
    parser.add_argument("--profile", choices=PROFILES, action="append", help="default: all")
    parser.add_argument("--out", type=pathlib.Path, help="folder for all answers of the server")
    options = parser.parse_args()
    files, unbuilt = [Known.read("accepted.txt"), Known.read("unbuilt.txt")], Unbuilt()
    complaints = sum([judge(profile, options, files, unbuilt) for profile in options.profile or PROFILES])
    for line in sorted(unbuilt.working):
        print(f"unbuilt.txt: this works, its line can go: {line}")
    return 1 if complaints or unbuilt.working else 0


if __name__ == "__main__":
    sys.exit(main())
