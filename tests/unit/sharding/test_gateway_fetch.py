"""The gateway reads the count of a FETCH as PostgreSQL does."""

import pytest

from primacy.gateway.postgresql.database import fetched_count
from primacy.gateway.postgresql.text import ENGINE
from primacy.sharding.query.sql.lexer import top_level


@pytest.mark.parametrize("zeros", [0, 18, 5000])
def test_leading_zeros_do_not_change_the_count(zeros):
    assert fetched_count(top_level(f"FETCH {'0' * zeros}12 FROM c", ENGINE)) == 12
