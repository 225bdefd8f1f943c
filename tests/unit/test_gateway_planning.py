"""A gateway session shares its router only while that has the catalog which all sessions see."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from primacy.gateway.postgresql.planning import Loan, Planner
from primacy.gateway.postgresql.shared import Scopes
from primacy.sharding.map.model import Shard, ShardMap
from primacy.sharding.query import router
from primacy.sharding.query.catalog import Catalog

MAP = ShardMap(id="id", engine="postgresql", shards={"s1": Shard(name="s1", url="")})
STATES = {"-": Loan.NONE, "S": Loan.SHARED, "P": Loan.PRIVATE}


class Session:
    """Its methods are the events of the table below."""

    def __init__(self, scopes):
        self.sessions = SimpleNamespace(map=MAP, url=SimpleNamespace(user="app"))
        self.transaction = SimpleNamespace(is_open=False, schema_changes=None)
        self.has_snapshot = False
        self.planner = Planner(scopes, self.sessions, self.transaction, lambda: self.has_snapshot)
        self.planner.enter_scope("app", "public", "{public}")
        self.context = None

    def plan(self):
        self.context = self.planner.borrow().plan("SHOW all", None, self.sessions.map, None).context

    def release(self):
        self.planner.release()

    def schema(self):
        self.planner.schema()
        self.planner.writable_schema()

    def begin(self):
        self.transaction.is_open = True

    def repeatable(self):
        self.transaction.is_open = self.has_snapshot = True

    def end(self):
        self.transaction.is_open = self.has_snapshot = False
        self.transaction.schema_changes = None
        self.planner.release()

    def ddl(self):
        self.transaction.schema_changes = object()

    def other_path(self):
        self.planner.note_search_schemas("{other}")

    def same_path(self):
        self.planner.note_search_schemas("{public}")

    def rollback_to(self):
        self.planner.note_rollback_to_savepoint()

    def migrated(self):
        self.sessions.map = replace(MAP, version=1, schema_version=1)

    def outdated(self):
        self.context.is_outdated = True


# Each event is followed by the state that it leads to. A star means that it reads the catalog.
TRANSITIONS = [
    "release:- schema:- plan:S* plan:S schema:S release:- plan:S release:-",
    "begin:- plan:S* release:- plan:S end:- plan:S",
    "plan:S* outdated:S release:- plan:S* release:-",
    "plan:S* release:- migrated:- plan:S* release:-",
    # An old snapshot.
    "repeatable:- schema:- plan:P* release:P plan:P end:- plan:S*",
    "plan:S* release:- repeatable:- plan:S release:- end:- plan:S",
    "plan:S* outdated:S release:- repeatable:- plan:P* release:P end:- plan:S",
    "plan:S* release:- repeatable:- plan:S migrated:S plan:P* end:- plan:S*",
    # A schema change in the transaction.
    "begin:- plan:S* ddl:S schema:S release:P plan:P release:P end:- plan:S",
    "begin:- plan:S* ddl:S plan:P rollback_to:P plan:P end:-",
    # The search path.
    "plan:S* release:- other_path:- plan:S release:-",
    "begin:- plan:S* same_path:S rollback_to:S release:- plan:S",
    "plan:S* release:- begin:- other_path:- plan:P* release:P plan:P end:- plan:S",
    "begin:- plan:S* other_path:S release:P plan:P* same_path:P plan:P* end:- plan:S",
    "begin:- other_path:- plan:P* release:P rollback_to:P plan:P* release:P end:- plan:S*",
    "begin:- other_path:- rollback_to:- end:- plan:S*",
]


@pytest.mark.parametrize("script", TRANSITIONS)
def test_loan_follows_the_transaction(script, monkeypatch):
    scopes = Scopes(1 << 20)
    session = Session(scopes)
    read, private = [], []

    def load_catalog(engine, _fetch):
        read.append(Catalog(engine))
        return read[-1]

    monkeypatch.setattr(router, "load_catalog", load_catalog)
    monkeypatch.setattr(router, "foreign_syntax", lambda *_: "")
    for step in script.split():
        event, expected = step.split(":")
        count = len(read)
        getattr(session, event)()
        assert session.planner.loan is STATES[expected[0]], step
        assert len(read) - count == expected.count("*"), step
        private += read[count:] if expected == "P*" else []

    other = Session(scopes)
    other.sessions.map = session.sessions.map
    other.plan()
    assert not any(other.context.catalog is each for each in private)
    assert other.planner.router is not session.planner.router
