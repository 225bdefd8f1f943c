"""Only a grant that names the sharding prefix can change the shard map."""

import pytest

from primacy.coordination.embedded.access import Grants
from primacy.sharding.map.storage import PREFIX


@pytest.mark.parametrize(
    ("granted", "key", "is_prefix", "is_permitted"),
    [
        (PREFIX, PREFIX + "map", False, True),
        (PREFIX + "ids/", PREFIX + "map", False, False),
        ("", PREFIX + "map", False, False),
        ("s", "s", True, False),
        ("s", "shop/", True, True),
    ],
)
def test_writes_below_the_prefix(granted, key, is_prefix, is_permitted):
    assert Grants(write=(granted,)).permits(key, is_prefix=is_prefix, is_write=True) is is_permitted
