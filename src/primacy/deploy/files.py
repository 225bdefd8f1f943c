"""Decides which of the administrator's files a host should get.

The administrator's directory may be outdated, so nothing replaces a newer file on a host.

A `NamedFile` is one that a setting of the configuration refers to. It is *portable* if it may be
copied, and *replaceable* if the nodes read it again when it changes. `facts` describes the host.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from primacy.config.named_files import NamedFile
from primacy.deploy.facts import Facts, FileState


@dataclass(slots=True)
class FilePlan:
    copies: list[str] = field(default_factory=list)
    kept: list[NamedFile] = field(default_factory=list)
    """The files that differ on the host, and stay as they are."""
    missing: list[NamedFile] = field(default_factory=list)
    """The files that the host lacks, and that cannot be copied."""


def plan_files(
    named: Sequence[NamedFile], local: Mapping[str, FileState], facts: Facts
) -> FilePlan:
    plan = FilePlan()
    for file in named:
        ours, theirs = local.get(file.name), facts.files.get(file.name)
        if ours is None or not file.is_portable:
            if theirs is None:
                plan.missing.append(file)
        elif theirs is None:
            plan.copies.append(file.name)
        elif ours.digest != theirs.digest:
            # A file that the host's configuration does not name yet is not in use.
            may_change = file.is_replaceable or file.name not in facts.config_text
            if may_change and is_newer(ours, theirs, facts):
                plan.copies.append(file.name)
            else:
                plan.kept.append(file)
    return plan


def is_newer(ours: FileState, theirs: FileState, facts: Facts) -> bool:
    """Compare the times on the host's clock. Within the clocks' error, ours counts as newer."""
    return ours.modified_s + facts.clock_offset_s + facts.clock_error_s > theirs.modified_s


def kept_note(file: NamedFile, hosts: Sequence[str]) -> str:
    where = f"{file.name} on {', '.join(hosts)}"
    if file.is_replaceable:
        return f"{where} is newer than the one here, and is kept. To send this one, touch it first."
    return f"{where} differs from the one here, and is kept: it is in use as {file.key}."
