"""`primacy demo` on MariaDB: in its own file, as it takes as long as many others."""

import random

from tests.demos import OF_NO_SERVER, nothing_is_lost_by

from primacy.demo.faults.catalogue import named, programme


def test_no_fault_that_can_happen_here_loses_a_write() -> None:
    """One after another on one cluster; what needs root is left out elsewhere."""
    able = programme("all", engine="mariadb", rounds=1, rng=random.Random(1)).rounds
    names = [named(each) for each in able]
    nothing_is_lost_by("mariadb", [each for each in names if each not in OF_NO_SERVER], "default")
