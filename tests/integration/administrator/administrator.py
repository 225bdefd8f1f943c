"""What an action is, and what it can do to a cluster. Each engine subclasses `Administrator`."""

import inspect
import random
import subprocess
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, ClassVar

from tests.integration.administrator.ledger import Ledger

from primacy.local.cluster import Cluster

WITHIN_S = 90
PROGRAM_WITHIN_S = 300


@dataclass(frozen=True, kw_only=True)
class Action:
    """One piece of administration.

    `run` takes the administrator. If it is a generator, the action is in effect while it is
    suspended at its `yield`, which is when the step's fault strikes, and the rest undoes it.
    """

    name: str
    run: Callable[..., Any]
    blocks_writes: bool = False
    """While in effect it would also block the application on a server without primacy."""
    may_fail_over: bool = False
    """It is reason enough for a change of primary."""
    reports: str = ""
    """The finding that `status` must show. Its remedy is followed before the fault."""

    @contextmanager
    def in_effect(self, admin: Administrator) -> Iterator[None]:
        if inspect.isgeneratorfunction(self.run):
            yield from self.run(admin)
        else:
            self.run(admin)
            yield


class Actions(dict[str, Action]):
    """Actions by name. Register one with `@actions.add()`, which takes the fields of `Action`."""

    def add(self, name: str = "", **traits: Any) -> Callable[[Callable[..., Any]], Any]:
        def register(run: Callable[..., Any]) -> Any:
            key = name or run.__name__.replace("_", "-")
            assert key not in self, f"two actions are named {key}"
            self[key] = Action(name=key, run=run, **traits)
            return run

        return register


class Administrator(ABC):
    """A superuser with a shell on every host."""

    actions: ClassVar[Mapping[str, Action]]
    settings: ClassVar[Mapping[str, Any]] = {}
    """Tables for `primacy.toml`."""

    def __init__(self, cluster: Cluster, ledger: Ledger, rng: random.Random) -> None:
        self.cluster = cluster
        self.ledger = ledger
        self.rng = rng
        self.scratch = cluster.directory / "scratch"
        self.scratch.mkdir()

    @abstractmethod
    def prepare(self) -> None:
        """Create the objects that the actions work on."""

    @abstractmethod
    def sql(self, *statements: str, node: str | None = None) -> list[tuple[Any, ...]]:
        """Run statements as a superuser, by default on the primary. Return the last one's rows."""

    def follow(self, finding: Mapping[str, Any]) -> bool:
        """Carry out a remedy that needs more than its quoted commands. Return whether it did."""
        return False

    def any_replica(self) -> str:
        return self.rng.choice(self.cluster.replicas)

    def primacy(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run a `primacy` command, which may fail but not crash."""
        done = subprocess.run(
            [sys.executable, "-m", "primacy.cli.main", *arguments, "-c", self.cluster.config_path],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=PROGRAM_WITHIN_S,
            check=False,
        )
        assert "Traceback" not in done.stderr, done.stderr
        return done

    def program(self, *argv: object, **options: Any) -> str:
        """Run one of the engine's programs, which must succeed. Return its output."""
        done = subprocess.run(
            list(map(str, argv)),
            capture_output=True,
            text=True,
            timeout=PROGRAM_WITHIN_S,
            check=False,
            **options,
        )
        assert done.returncode == 0, f"{argv[0]} exited with {done.returncode}: {done.stderr}"
        return done.stdout


def becomes_true(check: Callable[[], object], within_s: float = WITHIN_S) -> bool:
    deadline_s = time.monotonic() + within_s
    while not check():
        if time.monotonic() > deadline_s:
            return False
        time.sleep(0.1)
    return True
