"""Compares the definitions of the source and the copy, as `pg_dump` prints them.

Equal definitions do not always print alike. Versions format views differently, and some
expressions change their spelling when they are parsed again. Where the texts differ, the source's
dump is therefore restored into an empty scratch database, and printed from there. An object of the
copy is right if it prints like the source's or like the scratch database's.
"""

import dataclasses
import re
from collections.abc import Callable
from hashlib import sha256

from primacy.operations.importing import loading
from primacy.operations.importing.catalog import catalog_version
from primacy.operations.importing.dumps import Dumps
from primacy.operations.importing.roles import Roles
from primacy.operations.importing.servers import NAME, Connection, Target

Definitions = dict[str, str]
"""The statements of each object, under a title such as `INDEX by_email in public`."""

# The comment before each object: `-- Name: by_email; Type: INDEX; Schema: public; Owner: app`.
_HEADING = re.compile(r"\n--\n-- Name: (.*); Type: (.*); Schema: (.*); Owner: .*\n--\n")
_END = "--\n-- PostgreSQL database dump complete"
_USUAL_METHOD = "SET default_table_access_method = heap;"


def parse(script: str) -> Definitions:
    """Split the output of `pg_restore`. The order of objects and of grants does not count."""
    script = script.rpartition(_END)[0].replace(_USUAL_METHOD, "", 1)
    fields = _HEADING.split(script)
    statements: dict[str, list[str]] = {}
    # Splitting leaves four fields for each object: the heading's three groups, and the text.
    for start in range(1, len(fields), 4):
        name, kind, schema, text = fields[start : start + 4]
        if kind == "ACL":
            # `NAME` is the import's own role, whose grants are temporary.
            grants = (line for line in text.split("\n") if not line.endswith(f" TO {NAME};"))
            text = "\n".join(sorted(grants))
        if text.strip():
            title = f"{kind} {name}" if schema == "-" else f"{kind} {name} in {schema}"
            statements.setdefault(title, []).append(text.strip())
    return {title: "\n".join(sorted(texts)) for title, texts in statements.items()}


def read(dumps: Dumps, of: Target | None = None) -> Definitions:
    """Return the definitions of the source, or else of a database in the cluster."""
    with dumps.archive(of=of) as archive:
        return parse(dumps.script(archive))


def digest(*sides: Definitions) -> str:
    return sha256(ascii([sorted(each.items()) for each in sides]).encode()).hexdigest()


def differences(
    dumps: Dumps, roles: Roles, target: Target, source: Definitions, copy: Definitions
) -> list[str]:
    """Describe the objects that differ. The cluster must have the source's roles."""
    titles = sorted(title for title in source | copy if source.get(title) != copy.get(title))
    if not titles:
        return []
    scratch = dataclasses.replace(target, database=NAME)
    with target.admin() as admin, dumps.archive() as archive:
        loading.drop_unfinished(admin)
        try:
            failures = loading.restore(dumps, archive, roles, scratch).failures
            restored = read(dumps, scratch)
        finally:
            loading.drop_unfinished(admin)
    descriptions = []
    for title in titles:
        if title not in copy:
            # An object that the scratch database lacks too is not expected in the copy.
            # After a failure, the scratch database may lack an object that the copy should have.
            if title in restored or (failures and not title.startswith("ACL ")):
                descriptions.append(f"{title} (only on the source)")
        elif copy[title] != restored.get(title):
            descriptions.append(title if title in source else f"{title} (only in the copy)")
    return descriptions


class Watch:
    """Notices changes of one side's definitions. It dumps them only if a catalog has changed."""

    def __init__(self, server: Connection, read_side: Callable[[], Definitions]) -> None:
        self._server = server
        self._read_side = read_side
        self._version = catalog_version(server)
        self.definitions = read_side()

    def has_changed(self) -> bool:
        version = catalog_version(self._server)
        if version != self._version and self._read_side() != self.definitions:
            return True
        self._version = version
        return False
