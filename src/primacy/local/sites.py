"""Linked sites on one machine, for `primacy up --sites`. Implements `GroupKind`.

`local/group.py` calls these functions to name and configure each site, to get its initial data, and
to link the new sites once they run. A site that joins existing data starts from a copy of another
one, its *donor*.

In the group's record, `members` are the sites that have been created, and `joined` those of them
that have also been started and linked. A site has a `seed_path` only if it was created from
existing data, by `--from` or as a copy. Without one, it started empty.
"""

import shutil
from contextlib import AsyncExitStack, ExitStack
from dataclasses import replace
from itertools import permutations
from pathlib import Path
from typing import Any, cast

from primacy.config.engines import engine_named
from primacy.local.cluster import Cluster, run_blocking
from primacy.local.group import Group
from primacy.local.options import ClusterOptions
from primacy.local.setup import existing, is_local, planned_config
from primacy.multiprimary.records import Topology
from primacy.operations.links.control import check_site, site_control

NEXT_STEPS = {
    "primacy link status": "show the links of site1; use --config for another site",
    "primacy link pause": "cut site1 off, to try conflicting writes",
    "primacy link resume": "connect it again",
    "primacy link verify": "compare the sites",
}

COPY_NAME = "site-copy"


def member_name(index: int) -> str:
    return f"site{index + 1}"


def member_options(name: str, options: ClusterOptions) -> ClusterOptions:
    if engine_named(options.engine).links_use_binlog:
        options = replace(options, nodes=options.nodes or 1)
    check_site(planned_config(Path(name), options))
    return options


def member_source(group: Group, name: str) -> Path | None:
    """Copy a donor's data for the new site `name`, and return the path of the copy.

    Returns None if there is no donor, or if all sites are starting empty. Also removes `name` from
    `group.record.joined`, so that a site whose directory was deleted is linked again.
    """
    record = group.record
    record.joined = [each for each in record.joined if each != name]
    # Until the first sites have been linked, any site that has been created can be the donor.
    donors = [each for each in record.joined or record.members if is_local(group.directory / each)]
    if not donors:
        return None
    donor = group.members.get(donors[0]) or Cluster(existing(group.directory / donors[0]))
    if not record.joined and donor.config.seed_path is None:
        return None  # The group is still being created, and the donor has no initial data.
    shutil.rmtree(group.directory / COPY_NAME, ignore_errors=True)
    target = group.directory / COPY_NAME / name
    target.parent.mkdir(mode=0o700)

    async def copy() -> None:
        async with site_control(donor.config) as control, control.joining(donors[0]):
            await control.copy(target, lambda step: group.progress(step.label))

    # If the copy fails, a donor that was started only for it is stopped again. After a success it
    # stays up, since `Group.start` needs all sites running in order to link them.
    was_running = any(map(donor.processes.all_of, donor.processes.nodes))
    with ExitStack() as on_failure:
        if not was_running:
            on_failure.callback(donor.close)
        donor.start()
        run_blocking(copy())
        on_failure.pop_all()
    return target


def join(group: Group, new: list[str]) -> None:
    shutil.rmtree(group.directory / COPY_NAME, ignore_errors=True)
    run_blocking(_link(group, new))


def describe(group: Group) -> dict[str, Any]:
    return {"topology": _topology(group), "dashboard_url": group.first.dashboard_url}


def _topology(group: Group) -> Topology:
    return cast("Topology", group.record.parameters.get("topology", "mesh"))


async def _link(group: Group, new: list[str]) -> None:
    """Every site knows every other, and the topology chooses the links that carry changes."""
    topology = _topology(group)
    are_empty = all(each.config.seed_path is None for each in group.members.values())
    async with AsyncExitStack() as stack:
        sites = {
            name: await stack.enter_async_context(site_control(member.config))
            for name, member in group.members.items()
        }
        previous = None  # The site that joined last, from which the next learns the numbers in use.
        for number, name in enumerate(new, 1):
            # A site's number is unique: it is the origin of its changes on SQLite, and its
            # auto-increment offset on MariaDB and MySQL. With None, the engine chooses it.
            wanted_number = number if are_empty else None
            async with sites[name].joining(name, number=wanted_number, peer=previous):
                group.progress(f"linking {name}")
            previous = sites[name].credentials
        for name, peer in permutations(sites, 2):
            if name in new or peer in new:
                await sites[name].add(peer, sites[peer].credentials)
        for name in new:
            await sites[name].set_topology(topology, member_name(0) if topology == "star" else "")
        # In a new group, every link must work. A group that grows may have links that are paused or
        # stopped, so it passes no states, which waits only until no link is still connecting.
        for site in sites.values():
            states = () if group.record.joined else ("running", "standby")
            await site.wait_for_effect(group.timeout_s, states=states)
