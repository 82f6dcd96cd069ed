"""The steps of a node's life, and what each must lead to. Every step is allowed in every state."""

import contextlib
import itertools
import json
import random
import socket
from collections import defaultdict
from dataclasses import dataclass, replace

import checks
from checks import ALL_DAEMONS, LOOPBACK, REQUIRED_DAEMONS
from machine import HOME, LAB, UIDS, UNIT_VARIABLES, Machine, Result, expect, wait_for

TOKEN_VARIABLE = "WK_MANAGERTOKEN"
MISSPELT_VARIABLE = "WK_MANAGERTOKN"
CALLERS = ["owner", "cron", "root", "admin", "viewer", "stranger"]
# Daemons that get a bad release, with their programs.
PROGRAMS = {"cluster": "wk-cluster", "api": "wk-api", "worker.push": "wk-worker"}
TRIAL_PORTS = {
    "WK_ADDR": "tcp://127.0.0.1:6100",
    "WK_WSADDR": "ws://127.0.0.1:6200",
    "WK_HTTPADDR": "127.0.0.1:6001",
    "WK_MANAGER_ADDR": "127.0.0.1:6300",
    "WK_DEMO_ON": "false",
}


def random_step(rng: random.Random, layout: str) -> str:
    owner = rng.choice(["owner", "cron"])
    admin = owner if layout == "home" else rng.choice(["owner", "cron", "root", "admin"])
    weights = {
        f"start:bare:{owner}": 5,
        f"start:options:{owner}": 3,
        f"stop:{rng.choice(['all', 'daemons', 'push'])}:{admin}": 3,
        f"reload:plain:{admin}": 2,
        f"reload:apply:{admin}": 1,
        f"roll:{admin}": 1,
        f"scale:{rng.randint(1, 2)}:{admin}": 1,
        f"backup:{rng.choice(CALLERS)}": 1,
        f"edit:{rng.choice(['data', 'open', 'token'])}": 3,
        f"kill-daemon:{rng.choice(['cluster', 'gateway', 'api', 'worker.push'])}": 2,
        f"bad-release:{rng.choice(['roll', 'kill'])}:{rng.choice(list(PROGRAMS))}": 2,
        f"misspell:{rng.choice(['key', 'variable'])}": 2,
        f"forget:{rng.choice(['file', 'token'])}": 2,
        f"interrupt-reload:{rng.choice(['cancel', 'kill'])}:{rng.randint(0, 3)}": 1,
        "kill-supervisor": 3,
        "reboot": 1,
        "reexec": 1,
        "set-variable": 1,
    }
    if layout == "unit":
        weights["hide-variables"] = 1
    else:
        weights |= {"failed-trial": 1, "trial": 1, "other-data": 1, "turn-link": 1, "root-node": 1}
    return rng.choices(list(weights), list(weights.values()))[0]


def expect_refused(result: Result, hint: str) -> None:
    expect(result.code == 78, f"a slip ends with {result.code}, not with 78")
    expect(hint in result.text, f"the refusal does not name {hint}")


@dataclass(frozen=True)
class Settings:
    """Content of the configuration file."""

    data: str = "first"
    is_open: bool = False
    token: str | None = None


@dataclass(frozen=True)
class Start:
    """What a supervisor was started with."""

    data: str
    variable: str | None


class Model:
    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self.settings = Settings()
        self.new_tokens = (f"token-{number}" for number in itertools.count())
        self.unit_variable: str | None = None
        self.is_unit_variable_hidden = False
        # The node that runs, or has run last.
        self.node: Start | None = None
        # What a start without options repeats, unless a trial came after it.
        self.recorded: Start | None = None
        self.is_trial_last = False
        # Tokens with which the api may run. It has the newest only after a restart.
        self.possible_tokens: set[str | None] = set()
        self.former_tokens: set[str | None] = set()
        # Data that have been served with a token for the api.
        self.protected_data: set[str] = set()
        # Whether the supervisor has settings that require tokens of clients, and the gateway that began before that.
        self.requires_login_tokens = False
        self.earlier_gateway: int | None = None
        self.messages: dict[str, list[str]] = defaultdict(list)
        self.observers = itertools.cycle(CALLERS[:5] if machine.layout == "home" else CALLERS)
        self.write_files()

    def run(self, step: str) -> None:
        name, *arguments = step.split(":")
        with checks.outside_needs_tokens():
            getattr(self, name.replace("-", "_"))(*arguments)
        for caller in ("cron", next(self.observers)):
            checks.check_reports(self.machine, caller, has_run=self.node is not None)
        if self.node and self.machine.daemons().keys() >= REQUIRED_DAEMONS:
            token = checks.check_tokens(self.possible_tokens, self.former_tokens)
            if self.requires_login_tokens and self.machine.daemons().get("gateway@0") != self.earlier_gateway:
                expect(not checks.logs_in_without_token(LOOPBACK, timeout=5), "a client logs in without a token")
            checks.check_messages(self.messages[self.node.data], token)
            checks.check_monitoring(self.machine.is_supervised(), token)

    def write_files(self) -> None:
        host = "0.0.0.0" if self.settings.is_open else "127.0.0.1"
        lines = [
            "mode: release",
            f"rootDir: {HOME / self.settings.data}",
            f"addr: tcp://{host}:5100",
            f"httpAddr: {host}:5001",
            "manager: {addr: '127.0.0.1:5300', password: password of the model}",
            "supervisor: {adminGroup: lab-admin, viewerGroup: lab-viewer}",
        ]
        if not self.settings.is_open:
            lines.append("tokenAuthOn: false")
        if self.settings.token:
            lines.append(f"managerToken: {self.settings.token}")
        self.machine.config_file().write_text("\n".join(lines))
        if self.unit_variable:
            UNIT_VARIABLES.write_text(f"{TOKEN_VARIABLE}={self.unit_variable}\n")

    def variable_of(self, caller: str) -> str | None:
        return self.machine.shell_variables.get(TOKEN_VARIABLE) if caller == "owner" else None

    def load_settings(self, restarts_daemons: bool) -> None:
        """The supervisor has read the configuration."""
        assert self.node
        if self.machine.layout == "unit" and not self.is_unit_variable_hidden:
            self.node = replace(self.node, variable=self.unit_variable)
        if restarts_daemons:
            self.former_tokens |= self.possible_tokens
            self.possible_tokens = set()
        token = self.node.variable or self.settings.token
        self.possible_tokens.add(token)
        if token:
            self.protected_data.add(self.node.data)
        if self.settings.is_open and (restarts_daemons or not self.requires_login_tokens):
            self.requires_login_tokens = True
            self.earlier_gateway = None if restarts_daemons else self.machine.daemons().get("gateway@0")

    def expect_refusal(self, hint: str) -> None:
        """Every command that would read the present file refuses it, and no process changes."""
        before = self.machine.processes()
        if self.machine.is_supervised():
            commands = [["check"], ["reload", "--dry-run"], ["reload"], ["reload", "--apply"], ["reexec"]]
        else:
            commands = [["start", "--config", str(self.machine.config_file())]]
        for words in commands:
            expect_refused(self.machine.wkctl("cron", *words), hint)
        expect(self.machine.processes() == before, "a refused command has changed the processes")

    def undo_slip(self) -> None:
        self.write_files()
        if self.machine.is_supervised():
            self.reload("plain", "cron")

    def supervisor_command(self, caller: str, *words: str, refusals: tuple[int, ...] = ()) -> Result:
        """Runs a command that needs a supervisor, and that does not pass on the variables of its caller."""
        is_supervised = self.machine.is_supervised()
        result = self.machine.wkctl(caller, *words)
        expect(result.code in ((0, *refusals) if is_supervised else (69,)), f"unexpected exit code {result.code}")
        if is_supervised and self.node and self.variable_of(caller) not in (None, self.node.variable):
            expect(TOKEN_VARIABLE in result.text, "the command does not say that it ignores a changed variable")
        return result

    # The steps.

    def start(self, form: str, caller: str) -> None:
        if self.machine.is_supervised():
            self.supervisor_command(caller, "start")
        elif self.machine.layout == "unit":
            is_adoption = bool(self.machine.daemons())
            self.machine.start_unit()
            expect(wait_for(lambda: self.machine.wkctl("root", "start").code == 0), "the unit does not start")
            self.on_new_supervisor(self.unit_variable, is_adoption)
        elif not self.launch(form, caller):
            return
        expect(self.machine.daemons().keys() >= ALL_DAEMONS, "the start has succeeded, but daemons are missing")
        expect(self.machine.wkctl("cron", "status").code == 0, "the start has succeeded, but the node is not ready")

    def launch(self, form: str, caller: str) -> bool:
        is_adoption = bool(self.machine.daemons())
        variable = self.variable_of(caller)
        if form == "bare" and self.is_trial_last and not is_adoption:
            self.start_after_trial()
            form = "options"
        data = self.node.data if is_adoption and self.node else self.settings.data
        if form == "bare" and self.recorded:
            result = self.machine.wkctl(caller, "start")
            if Start(data, variable) != self.recorded:
                expect(result.code == 78, "a start without options is not refused, although it would differ")
                return False
        else:
            file = "wk.yaml" if caller == "owner" else str(self.machine.config_file())
            result = self.machine.wkctl(caller, "start", "--config", file)
        if data in self.protected_data and not (variable or self.settings.token):
            # Daemons that run need a supervisor. It keeps their settings, which the checks after this step show.
            if is_adoption and self.machine.is_supervised():
                self.kill_supervisor()
            else:
                expect_refused(result, "managerToken")
            return False
        expect(result.code == 0, "the start fails")
        self.on_new_supervisor(variable, is_adoption)
        return True

    def start_after_trial(self) -> None:
        result = self.machine.wkctl("cron", "start")
        expect(result.code == 0, "the trial node does not start again")
        if self.recorded:
            expect(str(HOME / self.recorded.data) in result.text, "the start does not name the other node")
            expect("wkctl start --config" in result.text, "the start does not say how to start the other node")
        expect(self.machine.wkctl("cron", "stop", "--supervisor").code == 0, "the trial node does not stop")

    def on_new_supervisor(self, variable: str | None, is_adoption: bool) -> None:
        self.node = Start(self.node.data if is_adoption and self.node else self.settings.data, variable)
        self.load_settings(restarts_daemons=not is_adoption)
        self.record()

    def record(self) -> None:
        self.recorded = self.node
        self.is_trial_last = False

    def trial_start(self, **variables: str) -> Result:
        return self.machine.wkctl("cron", "start", "--data", "trial", WK_CLUSTER_NODEID="2", **variables)

    def failed_trial(self) -> None:
        with socket.socket() as listener:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            # If that fails, the node has the port.
            with contextlib.suppress(OSError):
                listener.bind(("0.0.0.0", 5200))
                listener.listen()
            expect(self.trial_start().code == 6, "a start on a port in use does not end with 6")
        if not self.machine.processes():
            expect("in use" in self.machine.wkctl("cron", "why").text, "`why` does not explain the failed start")

    def trial(self) -> None:
        expect(self.trial_start(**TRIAL_PORTS).code == 0, "a second node does not start")
        expect(self.machine.wkctl("cron", "--node", "2", "stop", "--supervisor").code == 0, "it does not stop")
        self.is_trial_last = True

    def other_data(self) -> None:
        """Names other data for the id of the running daemons."""
        if self.machine.daemons():
            runtime = self.machine.runtime_base()
            result = self.machine.wkctl("cron", "start", "--data", "other", "--runtime", runtime)
            expect(result.code == 75, "a start with other data is not refused")

    def root_node(self) -> None:
        """Root runs a node and stops it, which leaves a folder where all users look."""
        if self.machine.layout == "home":
            start = self.machine.wkctl("root", "start", "--data", "data", **TRIAL_PORTS)
            expect(start.code == 0, "root's node does not start")
            expect(self.machine.wkctl("root", "stop", "--supervisor").code == 0, "root's node does not stop")

    def stop(self, scope: str, caller: str) -> None:
        before = self.machine.processes()
        words = {"all": ["--supervisor"], "daemons": [], "push": ["worker.push", "--cascade"]}[scope]
        result = self.machine.wkctl(caller, "stop", *words)
        if "supervisor" in before or before and scope != "push" and caller != "admin":
            expect(result.code == 0, "the stop fails")
        else:
            expect(result.code == (77 if before and scope != "push" else 69), f"the stop ends with {result.code}")
            return
        left = self.machine.processes() if scope == "all" else self.machine.daemons()
        expect(not any(scope != "push" or name.startswith("worker.push") for name in left), f"{left} still run")

    def reload(self, mode: str, caller: str) -> None:
        words = ["reload", "--apply"] if mode == "apply" else ["reload"]
        may_be_refused = self.settings.is_open and self.is_unit_variable_hidden
        result = self.supervisor_command(caller, *words, refusals=(78,) if may_be_refused else ())
        if result.code != 0:
            return
        self.load_settings(restarts_daemons=mode == "apply")
        if self.is_unit_variable_hidden:
            expect(f"{UNIT_VARIABLES} cannot be read" in result.text, "the reload does not name the unreadable file")
        if self.node and self.node.variable and self.settings.token:
            expect(TOKEN_VARIABLE in result.text, "the reload does not name the variable that overrides the file")

    def interrupt_reload(self, how: str, replaced: str) -> None:
        """The roll of a reload that opens the ports ends after some daemons. Then the gateway crashes."""
        before = self.machine.daemons()
        if not self.machine.is_supervised() or not before.keys() >= ALL_DAEMONS or self.is_unit_variable_hidden:
            return
        self.edit("open")
        with self.machine.wkctl_in_background("reload", "--apply") as command:

            def is_due() -> bool:
                new = self.machine.daemons().items() - before.items()
                return command.poll() is not None or len(new) >= int(replaced) and bool(self.operations())

            expect(wait_for(is_due), "the reload does not roll")
            expect(command.poll() in (None, 0), "the reload fails")
            if how == "cancel":
                for number in self.operations():
                    self.machine.wkctl("cron", "op", "cancel", str(number))
            else:
                self.machine.kill([self.machine.processes()["supervisor"]])
        self.load_settings(restarts_daemons=False)
        self.start("options", "cron")
        expect(wait_for(lambda: not self.operations() and self.is_settled()), "the node does not recover")
        self.kill_daemon("gateway")

    def operations(self) -> list[int]:
        text = self.machine.wkctl("cron", "status", "-o", "json").text
        return [row["op"] for row in json.JSONDecoder().raw_decode(text)[0]["ops"]]

    def misspell(self, what: str) -> None:
        file = self.machine.config_file()
        is_unit = self.machine.layout == "unit"
        if is_unit and (not self.machine.is_supervised() or what == "variable" and self.is_unit_variable_hidden):
            return
        if what == "key":
            key = "managerToken" if self.settings.token else "httpAddr"
            file.write_text(file.read_text().replace(key, key[:-2] + key[-1]))
            self.expect_refusal(key)
        elif is_unit:
            UNIT_VARIABLES.write_text(f"{MISSPELT_VARIABLE}=token\n")
            self.expect_refusal(TOKEN_VARIABLE)
            UNIT_VARIABLES.write_text("")
        else:
            result = self.machine.wkctl("cron", "start", "--config", str(file), **{MISSPELT_VARIABLE: "token"})
            expect_refused(result, TOKEN_VARIABLE)
        self.undo_slip()

    def forget(self, what: str) -> None:
        """Data that have had a token are to be served without the file, or without its line for the token."""
        is_stopped = not self.machine.processes()
        runs_with_file_alone = self.machine.is_supervised() and self.node == Start(self.settings.data, None)
        if self.machine.layout == "unit" or self.settings.data not in self.protected_data:
            return
        if what == "file" and is_stopped:
            for options in (["--config", "/dev/null"], ["--data", str(HOME / self.settings.data / "data")]):
                result = self.machine.wkctl("cron", "start", *options, WK_ROOTDIR=str(HOME / self.settings.data))
                expect_refused(result, "managerToken")
            expect(not self.machine.processes(), "a refused start has left processes")
        elif what == "token" and (is_stopped or runs_with_file_alone):
            file = self.machine.config_file()
            file.write_text(file.read_text().replace("managerToken", "# managerToken"))
            self.expect_refusal("managerToken")
            self.undo_slip()

    def reexec(self) -> None:
        refusals = (78,) if self.settings.is_open and self.is_unit_variable_hidden else ()
        if self.supervisor_command("owner", "reexec", refusals=refusals).code == 0:
            self.load_settings(restarts_daemons=False)
            if self.machine.daemons():
                self.record()

    def roll(self, caller: str) -> None:
        before = self.machine.daemons().get("worker.push@0")
        refusals = () if before else (64,)
        result = self.supervisor_command(caller, "roll", "worker.push", "--min-ready", "10ms", refusals=refusals)
        if before and result.code == 0:
            expect(self.machine.daemons().get("worker.push@0") not in (None, before), "the worker was not replaced")

    def scale(self, count: str, caller: str) -> None:
        is_running = "worker.push@0" in self.machine.daemons()
        result = self.supervisor_command(caller, "scale", f"worker.push={count}")
        if is_running and result.code == 0:
            workers = [name for name in self.machine.daemons() if name.startswith("worker.push@")]
            expect(len(workers) == int(count), f"{workers} run")

    def backup(self, caller: str) -> None:
        user = "owner" if caller == "cron" else caller
        file = LAB / user / "backup.tar"
        file.unlink(missing_ok=True)
        result = self.machine.wkctl(caller, "backup", str(file))
        if not self.machine.is_supervised() or self.machine.layout == "home" and user != "owner":
            expect(result.code == 69, "a backup without a node does not end with 69")
        elif "cluster@0" not in self.machine.daemons():
            expect(result.code in (69, 77), "a backup without a cluster daemon does not fail")
        elif caller in ("viewer", "stranger"):
            expect(result.code == 77, "the backup is not refused with 77")
        else:
            expect(result.code == 0, "the backup fails")
            expect(file.stat().st_uid == UIDS[user], "the backup does not belong to the caller")
            expect(self.machine.wkctl(caller, "restore", "--check", str(file)).code == 0, "the backup is damaged")

    def kill_supervisor(self) -> None:
        if pid := self.machine.processes().get("supervisor"):
            self.machine.kill([pid])
            if self.machine.layout != "unit" and self.machine.daemons():
                expect("is in use" not in self.machine.wkctl("cron", "check").text, "`check` blames the node's daemons")
            if self.machine.layout == "shared" and self.machine.daemons():
                expect(self.machine.wkctl("root", "start").code == 77, "root is not told to start as the owner")

    def kill_daemon(self, daemon: str) -> None:
        name = f"{daemon}@0"
        if pid := self.machine.daemons().get(name):
            self.machine.kill([pid])
            if self.machine.is_supervised():
                expect(wait_for(lambda: name in self.machine.daemons()), f"{name} is not restarted")
                expect(wait_for(self.is_settled), "the node does not recover")

    def bad_release(self, trigger: str, daemon: str) -> None:
        """A program that fails is installed, and then the good one again. The daemon falls back in between."""
        name = f"{daemon}@0"
        if not self.machine.is_supervised() or not self.machine.daemons().keys() >= ALL_DAEMONS:
            return
        self.machine.install(PROGRAMS[daemon], is_broken=True)
        if trigger == "roll":
            result = self.machine.wkctl("cron", "roll", daemon)
            expect(result.code == 8, "a roll to a bad program does not end with 8")
            expect(self.has_fallen_back(name), f"the roll has ended, but {name} is not back")
        else:
            self.machine.kill([self.machine.daemons()[name]])
            expect(wait_for(lambda: self.has_fallen_back(name)), f"{name} does not fall back")
        expect(wait_for(self.is_settled), "the node does not recover")
        expect("previous program" in self.machine.wkctl("cron", "why", name).text, "`why` does not name the fallback")
        self.machine.install(PROGRAMS[daemon], is_broken=False)

    def has_fallen_back(self, name: str) -> bool:
        text = self.machine.wkctl("cron", "status", name, "-o", "json").text
        row = json.JSONDecoder().raw_decode(text)[0]["instances"][0]
        return row["state"] == "ready" and bool(row["fallback"])

    def is_settled(self) -> bool:
        text = self.machine.wkctl("cron", "status", "-o", "json").text
        return not any(f'"state": "{state}"' in text for state in ("starting", "waiting", "backoff", "degraded"))

    def reboot(self) -> None:
        """All processes die, and their files stay."""
        self.machine.kill(list(self.machine.processes().values()))

    def edit(self, key: str) -> None:
        if key == "data":
            self.settings = replace(self.settings, data="second" if self.settings.data == "first" else "first")
        elif self.machine.layout == "unit":
            self.unit_variable = next(self.new_tokens)
        else:
            self.settings = replace(self.settings, token=next(self.new_tokens))
        if key == "open":
            self.settings = replace(self.settings, is_open=True)
        self.write_files()

    def turn_link(self) -> None:
        self.machine.turn_link()
        self.edit("token")

    def set_variable(self) -> None:
        self.machine.shell_variables[TOKEN_VARIABLE] = next(self.new_tokens)

    def hide_variables(self) -> None:
        UNIT_VARIABLES.chmod(0o600)
        self.is_unit_variable_hidden = True
