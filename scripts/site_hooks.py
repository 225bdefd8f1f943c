"""Adapts the manual's pages to the Markdown of MkDocs while the site is built.

The pages are written in CommonMark, in which a list item can hold a fenced block and its further
paragraphs line up with its text. MkDocs needs four spaces before such a paragraph, and eight
before code. Without them, it joins the block's lines and starts the list's numbers again.
"""

import re
import textwrap

FENCED_OR_ITEM_TEXT = re.compile(
    r"^(?P<indent> *)```\w*\n(?P<code>.*?)^(?P=indent)```$|^ {2,3}(?=\S)", re.DOTALL | re.MULTILINE
)
ITEM_INDENT = " " * 4


def reindented(match: re.Match[str]) -> str:
    if match["code"] is None:
        return ITEM_INDENT
    if not match["indent"]:
        return match[0]
    return textwrap.indent(textwrap.dedent(match["code"]), ITEM_INDENT * 2)


def on_page_markdown(markdown: str, **_: object) -> str:
    return FENCED_OR_ITEM_TEXT.sub(reindented, markdown)
