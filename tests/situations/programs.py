"""The long-running programs, and the checks of what they do.

Each library has an application with the arguments TASK KEY ENDPOINTS TLS_DIR TOKEN_FILE TIMEOUT_S TTL_S.
A process has only one task, so that no other request helps its client. It exits with a failure after an error
of the library. But a write that the former cluster may have applied prints `unknown`, and the task continues.

  requests   puts and gets KEY twice a second, and prints `done` each time
  writes     puts KEY four times at once, up to 50 times a second, and prints `done` for each put. After an
             error, it first waits for the other three
  mirror     watches the prefix KEY with its current keys; prints `put KEY`, `delete KEY`, `resolved`, `reset`
  changes    does the same from now on
  lock       holds the lock KEY with the time to live TTL_S, and prints `held`
"""

import json
import os
import shlex
import signal
import subprocess
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from typing import Any

from clusters import CHECKOUT, Cluster, ClusterState, Site

CLIENTS = ["rust", "python", "asyncio", "go", "command"]
WRITES_AT_ONCE = 4


@dataclass(frozen=True)
class Settings:
    """What a program gets at its start."""

    endpoints: str
    timeout_s: int
    lock_ttl_s: int


class Outcome(Enum):
    CONTINUES = auto()
    """The program reaches the latest change, without an error or a reset."""
    RESETS = auto()
    """It forgets its keys or begins a new chain of backups, and then reaches the latest change."""
    FAILS = auto()
    """It ends with an error, and has taken nothing from the new cluster."""
    ENDS = auto()
    """It ends without an error."""


class Program(ABC):
    def __init__(self, site: Site, client: str, task: str, command: Callable[[Settings], list[str]]) -> None:
        self.task = task
        self._site = site
        self._client = client
        self._command = command
        self._process: subprocess.Popen[bytes] | None = None
        self._earlier_resets = 0

    def __repr__(self) -> str:
        return f"{self._client}-{self.task}"

    def start(self, cluster: Cluster, settings: Settings) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()
        self._prepare(cluster)
        self._process = self._site.spawn(str(self), self._command(settings))

    @property
    def has_ended(self) -> bool:
        return self._exit_code() is not None

    def has_begun(self) -> bool:
        assert not self.has_ended, f"{self} has ended at its start: {self.last_log()}"
        return self._has_first_result()

    def freeze(self, is_frozen: bool) -> None:
        if self._process is not None:
            self._process.send_signal(signal.SIGSTOP if is_frozen else signal.SIGCONT)

    def begin_situation(self) -> None:
        self._earlier_resets = self._resets()

    def fault(self, expected: Outcome, state: ClusterState) -> str | None:
        """What does not agree with the expected outcome yet."""
        code = self._exit_code()
        if expected in (Outcome.FAILS, Outcome.ENDS):
            if code is None:
                return "still runs"
            if expected is Outcome.FAILS and self._has_last_change(state):
                return "has continued in the new cluster"
            return None if (code == 0) == (expected is Outcome.ENDS) else f"has ended with {code}"

        if code is not None:
            return f"has ended with {code}"
        if not self._has_last_change(state):
            return "has not reached the last change"
        has_reset = self._resets() > self._earlier_resets
        if has_reset != (expected is Outcome.RESETS):
            return "has reset" if has_reset else "has not reset"
        return self._wrong_content(state)

    def last_log(self) -> str:
        return "".join(self._lines("log")[-1:])

    def _exit_code(self) -> int | None:
        return None if self._process is None else self._process.poll()

    def _lines(self, suffix: str = "out") -> list[str]:
        """Only complete ones."""
        return (self._site.directory / f"{self}.{suffix}").read_text().split("\n")[:-1]

    def _prepare(self, cluster: Cluster) -> None:
        return None

    def _has_first_result(self) -> bool:
        return bool(self._lines())

    @abstractmethod
    def _has_last_change(self, state: ClusterState) -> bool: ...

    def _resets(self) -> int:
        return 0

    def _wrong_content(self, state: ClusterState) -> str | None:
        return None


class Writer(Program):
    """Puts its key again and again, or renews it as a lock."""

    def _has_last_change(self, state: ClusterState) -> bool:
        return state.versions.get(_key_of(self._client, self.task), 0) > state.last_change


class BusyWriter(Writer):
    """Writes often enough for its library to use routes."""

    def __init__(self, site: Site, client: str, application: list[str]) -> None:
        # The Rust library uses routes at any rate.
        task = "requests" if client == "rust" else "writes"
        self.at_once = 1 if client == "rust" else WRITES_AT_ONCE
        self.key = _key_of(client, task)
        super().__init__(site, client, task, partial(_command_of, application, client, task))

    def acknowledged(self) -> int:
        return self._lines().count("done")

    def unknown(self) -> int:
        return self._lines().count("unknown")


class Watch(Program):
    def _prepare(self, cluster: Cluster) -> None:
        self._first_keys = cluster.state().watched() if self.task == "changes" else set()

    def _has_first_result(self) -> bool:
        return any(line.startswith("resolved") for line in self._lines())

    def _has_last_change(self, state: ClusterState) -> bool:
        return any(state.versions.get(key) == state.last_change for key in self._keys())

    def _resets(self) -> int:
        return sum(line.startswith("reset") for line in self._lines())

    def _wrong_content(self, state: ClusterState) -> str | None:
        return _difference(self._keys(), state)

    def _keys(self) -> set[str]:
        keys = set(self._first_keys)
        for line in self._lines():
            match line.split():
                case ["put", key, *_]:
                    keys.add(key)
                case ["delete", key, *_]:
                    keys.discard(key)
                case ["reset", *_]:
                    keys.clear()
        return keys


class Backup(Program):
    def _has_last_change(self, state: ClusterState) -> bool:
        return any(int(backup["timestamp"]) >= state.last_change for backup in self._backups())

    def _resets(self) -> int:
        return sum(backup["previous"] is None for backup in self._backups())

    def _wrong_content(self, state: ClusterState) -> str | None:
        clusters = {backup["backup"]: backup["cluster"] for backup in self._backups()}
        for backup in self._backups():
            if clusters.get(backup["previous"], backup["cluster"]) != backup["cluster"]:
                return f"{backup['backup']} continues a backup of another cluster"
        return None

    def _backups(self) -> list[dict[str, Any]]:
        listed = json.loads(self._site.run("backup list backups -o json"))
        return [backup for backup in listed["backups"] if backup["state"] == "complete"]


class Standby(Program):
    """Each start has a new target."""

    def __init__(self, site: Site, size: int = 1) -> None:
        self._size = size

        def command(settings: Settings) -> list[str]:
            source = f"--source {settings.endpoints} --source-tls-dir certs --source-access-token-file token"
            return site.command(f"standby run --users {source} {self.target.flags}")

        super().__init__(site, "command", "standby", command)

    def _prepare(self, cluster: Cluster) -> None:
        self.target: Cluster = Cluster(self._site, self._size)

    def _has_first_result(self) -> bool:
        return "complete up to" in self._site.attempt(f"standby status {self.target.flags}").stdout

    def _has_last_change(self, state: ClusterState) -> bool:
        return any(state.versions.get(key) == state.last_change for key in self._copied().watched())

    def _wrong_content(self, state: ClusterState) -> str | None:
        return _difference(self._copied().watched(), state)

    def _copied(self) -> ClusterState:
        return self.target.state(flags=" --follower")


def programs_of(site: Site, clients: list[str], rust_application: str) -> list[Program]:
    """All but `Standby`."""
    programs: list[Program] = []
    for client in clients:
        if client == "command":
            programs += _commands(site)
        else:
            programs += _applications(site, client, _build(site, client, rust_application))
    return programs


def busy_writers_of(site: Site, clients: list[str], rust_application: str) -> list[BusyWriter]:
    libraries = [client for client in clients if client != "command"]
    return [BusyWriter(site, client, _build(site, client, rust_application)) for client in libraries]


def _commands(site: Site) -> list[Program]:
    def command(words: str, settings: Settings) -> list[str]:
        return [
            *site.command(f"--endpoints {settings.endpoints} --tls-dir certs --access-token-file token"),
            *shlex.split(words.format(ttl=settings.lock_ttl_s)),
        ]

    watch = "watch --prefix watched/ --progress 60s"
    lock = "lock lock/command --ttl {ttl}s -- sh -c 'echo held; exec sleep 3600'"
    return [
        # Its output has no line for a reset, so it must end like a watch without the current keys.
        Watch(site, "command-with-current", "changes", partial(command, f"{watch} --current")),
        Watch(site, "command", "changes", partial(command, watch)),
        Writer(site, "command", "lock", partial(command, lock)),
        Backup(
            site, "command", "backup", partial(command, "backup run backups --changes-every 5s --prove never")
        ),
    ]


def _applications(site: Site, client: str, application: list[str]) -> list[Program]:
    command = partial(_command_of, application, client)
    return [
        *(Writer(site, client, task, partial(command, task)) for task in ("requests", "lock")),
        *(Watch(site, client, task, partial(command, task)) for task in ("mirror", "changes")),
    ]


def _command_of(application: list[str], client: str, task: str, settings: Settings) -> list[str]:
    times = [str(settings.timeout_s), str(settings.lock_ttl_s)]
    return [*application, task, _key_of(client, task), settings.endpoints, "certs", "token", *times]


def _build(site: Site, client: str, rust_application: str) -> list[str]:
    """Returns the command that starts the application of a library."""
    sources = CHECKOUT / "tests/situations"
    if client == "rust":
        return [os.path.abspath(rust_application)]
    if client == "go":
        program = str(site.directory / "application")
        variables = {**os.environ, "CGO_ENABLED": "0", "GOPROXY": "off", "GOTOOLCHAIN": "local"}
        build = ["go", "build", "-buildvcs=false", "-o", program, str(sources / "application.go")]
        subprocess.run(build, cwd=CHECKOUT / "clients/go", env=variables, check=True)
        return [program]
    return [os.environ.get("QUORATE_PYTHON", sys.executable), "-u", str(sources / "application.py"), client]


def _key_of(client: str, task: str) -> str:
    return "watched/" if task in ("mirror", "changes") else f"{task}/{client}"


def _difference(keys: set[str], state: ClusterState) -> str | None:
    return None if keys == state.watched() else f"has {sorted(keys)} instead of {sorted(state.watched())}"
