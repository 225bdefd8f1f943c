"""Decides which of the administrator's files and settings a host should get.

The administrator's directory may be outdated, so nothing replaces a newer file on a host.

A `NamedFile` is one that a setting of the configuration refers to. It is *portable* if it may be
copied, and *replaceable* if the nodes read it again when it changes. `facts` describes the host.
"""

import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from primacy.config.loader import CONFIG_NAME
from primacy.config.named_files import NamedFile
from primacy.coordination.url import is_same_store
from primacy.deploy.facts import Facts, FileState

ADDED_SECTIONS = ("backup",)
"""Keys may be added to these sections. Other changes are left to `primacy config apply`."""
REPLACED_SECTIONS = ("notify",)
"""These sections may change in any way. Only a host's administrator is allowed to set them."""
UPGRADE_KEYS = {"router": {"direct_clients"}, "cluster": {"unix_users"}}
"""Keys that an upgrade may add, because the release before it cannot apply them."""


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
            if may_change and _is_newer(ours, theirs, facts):
                plan.copies.append(file.name)
            else:
                plan.kept.append(file)
    return plan


def _is_newer(ours: FileState, theirs: FileState, facts: Facts) -> bool:
    """Compare the times on the host's clock. Within the clocks' error, ours counts as newer."""
    return ours.modified_s + facts.clock_offset_s + facts.clock_error_s > theirs.modified_s


def new_sections(
    text: str, local: Mapping[str, FileState], facts: Facts, *, is_upgrade: bool
) -> list[str]:
    """Return the sections in which `text` differs, if it may replace the host's configuration."""
    own_file, their_file = local.get(CONFIG_NAME), facts.files.get(Path(facts.config_path).name)
    if own_file is None or their_file is None or not _is_newer(own_file, their_file, facts):
        return []
    ours, theirs = tomllib.loads(text), tomllib.loads(facts.config_text)

    def is_allowed(section: str) -> bool:
        old, new = theirs.get(section, {}), ours.get(section, {})
        if section == "store" and is_upgrade:  # The release before it lacks an option of the URL.
            return is_same_store(old.get("url", ""), new.get("url", "")) and "url" in old
        is_for_upgrade = is_upgrade and new.keys() - old <= UPGRADE_KEYS.get(section, set())
        may_grow = section in ADDED_SECTIONS or is_for_upgrade
        return section in REPLACED_SECTIONS or (may_grow and old.items() <= new.items())

    changed = [name for name in sorted({*ours, *theirs}) if ours.get(name) != theirs.get(name)]
    return changed if all(map(is_allowed, changed)) else []


def kept_note(file: NamedFile, hosts: Sequence[str]) -> str:
    where = f"{file.name} on {', '.join(hosts)}"
    if file.is_replaceable:
        return f"{where} is newer than the one here, and is kept. To send this one, touch it first."
    return f"{where} differs from the one here, and is kept: it is in use as {file.key}."
