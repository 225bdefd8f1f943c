"""Every example in the manual belongs to a part that a test runs."""

from tests.integration.manual.parts import PARTS, all_blocks, blocks_of_part


def test_every_example_is_in_a_part():
    covered = {block for part in PARTS for block in blocks_of_part(part)}
    assert len(covered) > 100
    assert [block.place for block in all_blocks() if block not in covered] == []


def test_every_part_has_an_example():
    assert [part for part in PARTS if not blocks_of_part(part)] == []
