"""Runs the blocks of a page, or of a part of it, in order, and lets a test act between them."""

import textwrap
from collections import deque


class Reader:
    def __init__(self, page, blocks, sandbox):
        self.page = page
        self.not_run = [block for block in blocks if block.why_not_run]
        self.run_count = 0
        self._waiting = deque(block for block in blocks if not block.why_not_run)
        self._sandbox = sandbox
        self._replacements = {}
        self._unused = set()

    def sh(self, text):
        return self._sandbox.run("sh", text)

    def python(self, text):
        return self._sandbox.run("python", textwrap.dedent(text))

    def replace(self, old, new):
        """Fill in a placeholder in the remaining blocks, at least one of which must have it."""
        self._replacements[old] = new
        self._unused.add(old)

    def run_before(self, fragment):
        """Run the blocks before the next one that contains `fragment`, and return that one."""
        assert any(fragment in block.text for block in self._waiting), f"No block has {fragment!r}."
        while fragment not in self._waiting[0].text:
            self._run_next()
        return self._waiting[0]

    def run_through(self, fragment):
        """Also run the block that contains `fragment`, and return its output."""
        self.run_before(fragment)
        return self._run_next()

    def leave_out(self, fragment):
        self.run_before(fragment)
        self._waiting.popleft()

    def save(self, fragment, path):
        """Run up to the block with `fragment`, and write that block to a file."""
        self.python(f"__import__('pathlib').Path({path!r}).write_text({self._text(fragment)!r})")

    def finish(self):
        while self._waiting:
            self._run_next()
        assert not self._unused, f"No block has {self._unused}."

    def _text(self, fragment=""):
        text = self.run_before(fragment).text
        for old, new in self._replacements.items():
            if old in text:
                self._unused.discard(old)
                text = text.replace(old, new)
        return text

    def _run_next(self):
        text = self._text()
        block = self._waiting.popleft()
        output = self._sandbox.run(block.language, text, block.place)
        for promised in block.promised_output:
            assert promised in output, f"{block.place} printed:\n{output}"
        self.run_count += 1
        return output
