"""Several local clusters under one directory, such as the shards of one database.

Each member is an ordinary local cluster in a subdirectory. The module `primacy.local.KIND` says how
the members of that kind of group work together; see `GroupKind`.

A *member* here is a whole cluster, not a node. Call `Group.prepare` to create the members' files,
and then `start`. The *marker file* records how far that has come, so that an interrupted command
can be repeated.
"""

import importlib
import itertools
import os
import tempfile
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, Literal, Protocol, cast

import msgspec

from primacy.backup.location import below
from primacy.config import CONFIG_NAME
from primacy.config.loader import FIRST_MEMBER
from primacy.errors import Corrupt, PrimacyError, Rejected
from primacy.local.cluster import TIMEOUT_S, Cluster
from primacy.local.options import ClusterOptions, merged
from primacy.local.setup import GROUP_MARKER, existing, is_local, planned_config, prepared
from primacy.runtime.files import lock_directory, replace_file, sync_directory

MEMBERS_MAX = 16

Kind = Literal["shards", "sites"]


class GroupKind(Protocol):
    """The contents of the module that implements a kind of group.

    It may also define `resized(group)`, which is called when the members' nodes may have changed,
    `restored_names(source, count)`, the members that a restored database consists of,
    `created(group, name)`, which is called before a new member first starts, and `served(group)`,
    which starts the group's own servers and returns their URLs for `describe`. With
    `member_source(group, name)`, it supplies the data from which a later member starts.
    """

    NEXT_STEPS: Mapping[str, str]
    """Commands that `primacy up` suggests, each with its purpose."""

    def member_name(self, index: int) -> str: ...

    def member_options(self, name: str, options: ClusterOptions) -> ClusterOptions:
        """Adjust or refuse the options of a member that is about to be created."""

    def join(self, group: Group, new: list[str]) -> None:
        """Connect the running members `new` to the others. Repeated if it was interrupted."""

    def describe(self, group: Group) -> dict[str, Any]:
        """Return further fields for `primacy up --json`."""


class GroupRecord(msgspec.Struct, kw_only=True):
    """The contents of the marker file."""

    kind: Kind
    members: list[str] = []
    joined: list[str] = []
    """The members that have been connected to the others."""
    restored: list[str] = []
    """The members that start from the parts of one restored database."""
    parameters: dict[str, str] = {}
    """Options of the kind, such as a topology."""
    nodes: int | None = None
    settings: dict[str, Any] = {}
    """What the group was created with. Members that are added later get the same."""


class Group:
    """The clusters of one group. Not thread-safe."""

    def __init__(
        self,
        directory: Path,
        record: GroupRecord,
        *,
        timeout_s: float = TIMEOUT_S,
        progress: Callable[[str], None] = lambda _: None,
    ) -> None:
        self.directory = directory
        self.record = record
        self.timeout_s = timeout_s
        self.progress = progress
        self.kind = cast("GroupKind", importlib.import_module(f"primacy.local.{record.kind}"))
        self.members: dict[str, Cluster] = {}

    @property
    def first(self) -> Cluster:
        """The member that commands use when they are given no configuration file."""
        return next(iter(self.members.values()))

    @property
    def url(self) -> str:
        """The URL of the whole group if it has one, and otherwise of its first member."""
        return str(self.kind.describe(self).get("url") or self.first.url)

    def describe(self) -> dict[str, Any]:
        """Return what `primacy up --json` prints."""
        members = {name: member.describe() for name, member in self.members.items()}
        served = self.kind.served(self) if hasattr(self.kind, "served") else {}
        return {**self.kind.describe(self), **served, self.record.kind: members}

    def open(self) -> None:
        """Find the existing members without starting them."""
        for name in self.record.members:
            self.members[name] = Cluster(existing(self.directory / name))

    def prepare(
        self,
        count: int | None,
        options: ClusterOptions,
        *,
        partitions: bool = False,
        warn: Callable[[str], None] = warnings.warn,
    ) -> None:
        """Open the members, and create more until there are `count`."""
        record = self.record
        count = len(record.members) if count is None else count
        names = self._restored_names(options, count) or list(record.members)
        if not (least := max(1, len(record.members))) <= count <= MEMBERS_MAX:
            raise Rejected(
                f"{self.directory} cannot have {count} {record.kind}",
                hint=f"Choose {least} to {MEMBERS_MAX}.",
            )
        if not record.members:
            record.settings = replace(options, source=None).requested()
        record.nodes = options.nodes or record.nodes
        unused_names = (e for e in map(self.kind.member_name, itertools.count()) if e not in names)
        for name in [*names, *itertools.islice(unused_names, count - len(names))]:
            if name in self.members:
                continue
            path = self.directory / name
            # `is_local` means that the directory already holds a local cluster.
            member_options = options if is_local(path) else self._new_options(name, options)
            if is_local(path) and record.restored:
                member_options = replace(member_options, source=None)
            if options.backup is not None:
                member_options = replace(member_options, backup=below(str(options.backup), name))
            processes = prepared(
                path, member_options, partitions=partitions, progress=self.progress, warn=warn
            )
            self.members[name] = Cluster(
                processes, timeout_s=self.timeout_s, progress=self.progress
            )
            if name not in record.members:
                if created := getattr(self.kind, "created", None):
                    created(self, name)
                record.members.append(name)
                self._save()

    def _restored_names(self, options: ClusterOptions, count: int) -> list[str]:
        """Return the members that start from a restored database in `options.source`, if any."""
        record = self.record
        if options.source is None or not hasattr(self.kind, "restored_names"):
            if missing := [each for each in record.restored if each not in record.members]:
                hint = "Run the command again with --from."
                raise Rejected(f"{missing[0]} has not been created yet", hint=hint)
            return []
        record.restored = self.kind.restored_names(Path(options.source), count)
        if record.joined and record.restored:
            raise Rejected(
                f"the {record.kind} in {self.directory} already exist and are never replaced",
                hint="Leave --from out to start them, or create others with --dir.",
            )
        return record.restored

    def start(self, nodes: int | None = None) -> None:
        """Start all nodes that are down, resize the members to `nodes`, and connect new ones."""
        lock = lock_directory(self.directory)
        try:
            for member in self.members.values():
                member.start(wait=False)
            for member in self.members.values():
                member.wait_until_ready()
                member.resize(nodes)
            if new := [name for name in self.members if name not in self.record.joined]:
                self._join(new)
                self.record.joined += new
            if nodes is not None and (resized := getattr(self.kind, "resized", None)):
                resized(self)
            self._save()
        finally:
            os.close(lock)

    def _join(self, new: list[str]) -> None:
        try:
            self.kind.join(self, new)
        except PrimacyError as error:
            if self.record.joined:
                error.what = (
                    f"{', '.join(self.record.joined)} are running, but {', '.join(new)}, which this"
                    f" or an earlier command has created, could not be added: {error.what}"
                )
                error.args = (f"{error.what}. {error.hint} Then run `primacy up` again.",)
            raise

    def close(self) -> None:
        """Kill every process of every member. The files are kept."""
        with ExitStack() as stack:
            for member in self.members.values():
                stack.callback(member.close)

    def _new_options(self, name: str, options: ClusterOptions) -> ClusterOptions:
        """Return a new member's options: the group's, with its own name, archive and data."""
        settings = merged(self.record.settings, options.settings)
        store_url = settings.get("store", {}).get("url")
        prefix = settings.get("cluster", {}).get("name") or (store_url and options.unique_name)
        settings = merged(settings, {"cluster": {"name": f"{prefix}-{name}" if prefix else name}})
        if url := settings.get("backup", {}).get("url"):
            options = replace(options, backup=below(url, name))
        # Ordinary initial data goes to the first member only.
        source = None if self.members else options.source
        if name in self.record.restored and options.source is not None:
            source = Path(options.source) / name
        elif self.record.members and hasattr(self.kind, "member_source"):  # Sites start as copies.
            source = self.kind.member_source(self, name)
        member_options = replace(options, nodes=self.record.nodes, source=source, settings=settings)
        engine = planned_config(self.directory / name, member_options).cluster.engine
        return self.kind.member_options(name, replace(member_options, engine=engine))

    def _save(self) -> None:
        replace_file(self.directory / GROUP_MARKER, [msgspec.json.encode(self.record)])
        if not (link := self.directory / FIRST_MEMBER).is_symlink():
            link.symlink_to(self.record.members[0])
            sync_directory(self.directory)


def read_group(directory: Path) -> GroupRecord | None:
    """Return the record of the group in `directory`, if there is one."""
    path = directory / GROUP_MARKER
    try:
        return msgspec.json.decode(path.read_bytes(), type=GroupRecord)
    except FileNotFoundError:
        return None
    except msgspec.DecodeError as error:
        hint = "Each subdirectory is a cluster that can be started and stopped with --dir."
        raise Corrupt(f"{path} is damaged: {error}", hint=hint) from error


def group_record(directory: Path, kind: Kind, parameters: Mapping[str, str]) -> GroupRecord:
    """Return the existing record, which must match the arguments, or a new one."""
    hint = "Leave the option out, or choose another directory with --dir."
    if (directory / CONFIG_NAME).exists():
        if kind == "shards":
            hint += " `primacy shard add s1` makes this cluster the first shard."
        raise Rejected(f"{directory} already holds a single cluster, without {kind}", hint=hint)
    record = read_group(directory) or GroupRecord(kind=kind, parameters=dict(parameters))
    if record.kind != kind:
        raise Rejected(f"{directory} already holds {record.kind}", hint=hint)
    for key, value in parameters.items():
        if record.parameters.get(key) != value:
            raise Rejected(f"the {kind} in {directory} have a different {key}", hint=hint)
    return record


@contextmanager
def local_group(
    kind: Kind,
    count: int,
    *,
    directory: str | Path | None = None,
    partitions: bool = False,
    parameters: Mapping[str, str] | None = None,
    **options: Any,
) -> Iterator[Group]:
    """Run `count` clusters for a `with` block. The other arguments are as for `local_cluster`."""
    timeout_s = options.pop("timeout_s", TIMEOUT_S)
    cluster_options = ClusterOptions(**options)
    with ExitStack() as stack:
        if directory is None:
            directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="primacy-"))
            Path(directory).chmod(0o755)
        root = Path(directory).resolve()
        group = Group(root, group_record(root, kind, parameters or {}), timeout_s=timeout_s)
        stack.callback(group.close)
        group.prepare(count, cluster_options, partitions=partitions)
        group.start(cluster_options.nodes)
        yield group
