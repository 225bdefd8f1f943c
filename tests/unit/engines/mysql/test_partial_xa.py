"""Only a part of an XA transaction with nothing unapplied before it may be skipped."""

import pytest

from primacy.engines.mysql.partial_xa import partial_xa_of

OWN = "7072696d-d2bb-455a-add4-3031920e78f4"
FOREIGN = "11111111-d2bb-455a-add4-3031920e78f4"


@pytest.mark.parametrize(
    ("code", "offset", "received", "executed", "place"),
    [
        (1399, 127, f"{OWN}:1-9", f"{OWN}:1-4", "reached"),
        (1399, 127, f"{OWN}:1-9", f"{OWN}:1-3", "ahead"),
        (1399, 127, f"{OWN}:5-9", f"{OWN}:1-3", None),
        (1399, 127, f"{OWN}:1-9,\n{FOREIGN}:1", f"{OWN}:1-4", None),
        (1399, 1270, f"{OWN}:1-9", f"{OWN}:1-4", None),
        (1062, 127, f"{OWN}:1-9", f"{OWN}:1-4", None),
    ],
)
def test_what_may_be_skipped(code, offset, received, executed, place):
    message = (
        f"Worker 6 failed executing transaction '{OWN}:5' at source log binlog.000002,"
        f" end_log_pos {offset}. See error log"
    )
    assert partial_xa_of(code, message, received=received, executed=executed) == place
