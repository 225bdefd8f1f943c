"""Reads the expressions of views, policies, defaults and the like in their stored form. No I/O.

Having the server print them as SQL would lock their tables, which a user's lock can prevent.

The stored form, `pg_node_tree`, has a node in braces for each part of an expression. A call looks
like `{FUNCEXPR :funcid 2078 ... :args (...)}`. A constant looks like `{CONST :consttype 25 ...
:constvalue 5 [ 20 0 0 0 97 ]}`, with its bytes as signed decimal numbers.
"""

import re
from collections.abc import Iterator, Mapping

from primacy.routing.moving.postgresql import known
from primacy.routing.moving.postgresql.known import Effect
from primacy.routing.moving.postgresql.traits import ANY, Findings, Kind, Trait

_CALL = re.compile(rb"\{FUNCEXPR :funcid (\d+) [^{}]*? :args (?:\(|<>)")
_MARK = re.compile(rb"\\.|[{})]", re.DOTALL)
"""An escaped character, or a bracket that changes the depth or ends the arguments."""
_CONSTANT = re.compile(
    rb"(?:\{RELABELTYPE :arg )?\{CONST :consttype (\d+) [^{}]* :constvalue \d+ \[([-\d ]*)\]\}"
)
# The OIDs of `boolean`, `text` and `varchar`. A text's bytes begin with its length.
_BOOLEAN = b"16"
_TEXT_TYPES = (b"25", b"1043")
_LENGTH_BYTES = 4


def read_tree(tree: bytes, functions: Mapping[bytes, bytes], findings: Findings) -> None:
    """Add to `findings` what the tree's calls of built-in functions may do to a session.

    `functions` has the names of those that matter, by their OIDs.
    """
    for call in _CALL.finditer(tree):
        if (name := functions.get(call[1])) is None:
            continue
        findings.add_call(name)
        if known.FUNCTIONS.get(name) is Effect.RUNS_CODE:
            findings.add_unknown_code()
        elif name in (b"set_config", b"current_setting"):
            # None stands for an argument that is computed or absent, and `ANY` for any value.
            arguments: list[bytes | None] = [*_constants(tree, call.end()), None, None, None]
            setting, value, is_local = arguments[:3]
            if name == b"set_config":
                findings.add_setting(setting, value or ANY, is_local=is_local == b"true")
            # A name with a dot is a custom setting, which the server cannot list.
            elif setting and b"." in setting:
                findings.traits.add(Trait(Kind.MENTIONS, setting))


def _constants(tree: bytes, start: int) -> Iterator[bytes | None]:
    """Yield the lower-case value of each argument that is a constant, and None for the others."""
    depth = 0
    for mark in _MARK.finditer(tree, start):
        if mark[0] == b"{" and not depth:
            # The first group is the OID of the type, and the second has the value's bytes.
            constant = _CONSTANT.match(tree, mark.start())
            data = bytes(int(each) & 0xFF for each in constant[2].split()) if constant else b""
            if constant and constant[1] == _BOOLEAN:
                yield b"true" if any(data) else b"false"
            elif constant and constant[1] in _TEXT_TYPES:
                yield data[_LENGTH_BYTES:].lower()
            else:
                yield None
        elif mark[0] == b")" and not depth:
            return
        depth += (mark[0] == b"{") - (mark[0] == b"}")
