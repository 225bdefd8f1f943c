"""Damages one file of a real SQLite cluster, follows the remedies, and checks the ledger."""

import io
import json
import re
import shutil
import subprocess
import sys
import time
from contextlib import closing, redirect_stdout, suppress

from tests.polling import until

import primacy
from primacy.cli.main import exit_code_of

BLOCK_BYTES = 4096
OPERATIONS = ("flip", "zero", "truncate", "delete", "older")
HEALS_WITHIN_S = 150
LOOK_AGAIN_S = 1.0


def kind_of(path):
    """Files whose names differ only in numbers are of one kind."""
    return re.sub(r"[0-9a-f]{8,}|\d+", "N", str(path))


def files_of(state_dir):
    """Return the newest file of each kind, relative to the state directory."""
    paths = (each.relative_to(state_dir) for each in sorted(state_dir.rglob("*")) if each.is_file())
    return {kind_of(each): each for each in paths if each.parts[0] not in ("kept", "old-data")}


def spoil(path, operation, rng, *, older):
    content = bytearray(path.read_bytes())
    used = max(1, len(content.rstrip(b"\0")))  # Logs are allocated ahead.
    at = rng.randrange(used)
    match operation:
        case "flip" if content:
            content[at] ^= 1 << rng.randrange(8)
        case "zero":
            start = at - at % BLOCK_BYTES
            content[start : start + BLOCK_BYTES] = bytes(len(content[start : start + BLOCK_BYTES]))
        case "truncate":
            del content[at:]
        case "older" if older is not None:
            content = older
        case "delete" | "older":
            path.unlink()
            return
    path.write_bytes(content)


class Ledger:
    """A cluster, and the rows that it has acknowledged."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.rows = {}
        self.reports = []
        """What `status` has said since the last damage."""
        self._execute("CREATE TABLE ledger (id INTEGER PRIMARY KEY, entry TEXT UNIQUE, audit)")

    def cli(self, *words):
        config = ("--config", self.cluster.config_path)
        command = [sys.executable, "-m", "primacy.cli.main", *words, *config]
        return subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)

    def findings(self):
        """This is polled, so it starts no process."""
        with redirect_stdout(io.StringIO()) as output:
            exit_code_of(["status", "--json", "--config", str(self.cluster.config_path)])
        return json.loads(output.getvalue())["findings"]

    def state_dir(self, node):
        return self.cluster.processes.nodes[node].state_dir

    def _execute(self, *statement, url=None):
        """Repeat a statement, which must be idempotent, until it succeeds."""

        def attempt():
            with suppress(primacy.Error), closing(self._connect(url)) as db:
                return [db.execute(*statement).fetchall()]
            return None

        return until(attempt, statement[0], within_s=HEALS_WITHIN_S)[0]

    def _connect(self, url):
        options = {"isolation_level": None, "connect_timeout_s": 3, "timeout_s": 10}
        return primacy.connect(url or self.cluster.url, **options)

    def write(self, count=5):
        for key in range(len(self.rows), len(self.rows) + count):
            entry = f"entry {key} " * 30
            self._execute("REPLACE INTO ledger VALUES (?, ?, 0)", (key, entry))
            self.rows[key] = entry

    def damage(self, node, kinds, operation, rng):
        """Crash the node, damage its newest file of each kind, and start it again."""
        state_dir = self.state_dir(node)
        older = {}
        for each in files_of(state_dir).values():
            with suppress(FileNotFoundError):
                older[each] = (state_dir / each).read_bytes()
        self.write()
        self.cluster.kill(node)
        paths = [path for kind, path in files_of(state_dir).items() if kind in kinds]
        assert paths, kinds  # A node that has been rebuilt lacks some kinds.
        for path in paths:
            spoil(state_dir / path, operation, rng, older=older.get(path))
        self.reports = []
        self.cluster.start(node, wait=False)

    def heal(self, node):
        """Use every row, do what `status` says until it reports nothing, and check all nodes."""
        until(lambda: self._is_healthy(node), "a healthy cluster", within_s=HEALS_WITHIN_S)
        self._execute("UPDATE ledger SET audit = ?", (len(self.rows),))
        self.write()
        until(
            lambda: self._is_healthy(node) and self._are_all_equal(),
            "equal nodes",
            within_s=HEALS_WITHIN_S,
        )

    def _are_all_equal(self):
        config = self.cluster.config
        for node in self.cluster.nodes:
            url = f"primacy://{config.node(node).database_address}/db?target=any"
            try:
                with closing(self._connect(url)) as db:
                    if dict(db.execute("SELECT id, entry FROM ledger").fetchall()) != self.rows:
                        return False
            except primacy.Error:
                return False
        return True

    def _is_healthy(self, victim):
        processes = self.cluster.processes
        for node in self.cluster.nodes:
            if not processes.is_agent_alive(node):
                self._follow_last_words(node, victim)
        problems = [each for each in self.findings() if each["is_problem"]]
        for problem in problems:
            print(problem["message"], problem["remedy"])  # noqa: T201 - shown on failure.
            self.reports.append(problem["message"])
            self._follow(problem["message"], problem["remedy"], victim)
        time.sleep(LOOK_AGAIN_S * bool(problems))
        return not problems

    def _follow(self, message, remedy, victim):
        if command := re.search(r"`primacy (diverged dismiss \S+-\S+|node replace \w)`", remedy):
            assert "repaired" not in message or message.startswith(f"{victim}: "), message
            done = self.cli(*command[1].split())
            assert done.returncode == 0, done.stderr
        elif "`primacy reinit NODE --yes`" in remedy and message.startswith(f"{victim}: "):
            self.cli("reinit", victim, "--yes")
        elif remedy.startswith("Move the directory data"):
            assert message.startswith(f"{victim}: "), message
            self.cluster.kill(victim)
            shutil.rmtree(self.state_dir(victim) / "data", ignore_errors=True)
            self.cluster.start(victim, wait=False)
            until(lambda: not any(each["remedy"] == remedy for each in self.findings()), message)

    def _follow_last_words(self, node, victim):
        """An agent may stop only for damage on its own disk, and must name what to remove."""
        last_words = self.cluster.processes.nodes[node].log.read_text(errors="replace")[-1500:]
        named = re.search(r"(/[^\s)]+)\)?[^\n]*delete it", last_words)
        foreign = re.search(r"(/\S+/data) (belongs to|has format)[^\n]*move it away", last_words)
        assert node == victim, last_words
        assert named or foreign, last_words
        self.reports.append(last_words)
        if foreign:
            shutil.rmtree(foreign[1])
        else:
            (self.state_dir(node) / named[1]).unlink()
        self.cluster.start(node, wait=False)
