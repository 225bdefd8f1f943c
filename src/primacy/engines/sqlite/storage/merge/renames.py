"""Translates the names in a message for the renames and drops that its writer did not know of.

A *site* is one of several linked clusters, and a *message* a change that another site, its
*writer*, has made. A *stamp* is a change's logical time.

If this site renames `a` to `b` while another inserts into `a`, that row belongs in `b`. Each site
therefore keeps its past renames in order, with a drop as a rename to None. A message says which
changes its writer had seen, and the *unseen* renames are applied to its names one after another.

The other site may instead create a different `a` of its own, whose rows do not belong in `b`. The
rename is then *detached* from the name: the stamp of the creating message is added to its `stamps`.
A rename counts as seen by a writer that has seen any of its stamps, so it is not applied to the
messages of those who know the new `a`.
"""

from collections.abc import Callable

from primacy.engines.sqlite.storage.merge.catalog import LinkedTable
from primacy.engines.sqlite.storage.merge.definitions import normalized, referenced_names
from primacy.engines.sqlite.storage.merge.messages import MergeStopped, Message
from primacy.engines.sqlite.storage.merge.metadata import Metadata, PastRename
from primacy.engines.sqlite.storage.merge.stamps import has_seen
from primacy.engines.sqlite.storage.merge.translation import Renaming
from primacy.sqlwire.quoting import quoted

COPY_AGAIN = "Replace one of the two sites with a new copy of the other."


class Renames:
    """The site's past renames.

    The methods serve both tables and columns. For a column, the argument `parent` is the present
    name of its table. For a table, it is None.
    """

    def __init__(self, metadata: Metadata) -> None:
        self._metadata = metadata

    def current_name(self, parent: str | None, name: str, message: Message) -> str | None:
        """What a message's table or column is called here. None if it has been dropped."""
        path = self.unseen(parent, name, message)
        return path[-1].new if path else name

    def table_of(self, name: str, message: Message) -> LinkedTable | None:
        """The table that a message means. None if it has been dropped."""
        current = self.current_name(None, name, message) if self._metadata.renames else name
        if current is None:
            return None
        if (table := self._metadata.table(current)) is None:
            raise MergeStopped("schema", f"this site has no table {current}", hint=COPY_AGAIN)
        return table

    def unseen(self, parent: str | None, name: str | None, message: Message) -> list[PastRename]:
        """The chain of renames of an object that the message's writer did not know of."""
        path = []
        for past in self._metadata.renames:
            if past.old == name and past.parent == parent and _is_unseen(past, message):
                path.append(past)
                name = past.new
        return path

    def all_unseen(self, parent: str | None, message: Message) -> list[PastRename]:
        """The renames of all tables, or of one table's columns, that the writer did not know of."""
        renames = self._metadata.renames
        return [past for past in renames if past.parent == parent and _is_unseen(past, message)]

    def detach(self, path: list[PastRename], message: Message) -> None:
        """From this message on, these renames do not apply to its writer's names."""
        for past in path:
            past.stamps.append(message.stamp)
        self._metadata.save_renames()

    def claim(
        self, parent: str | None, name: str, message: Message, fits: Callable[[str], bool]
    ) -> str | None:
        """Return the name here for an object that the message creates, or None if it is dropped.

        Both sites may have created the same object, which this site has since renamed or dropped.
        `fits` is given the definition of such an earlier object, and says whether the new one is
        the same. If so, the new one follows its renames. Otherwise it keeps its name.
        """
        # Detach the renames of different objects that had this name. Afterwards `path` has the
        # renames of the same object, or is empty.
        while (path := self.unseen(parent, name, message)) and not fits(path[0].definition):
            self.detach(path[:1], message)
        # With an empty `path` the object keeps its name, so no unseen rename may have given that
        # name to another object.
        for past in [] if path else self.all_unseen(parent, message):
            if past.new == name:
                what = f"one site created {name} while another renamed {past.old} to that name"
                raise MergeStopped("schema", what, hint=COPY_AGAIN)
        return path[-1].new if path else name

    def renamings(self, sql: str, message: Message) -> dict[str, Renaming]:
        """How the tables that a statement may name have changed without its writer's knowledge.

        The keys are the writer's names of the tables. A dropped table has `Renaming(None)`.
        """
        renamings = {}
        tables = self._changed_names(None, message)
        # `normalized` splits the SQL into tokens. Any of them may be a table's name.
        for name in set(normalized(sql)) if self._metadata.renames else ():
            if (current := tables.get(name, name)) is None:
                renamings[name] = Renaming(None)
            elif table := self._metadata.table(current):
                changed = self._changed_names(current, message)
                # `spelling` maps each present column's lower-case name to its declared one. A
                # dropped column is looked up as "", and so maps to None.
                columns = {old: table.spelling.get(new or "") for old, new in changed.items()}
                if changed or name in tables:
                    renamings[name] = Renaming(table.table.name, table.spelling | columns)
        return renamings

    def _changed_names(self, parent: str | None, message: Message) -> dict[str, str | None]:
        """Map the names that have changed unseen by the writer to the present ones.

        None means that the name denotes nothing here for this writer: its object was dropped, or
        the name arose only from an unseen rename. After `a` is renamed to `b`, the result is
        `{"a": "b", "b": None}`.
        """
        names: dict[str, str | None] = {}
        for past in self.all_unseen(parent, message):
            if past.old not in names:
                current = self.current_name(parent, past.old, message)
                # If two old names lead to the same present one, only the first is mapped to it.
                names[past.old] = None if current in names.values() else current
            if past.new is not None:
                names.setdefault(past.new, None)
        return names

    def with_current_parents(self, sql: str, message: Message) -> str:
        """Rewrite the foreign keys in a definition for unseen renames.

        A reference to a dropped table keeps that table's last name.
        """
        edits = []
        # Each foreign key gives the tokens of its referenced table and of that table's columns.
        for table, columns in referenced_names(sql) if self._metadata.renames else ():
            name = table.name
            for past in self.all_unseen(None, message):
                name = past.new if past.old == name and past.new else name
            edits.append((table, name))
            edits += ((it, self.current_name(name, it.name, message) or it.name) for it in columns)
        # Edit from the end, so that the positions of earlier tokens stay valid.
        for token, name in reversed(edits):
            if name != token.name:
                sql = sql[: token.start] + quoted(name) + sql[token.end :]
        return sql


def _is_unseen(past: PastRename, message: Message) -> bool:
    return not any(has_seen(message.seen, each) for each in past.stamps)
