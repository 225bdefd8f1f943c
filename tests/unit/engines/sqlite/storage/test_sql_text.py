"""Logged statements, printed as a script."""

import pytest

from primacy.engines.sqlite.storage.images import Ddl
from primacy.engines.sqlite.storage.sql_text import lines_of


@pytest.mark.parametrize(
    ("end", "added"), [(";", ""), ("", "\n;"), (" -- x;", "\n;"), (" /* x;", " */;")]
)
def test_statement_is_terminated_outside_comments(end, added):
    assert list(lines_of([Ddl(f"DROP TABLE t{end}")])) == [f"DROP TABLE t{end}{added}"]
