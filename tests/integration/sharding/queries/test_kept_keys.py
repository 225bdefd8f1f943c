"""An UPDATE that assigns the shard key its present value is an ordinary update."""

import pytest
from tests.integration.sharding.queries import dataset
from tests.integration.sharding.queries.locks import lock_difference
from tests.integration.sharding.queries.statements import for_engine

from primacy.driver.exceptions import Error, NotSupportedError

pytestmark = pytest.mark.integration

KEPT = """
UPDATE projects SET org = 20, name = 'b' WHERE id = 2;
UPDATE projects SET name = 'c', org = '20' WHERE id = 2;
UPDATE projects SET org = 20, name = 'd' WHERE id = 99;
UPDATE projects SET org = org, name = 'e';
UPDATE projects AS p SET org = p.org, name = 'f';
UPDATE projects SET org = org + 0, name = 'g';
UPDATE projects SET org = abs(org), name = 'h' WHERE org = 20;
UPDATE projects SET org = CASE id WHEN 1 THEN 2 WHEN 2 THEN 20 END, name = 'i' WHERE id < 3;
UPDATE projects SET org = (SELECT min(id) + 1 FROM events), name = 'j' WHERE id = 1;
sp: UPDATE projects SET (name, org) = ('k', 2000) WHERE id = 3 RETURNING *;
sp: UPDATE projects SET org = t.org, name = 'l' FROM tasks t WHERE t.project = projects.id;
ay: UPDATE projects p JOIN tasks t ON t.project = p.id SET p.org = t.org, p.name = 'l';
ay: UPDATE IGNORE projects SET org = 20, name = 'm' WHERE id = 2;
s: UPDATE OR IGNORE projects SET org = 20, name = 'm' WHERE id = 2;
p: WITH u AS (UPDATE projects SET org = 20, name = 'n' WHERE org = 20 RETURNING id)
  SELECT * FROM u;
sp: INSERT INTO projects VALUES (20, 2, 'o')
  ON CONFLICT (org, id) DO UPDATE SET org = 20, name = 'o';
ay: INSERT INTO projects VALUES (20, 2, 'o') ON DUPLICATE KEY UPDATE org = 20, name = 'o';
"""
CHANGED = """
UPDATE projects SET org = 20, name = 'x';
UPDATE projects SET org = 2000, name = 'x' WHERE id IN (2, 3);
UPDATE projects SET org = 2000 WHERE org = 20;
UPDATE projects SET org = CASE id WHEN 3 THEN 2 ELSE org END, name = 'x';
ay: UPDATE IGNORE projects SET org = 20, name = 'x' WHERE id = 1;
ay: UPDATE projects SET org = 2000, org = org WHERE id = 1;
s: UPDATE OR IGNORE projects SET org = 20, name = 'x' WHERE id = 1;
p: WITH u AS (UPDATE projects SET org = 2 WHERE org = 20 RETURNING id) SELECT * FROM u;
sp: INSERT INTO projects VALUES (2, 1, 'x'), (20, 2, 'x')
  ON CONFLICT (org, id) DO UPDATE SET org = 20;
ay: INSERT INTO projects VALUES (2, 1, 'x'), (20, 2, 'x') ON DUPLICATE KEY UPDATE org = 20;
"""


@pytest.fixture
def tenants(pair):
    """One project on each shard. A foreign key keeps them from moving."""
    for sql in (
        "DELETE FROM tasks",
        "DELETE FROM projects",
        "INSERT INTO projects VALUES (2, 1, 'a'), (20, 2, 'a'), (2000, 3, 'a')",
        "INSERT INTO tasks VALUES (2, 1), (20, 2), (2000, 3)",
    ):
        assert pair.difference(sql) is None
    return pair


def test_rows_that_keep_their_key_are_updated_in_place(tenants):
    for sql in for_engine(KEPT, tenants.engine):
        assert tenants.difference(sql, is_write=not sql.startswith("WITH")) is None
        assert not any("xact_lock(" in each.sql for each in tenants.requests), sql
        assert tenants.difference("SELECT * FROM projects") is None, sql
    assert tenants.execute(
        "UPDATE projects SET org = ?, name = ? WHERE id = ?", (2, "z", 1)
    ).rowcount


def test_row_that_would_leave_its_shard_undoes_the_whole_statement(tenants):
    for sql in for_engine(CHANGED, tenants.engine):
        with pytest.raises(NotSupportedError, match=r"cannot (move|change the shard key)"):
            tenants.execute(sql)
        assert tenants.difference("SELECT * FROM projects") is None, sql


def test_error_of_the_statement_is_not_taken_for_a_key_change(tenants):
    assert tenants.difference("INSERT INTO projects VALUES (20, 4, 'a')") is None
    with pytest.raises(Error, match=r"(?i)unique|duplicate"):
        tenants.execute("UPDATE projects SET org = 20, id = 2 WHERE id = 4")


def test_locks_are_those_of_one_server_also_during_a_move(pair):
    dataset.fill(pair)
    with dataset.rows_in_transit(pair):
        for customer, number in pair.whole.query("SELECT customer, id FROM orders WHERE id < 7"):
            where = f"WHERE id = {number} AND customer + 0 = {customer}"
            for key in (customer, "customer + 0"):
                sql = f"UPDATE orders SET customer = {key}, n = 77 {where}"
                assert lock_difference(pair, sql) is None
                sent = " ".join(each.sql for each in pair.requests)
                assert not any(each in sent for each in ("xact_lock(", "DELETE", "INSERT"))
