"""The examples of the recipes guide run on every store."""

import asyncio
import re
from pathlib import Path

from primacy import recipes

GUIDE = Path(__file__).parents[3] / "docs/topics/recipes.md"


async def test_examples_of_the_guide(store):
    examples = re.findall(r"```python\n(async def example.*?)```", GUIDE.read_text(), re.DOTALL)
    assert len(examples) >= 8

    for source in examples:
        names = {"asyncio": asyncio, "recipes": recipes}
        exec(source, names)
        await names["example"](store)
