"""Runs the clients of the bank in the background."""

import random
import signal
import subprocess
import sys
import time
from collections import Counter
from contextlib import ExitStack, closing, contextmanager, suppress

from tests.integration.postgresql.conftest import command
from tests.integration.sharding import bank
from tests.polling import until

import primacy
from primacy.sharding.map.url import ShardedUrl
from primacy.sharding.transactions.resolver import Resolver

TIMEOUT_S = 240


class Run:
    """The processes of one test, and what the clients have reported."""

    def __init__(self, group, directory, stack):
        self.group, self._stack = group, stack
        self._journal, self._errors = directory / "journal", directory / "errors"
        self._mover_log = directory / "mover"
        self.db = stack.enter_context(closing(primacy.connect(group.url, timeout_s=TIMEOUT_S)))
        resolver = Resolver(self.db.shard_map, ShardedUrl.parse(group.url))
        self.resolver = stack.enter_context(closing(resolver))
        self.clients = [self.start_client() for _ in range(3)]

    def _start(self, arguments, output, errors):
        with output.open("a") as stdout, errors.open("a") as stderr:
            process = subprocess.Popen([sys.executable, *arguments], stdout=stdout, stderr=stderr)
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)
        return process

    def start_client(self):
        return self._start([bank.__file__, self.group.url], self._journal, self._errors)

    def start_mover(self, *words):
        arguments = ["-m", "primacy.cli.main", "shard", *words, "--url", self.group.url]
        version = self.latest_map().version
        mover = self._start(arguments, self._mover_log, self._mover_log)
        until(lambda: self.latest_map().version > version or mover.poll(), within_s=TIMEOUT_S)
        assert not mover.poll(), self._mover_log.read_text()
        return mover

    def wait_for_step(self, name):
        until(lambda: f"] {name}" in self._mover_log.read_text(), within_s=TIMEOUT_S)

    def latest_map(self):
        with closing(primacy.connect(self.group.url, connect_timeout_s=90)) as db:
            return db.shard_map

    def wait_for_move(self, before):
        def is_moved():
            now = self.latest_map()
            return not now.job and now.keyspaces != before.keyspaces

        try:
            until(is_moved, within_s=TIMEOUT_S)
        except AssertionError as error:
            jobs = command(self.group.members["s1"], "jobs", "--json")
            error.add_note(jobs.stdout + jobs.stderr)
            raise

    def told(self, outcome):
        assert not self._errors.read_text()
        lines = self._journal.read_text().splitlines()
        return {line.split()[0] for line in lines if line.endswith(outcome)}

    def wait_for_transfers(self, count=15):
        wanted = len(self.told("committed")) + count
        until(lambda: len(self.told("committed")) >= wanted, within_s=TIMEOUT_S)

    def signal_clients(self, number):
        for each in self.clients:
            each.send_signal(number)

    def freeze_clients_during_commit(self):
        def attempt():
            self.signal_clients(signal.SIGCONT)
            time.sleep(random.uniform(0, 0.05))
            self.signal_clients(signal.SIGSTOP)
            return self.resolver.report().transactions

        until(attempt, within_s=TIMEOUT_S)

    def audit(self):
        self.wait_for_transfers()
        self.signal_clients(signal.SIGKILL)

        def drain():
            """The fence waits for every open and prepared transaction."""
            with suppress(primacy.Unavailable):
                version = self.latest_map().version + 1
                for name in self.group.members:
                    self.resolver.sessions[name].raise_fence(version)
                return True

        until(drain, within_s=TIMEOUT_S)
        balances = self.db.execute("SELECT id, balance FROM accounts ORDER BY id").fetchall()
        assert sum(balance for _, balance in balances) == bank.ACCOUNTS * bank.BALANCE
        expected, halves = dict.fromkeys(range(bank.ACCOUNTS), bank.BALANCE), Counter()
        for account, name, amount in self.db.execute("SELECT * FROM entries"):
            expected[account] += amount
            halves[name] += 1
        assert balances == list(expected.items())
        assert set(halves.values()) == {2}
        assert self.told("committed") <= halves.keys()
        assert not self.told("failed") & halves.keys()


@contextmanager
def running(engine, directory, **options):
    if engine == "sqlite":  # The default limit, which ends the transaction of a frozen client.
        options["sqlite"] = {}
    with bank.open_bank(engine, **options) as group, ExitStack() as stack:
        run = Run(group, directory, stack)
        run.wait_for_transfers()
        yield run
        run.audit()
