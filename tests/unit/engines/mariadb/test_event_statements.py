"""The state of scheduled events, as read from a binary log."""

import random

import pytest

from primacy.engines.mariadb.event_statements import EventStatements


def after(statement):
    found = EventStatements({("s", "e"): False})
    found.apply(statement.encode(), "s")
    return {".".join(name): state for name, state in found.enabled.items()}


@pytest.mark.parametrize(
    ("statement", "expected"),
    [
        ("alter event E enable", {"s.e": True}),
        ("/* x */ ALTER DEFINER = 'u'@'%' EVENT `s`.`e`\n# DISABLE\nENABLE", {"s.e": True}),
        ("ALTER EVENT e COMMENT 'ENABLE' DO ALTER TABLE t ENABLE KEYS", {"s.e": False}),
        ("ALTER EVENT e RENAME TO t.enable", {"t.enable": False}),
        ("CREATE EVENT IF NOT EXISTS e ON SCHEDULE EVERY 1 DAY DO DO 1", {"s.e": False}),
        ("CREATE OR REPLACE DEFINER=`u`@`h` EVENT e ON SCHEDULE AT NOW() DO DO 1", {"s.e": True}),
        ("/*!50106 CREATE*/ /*!50106 EVENT e DISABLE ON SLAVE DO DO 1 */", {"s.e": False}),
        ("DROP EVENT IF EXISTS e", {}),
        ("ALTER TABLE event ENABLE KEYS", {"s.e": False}),
    ],
)
def test_statement(statement, expected):
    assert after(statement) == expected


def test_any_quoted_name_is_read_back():
    rng = random.Random(1)
    pieces = ["`", "'", '"', " do ", "enable", ".", "#", "/*", "é", "\\"]
    for _ in range(300):
        name = "".join(rng.choices(pieces, k=4))
        assert after(f"ALTER EVENT e RENAME TO `{name.replace('`', '``')}`") == {f"s.{name}": False}
