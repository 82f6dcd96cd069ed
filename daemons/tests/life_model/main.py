"""Model test of a node's life: random starts, stops, kills and edits, with the real programs. Needs root.

    main.py PROGRAMS                  the fixed stories and seeds, as in CI
    main.py PROGRAMS --minutes 20     new seeds for this long
    main.py PROGRAMS --seed 7         one seed
    main.py PROGRAMS --case 'home start:options:owner kill-supervisor'

Each case runs on a machine of its own, made of namespaces. A failed case is shrunk to the steps that it needs.
"""

import argparse
import itertools
import random
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from machine import LAYOUTS, Machine, WrongError
from model import Model, random_step

FIXED_SEEDS = range(6)
STEPS_PER_SEED = 20
# Most of the time of a case is spent waiting.
PARALLEL_CASES = 4
CASE_TIMEOUT_S = 900
# Orders of steps that have gone wrong, and that the fixed seeds may miss.
STORIES = [
    "home start:options:owner failed-trial reboot start:bare:cron",
    "home start:options:owner kill-supervisor start:bare:cron kill-supervisor stop:all:cron",
    "home start:options:owner stop:all:owner trial start:bare:cron",
    "home start:options:owner edit:data kill-supervisor start:options:owner kill-daemon:cluster",
    "home start:options:owner kill-supervisor other-data turn-link start:bare:cron turn-link reload:apply:cron reexec",
    "home start:options:owner kill-supervisor set-variable edit:data start:options:owner kill-supervisor"
    " start:bare:cron",
    "home start:options:owner stop:push:owner reboot start:options:owner",
    "home start:options:owner edit:open kill-supervisor start:bare:cron kill-daemon:gateway reexec reload:apply:cron",
    "home set-variable start:options:owner edit:token reload:plain:owner set-variable roll:owner",
    "shared start:options:owner backup:admin backup:viewer backup:stranger kill-supervisor stop:all:root",
    "home root-node failed-trial start:options:owner stop:all:cron start:bare:owner",
    "shared start:options:owner edit:open reload:plain:admin reload:apply:admin",
    "unit start:options:owner edit:open reexec reload:apply:admin",
    "unit start:options:owner reexec bad-release:roll:cluster kill-supervisor start:bare:owner bad-release:kill:api",
    "unit start:options:owner hide-variables reload:plain:root edit:open reload:apply:root reexec",
    "home edit:token start:options:owner misspell:key misspell:variable stop:all:owner misspell:key start:bare:cron",
    "unit edit:token start:options:owner misspell:variable misspell:key kill-daemon:api",
    "home edit:token start:options:owner forget:token stop:all:owner forget:file forget:token start:bare:cron",
    "home set-variable start:options:owner kill-supervisor start:options:cron reboot start:options:cron forget:file",
    "home start:options:owner interrupt-reload:cancel:0 kill-daemon:api reload:apply:cron",
    "shared start:options:owner interrupt-reload:kill:0",
    "home start:options:owner interrupt-reload:cancel:2",
    "unit start:options:owner interrupt-reload:kill:2",
]


def case_of_seed(seed: int) -> list[str]:
    rng = random.Random(seed)
    layout = LAYOUTS[seed % len(LAYOUTS)]
    return [layout, "start:options:owner", *(random_step(rng, layout) for _ in range(STEPS_PER_SEED))]


def run_inside(programs: Path, case: list[str]) -> int:
    layout, *steps = case
    model = Model(Machine(programs, layout))
    for number, step in enumerate(steps, 1):
        print(f"--- step {number}: {step}", flush=True)
        try:
            model.run(step)
        except WrongError as error:
            print(f"WRONG: {error}")
            return 1
    return 0


def run_case(programs: Path, case: list[str]) -> str | None:
    """Returns the output of a case that fails."""
    namespaces = ["unshare", "--net", "--mount", "--pid", "--mount-proc", "--kill-child"]
    # The shell is process 1, and reaps the orphans.
    init = ["sh", "-c", '"$@"; exit $?', "-"]
    script = [sys.executable, "-B", __file__, str(programs), "--inside", "--case", " ".join(case)]
    result = subprocess.run(
        namespaces + init + script, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=CASE_TIMEOUT_S
    )
    return result.stdout if result.returncode != 0 else None


def shrink(programs: Path, case: list[str], output: str) -> tuple[list[str], str]:
    """Leaves out each step without which the case still fails."""
    case = case[: 1 + output.count("--- step ")]
    for index in reversed(range(1, len(case) - 1)):
        shorter = case[:index] + case[index + 1 :]
        if shorter_output := run_case(programs, shorter):
            case = shorter
            output = shorter_output
    return case, output


def select_cases(args: argparse.Namespace) -> Iterator[list[str]]:
    if args.case:
        yield args.case.split()
    elif args.seed is not None:
        yield case_of_seed(args.seed)
    elif args.minutes:
        first = random.randrange(1 << 30)
        print(f"seeds from {first}", flush=True)
        yield from map(case_of_seed, itertools.count(first))
    else:
        yield from map(case_of_seed, FIXED_SEEDS)
        yield from map(str.split, STORIES)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("programs", type=Path)
    parser.add_argument("--minutes", type=float)
    parser.add_argument("--seed", type=int)
    parser.add_argument("--case")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    programs = args.programs.resolve()
    if args.inside:
        return run_inside(programs, args.case.split())

    cases = select_cases(args)
    deadline = time.monotonic() + 60 * (args.minutes or float("inf"))
    passed: list[list[str]] = []
    failed: list[tuple[list[str], str]] = []
    lock = threading.Lock()

    def work() -> None:
        while time.monotonic() < deadline:
            with lock:
                case = next(cases, None)
            if case is None:
                return
            if output := run_case(programs, case):
                print(f"failed: {' '.join(case)}\n  {output[output.rfind('WRONG') :].splitlines()[0]}", flush=True)
                failed.append((case, output))
            else:
                passed.append(case)

    with ThreadPoolExecutor(PARALLEL_CASES) as pool:
        for worker in [pool.submit(work) for _ in range(PARALLEL_CASES)]:
            worker.result()
    print(f"{len(passed)} cases with {sum(len(case) - 1 for case in passed)} steps passed, {len(failed)} failed")
    if failed:
        print("shrinking the first failure", flush=True)
        case, output = shrink(programs, *failed[0])
        print(f"{output}\nrepeat it: python3 {sys.argv[0]} {programs} --case '{' '.join(case)}'")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
