"""No page's examples are left out of `make soak PART=manual`."""

from tests.integration.manual.blocks import FIRST_STEPS, pages
from tests.integration.manual.preparations import PREPARATIONS


def test_pages_with_examples_are_those_with_preparations():
    assert set(pages()) - FIRST_STEPS == set(PREPARATIONS)
