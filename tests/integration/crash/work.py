"""The clients of one round: small commits through every router, bulk jobs, and readers."""

import itertools
import random
import re
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial

from tests.integration.crash import computed, contention, retries
from tests.integration.crash.dialects import column, query
from tests.integration.crash.jobs import Job
from tests.integration.crash.ledger import COMMITS, checksum
from tests.integration.crash.testbed import Testbed
from tests.integration.partial.clients import ERRORS

JOBS = 2
STEPS_PER_JOB = 5
TABLES_KEPT = 4
"""So many checked tables stay for the next round. The others are dropped, to bound the checks."""
RETRY_S = 0.2
CANCEL_EVERY_S = 0.3
COMPUTE_EVERY_S = 4.0
OWN_CLIENTS = ["readers", "cancels", "sequences", "contention", "computed", "differing"]
"""The kinds of work that are not steps of a bulk job."""
NOT_FROM_FAULTS = {"ProgrammingError", "IntegrityError", "DataError", "NotSupportedError"}
CORRUPTION = re.compile(r"Corrupt|malformed|\((126|1034|1194|1712|1877),")
"""Matches how each driver shows an error about a damaged table or index."""
READ_EVERY_S = 0.05
LOG_PER_TABLE_BYTE = 3
"""A step logs at most the old and the new rows of its table, and their indexes."""

next_key = itertools.count(1).__next__


def commit_row(bed: Testbed, connection, *, may_be_cancelled: bool = False) -> int:
    key = next_key()
    body = f"row {key}"
    with bed.ledger.commits.adding(key, (int(may_be_cancelled), checksum(body))):
        query(connection, f"INSERT INTO {COMMITS} VALUES ({key}, {may_be_cancelled:d}, '{body}')")
    return key


def is_from_no_fault(error: Exception) -> bool:
    """Whether a client must never get this error, whatever has crashed."""
    classes = {each.__name__ for each in type(error).__mro__}
    return bool(classes & NOT_FROM_FAULTS or CORRUPTION.search(repr(error)))


class Work:
    def __init__(self, bed: Testbed, number: int) -> None:
        self.newest_sent_s = 0.0
        """When the newest acknowledged small commit was sent."""
        self.expects_errors = False
        self.log_bytes = 0
        """At most this much log has been written for the bulk jobs."""
        self.under_way: list[str] = []
        """The kinds of work that are running at this moment."""
        self.unanswered: set[str] = set()
        """The tables that a replica may not have checked: their last step has had no answer."""
        self.aim = ""
        """While a fault waits for this moment, statements that lead to it run without a pause."""
        self.is_read_early = threading.Event()
        """Set when a client has read the result of a statement that has had no answer yet."""
        self._bed = bed
        self._done: set[str] = set()
        self._results: list[Future] = []
        self._kinds = [each for each in bed.setup.work if each not in bed.dialect.lacks]
        self._rng = random.Random(f"{bed.setup.seed}/{number}/work")
        self._names = map(f"t{number}_{{}}".format, itertools.count())
        self._is_over = threading.Event()
        self._is_busy = threading.Event()
        old = sorted(
            {name for name, states in bed.ledger.tables.items() if any(states)} - {"report"}
        )
        self._rng.shuffle(old)
        self._unwanted = old[TABLES_KEPT:]
        self._unwanted_lock = threading.Lock()

    @contextmanager
    def running(self) -> Iterator[None]:
        nodes = self._bed.nodes
        with self._bed.routed() as connection:
            while len(self._unwanted) > (2 * TABLES_KEPT if "drop" in self._kinds else 0):
                self._drop(connection)
        clients = [(self._commit, node) for node in nodes]
        clients += [(self._run_job, node) for node in self._rng.sample(nodes, JOBS)]
        clients.append((self._watch_commits, self._rng.choice(nodes)))
        clients += [(self._retry, node) for node in self._bed.config.data_nodes]
        if "readers" in self._kinds:
            clients += [(self._read, node) for node in self._bed.config.data_nodes]
        if "contention" in self._kinds:
            clients += [(self._transfer, node) for node in self._rng.sample(nodes, len(nodes))[:3]]
        if "cancels" in self._kinds:
            clients += [(self._commit_and_cancel, node) for node in self._rng.sample(nodes, 2)]
        if "sequences" in self._kinds:
            clients += [(self._number, node) for node in self._rng.sample(nodes, 2)]
            if self._bed.dialect.reserve_numbers:
                clients.append((self._reserve_numbers, self._rng.choice(nodes)))
        if "computed" in self._kinds:
            clients.append((self._compute, self._rng.choice(nodes)))
        threads = ThreadPoolExecutor(len(clients))
        self._results = results = [threads.submit(self._repeat, *client) for client in clients]
        try:
            yield
        finally:
            self._is_over.set()
            threads.shutdown(wait=False)  # After a failure, they end when the cluster does.
        self._bed.wait(lambda: all(each.done() for each in results), "the clients get answers")
        for each in results:
            each.result()

    @contextmanager
    def busy(self) -> Iterator[None]:
        """Bulk transactions begin only in this block, so that a slow round makes no more data."""
        self._is_busy.set()
        try:
            yield
        finally:
            self._is_busy.clear()

    def has_loaded(self) -> bool:
        """Raises the error of a client that has failed."""
        for each in filter(Future.done, self._results):
            each.result()
        return "load" in self._done

    def _repeat(self, client: Callable[[str], None], node: str) -> None:
        while not self._is_over.is_set():
            try:
                client(node)
            except ERRORS as error:
                self._bed.logs.note(f"{client.__name__} through {node}: {error!r:.300}")
                if not self.expects_errors or is_from_no_fault(error):
                    raise AssertionError(f"no fault explains a client's {error!r}") from error
                time.sleep(RETRY_S)

    def _may_begin(self) -> bool:
        while not self._is_over.is_set():
            if self._is_busy.wait(RETRY_S):
                return True
        return False

    @contextmanager
    def _doing(self, kind: str, subject: str) -> Iterator[None]:
        self._bed.logs.note(f"{kind} of {subject} begins")
        self.under_way.append(kind)
        self.unanswered.add(subject)
        try:
            yield
        finally:
            self.under_way.remove(kind)
        self._bed.logs.note(f"{kind} of {subject} is done")
        self.unanswered.discard(subject)
        self._done.add(kind)
        self._bed.report.count("Work done", kind)

    def _commit(self, router: str) -> None:
        with self._bed.routed(router) as connection:
            while not self._is_over.wait(self._rng.uniform(0, 2 * self._bed.setup.commit_every_s)):
                sent_s = time.monotonic()
                commit_row(self._bed, connection)
                self.newest_sent_s = max(self.newest_sent_s, sent_s)
                self._bed.report.count("Work done", "small commit")

    def _commit_and_cancel(self, router: str) -> None:
        """Cancel at random moments, as timeouts do. An error is then the expected answer."""
        bed, is_done = self._bed, threading.Event()

        def cancel() -> None:
            while not is_done.wait(self._rng.expovariate(1 / CANCEL_EVERY_S)):
                with suppress(*ERRORS):
                    bed.dialect.cancel(other, victim, also_waiting=self.expects_errors)
                    bed.report.count("Work done", "cancel")

        with bed.routed(router) as victim, bed.routed(router) as other:
            with ThreadPoolExecutor(1) as thread:
                canceller = thread.submit(cancel)
                try:
                    while not self._is_over.wait(self._rng.uniform(0, CANCEL_EVERY_S)):
                        commit_row(bed, victim, may_be_cancelled=True)
                except ERRORS as error:
                    if is_from_no_fault(error):
                        raise
                    bed.logs.note(f"a commit that may have been cancelled: {error!r:.300}")
                finally:
                    is_done.set()
            canceller.result()

    def _retry(self, router: str) -> None:
        """Each data node has such a writer, so one stays with a primary that is cut off."""
        bed = self._bed
        if not bed.promises_retries:
            self._is_over.wait()
            return
        with retries.writer(bed, router) as writer:
            while not self._is_over.wait(self._rng.uniform(0, 2 * retries.WRITE_EVERY_S)):
                method = self._rng.choice(retries.METHODS)
                if (first_attempt := writer.write(next_key(), method)) is not None:
                    error = first_attempt.exception()
                    if error and (not isinstance(error, ERRORS) or is_from_no_fault(error)):
                        raise error
                    return  # A late cancel could hit the connection's next statement.

    def _watch_commits(self, router: str) -> None:
        """Without the reply gate, PostgreSQL shows a cancelled commit before a replica has it."""
        bed = self._bed
        shown = "n >= 0" if bed.promises_retries else "n = 0"
        newest = f"SELECT id FROM {COMMITS} WHERE {shown} ORDER BY id DESC LIMIT 20"
        with bed.routed(router) as connection:
            while not self._is_over.wait(READ_EVERY_S):
                bed.ledger.seen.update(column(connection, newest))

    def _transfer(self, router: str) -> None:
        with self._bed.routed(router) as connection:
            while not self._is_over.wait(self._rng.uniform(0, 2 * self._bed.setup.commit_every_s)):
                contention.transfer(connection, self._bed.ledger, next_key(), self._rng)
                self._bed.report.count("Work done", "transfer")

    def _number(self, router: str) -> None:
        with self._bed.routed(router) as connection:
            while not self._is_over.wait(self._rng.uniform(0, 2 * self._bed.setup.commit_every_s)):
                self._bed.numbers.add(connection)
                self._bed.report.count("Work done", "generated values")

    def _reserve_numbers(self, router: str) -> None:
        with self._bed.routed(router) as connection:
            while not self._is_over.is_set():
                query(connection, self._bed.dialect.reserve_numbers)

    def _compute(self, router: str) -> None:
        """The pauses leave most failovers a checked replica."""
        bed, table = self._bed, computed.PREFIX + next(self._names)
        if not self._may_begin():
            return
        change = computed.draw_change(
            table,
            random.Random(f"{bed.setup.seed}/{table}"),
            has_uuids=bed.config.cluster.engine == "mariadb",
            is_held=self.aim == "check",
            may_need_clone="differing" in self._kinds and not (self.aim or bed.logs.may_differ),
        )

        def on_step(step: computed.Step) -> None:
            if step == "early-read":
                self.is_read_early.set()
            elif change.needs_clone:
                # With both replicas stopped, the primary restarts so that it can be copied.
                bed.logs.may_differ = self.expects_errors = True

        known = bed.ledger.computed[table] = computed.Known()
        with self._doing(str(change), table):
            computed.run(change, known, partial(bed.routed, router, migrates=True), on_step)
        if change.hold_s:  # The answer does not wait for a repair that a lock delays.
            self.unanswered.add(table)
        until_s = time.monotonic() + self._rng.uniform(0, 2 * COMPUTE_EVERY_S)
        while not self.aim and time.monotonic() < until_s and not self._is_over.wait(RETRY_S):
            pass

    def _run_job(self, router: str) -> None:
        bed = self._bed
        if not self._may_begin():
            return
        with bed.routed(router, migrates=True) as connection:
            job = self._new_job(next(self._names), connection)
            is_partitioned = "partition" in self._kinds and job.rng.random() < 0.5
            left_out = OWN_CLIENTS if is_partitioned else [*OWN_CLIENTS, "partition"]
            kinds = ["load", "client-load", *(k for k in self._kinds if k not in left_out)]
            first = "create-partitioned" if is_partitioned else "create"
            for kind in [first, "load", *job.rng.choices(kinds, k=STEPS_PER_JOB)]:
                if not self._may_begin():
                    return
                if kind == "drop":
                    self._drop(connection)
                    continue
                try:
                    with self._doing(kind, job.name):
                        getattr(job, kind.replace("-", "_"))()
                finally:
                    self.log_bytes += LOG_PER_TABLE_BYTE * job.inserted_bytes

    def _new_job(self, name: str, connection) -> Job:
        return Job(name, connection, self._bed.dialect, self._bed.ledger, self._bed.setup)

    def _drop(self, connection) -> None:
        with self._unwanted_lock:
            names = self._unwanted[: self._bed.dialect.drops_max]
            del self._unwanted[: len(names)]
        if listed := ", ".join(names):
            with self._doing("drop", listed), self._bed.ledger.changing(dict.fromkeys(names)):
                query(connection, f"DROP TABLE {listed}")

    def _read(self, node: str) -> None:
        """A replica may end a reader that holds it back, so most errors are no failures."""
        bed = self._bed
        self._is_over.wait(self._rng.uniform(0, 1.5))
        if not self._may_begin() or node == bed.logs.primary:
            return
        try:
            with bed.direct(node) as reader:
                query(reader, *bed.dialect.hold)
                if bed.dialect.conflict:
                    with bed.routed() as writer:
                        query(writer, *bed.dialect.conflict)
                with self._doing("reader", node):
                    self._is_over.wait(self._rng.uniform(1, 4))
        except ERRORS as error:
            if CORRUPTION.search(repr(error)):
                raise
