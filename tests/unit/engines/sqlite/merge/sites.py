"""Linked sites without a network. Each has a real writer and a replica that follows its log."""

from contextlib import closing, suppress

import apsw
from tests.unit.engines.sqlite.storage.pair import Pair

from primacy.engines.sqlite.storage.images import Published, decode
from primacy.engines.sqlite.storage.merge.checksums import table_checksums
from primacy.errors import Rejected
from primacy.multiprimary.site import MergeStopped, Site

CALLBACK_FILE = "def join(conflict):\n    return '+'.join(map(str, conflict.values))\n"


class Rows(list):
    def fetchall(self):
        return self


class LocalSite(Pair):
    """Also serves as the connection of its `Site`."""

    in_transaction = True  # Nothing else writes while a callback runs.

    def __init__(self, directory, name, settings=None):
        (directory / name).mkdir(exist_ok=True)
        super().__init__(directory / name, settings)
        self.name = name
        self.peers = []
        """The sites whose drops an operator accepts as soon as they stop a link."""
        self.callback_file = directory / name / "rules.py"
        self.callback_file.write_text(CALLBACK_FILE)
        self.site = Site(self, callbacks={"join": "rules.py:join"}, directory=directory / name)

    def execute(self, sql, params=()):
        return Rows(self.run(sql, params).rows)

    def messages(self):
        steps = (step for _, payload in self.records for step in decode(payload))
        return [data for step in steps if type(step) is Published for data in step.messages]

    def pull(self, other):
        return self.apply(other.messages())

    def apply(self, messages):
        try:
            return self.site.apply(messages)
        except MergeStopped as error:
            if error.reason != "conflict" or not self.peers:
                raise
        for peer in self.peers:
            self.site.accept_drops(peer.name, [peer.site.state()])
        return self.site.apply(messages)

    def checksums(self):
        with closing(apsw.Connection(str(self.paths[0]))) as connection:
            return table_checksums(connection.execute)

    def losses(self):
        return [(each.kind, each.losing) for each in self.site.conflicts()]

    def withheld(self):
        """The withheld rows, as a mapping from the table and key to the other values."""
        found = self.site.conflicts(limit=10_000, only_withheld=True)
        return {(each.table, *each.key.values()): each.losing for each in found}


def exchange(*sites):
    """Deliver everything around a ring, and check that sites and replicas agree."""
    while sum(site.pull(sites[at - 1]) for at, site in enumerate(sites)):
        pass
    for site in sites:
        assert site.checksums() == sites[0].checksums()
        assert site.withheld() == sites[0].withheld()
        site.assert_equal()


def deliver_some(rng, site, sites):
    """Offer a random run of messages, shuffled and with duplicates. Early ones are refused."""
    pool = rng.choice(sites).messages()
    if rng.random() < 0.6:
        site.apply(pool[: len(pool) - rng.randrange(min(6, len(pool)))] * 2)
    for message in rng.choices(pool[-8:], k=6):
        try:
            site.apply([message])
        except MergeStopped as error:
            if error.reason != "gap":
                raise


def run_transaction(rng, site, statements):
    def attempt(writer):
        for sql in statements:
            writer.execute("SAVEPOINT s")
            with suppress(apsw.SQLError, apsw.ConstraintError, Rejected):
                writer.execute(sql)
            if rng.random() < 0.1:
                writer.execute("ROLLBACK TO s")

    site.together(attempt)
