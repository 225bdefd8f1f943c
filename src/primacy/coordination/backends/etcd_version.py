"""Refuses the versions of etcd that can revoke a lease while it is being renewed.

Before 3.4.31 and 3.5.13, a leader that stalls and resumes revokes the leases that seem to have
expired meanwhile, although another leader has renewed them. The next waiter then gets a lock whose
holder has not been told. See https://github.com/etcd-io/etcd/issues/15247.
"""

import asyncio
import re
from contextlib import AsyncExitStack, suppress

from primacy.coordination.backends.http import Http, open_http
from primacy.coordination.cleanup import in_background
from primacy.coordination.url import ACCEPT_HINT, StoreUrl
from primacy.errors import Rejected, Unavailable

OTHER_MEMBERS_S = 0.5
"""How long the check waits for the other members, once one has answered."""
_HINT = f"Upgrade every member to 3.4.31, 3.5.13 or later. {ACCEPT_HINT}"
_VERSION = re.compile(rb'"etcdserver": ?"((\d{1,9})\.(\d{1,9})\.(\d{1,9}))')


async def check_url(url: StoreUrl) -> None:
    """Like `check_version`, on a connection of its own."""
    async with open_http(url) as http:
        await check_version(http)


async def check_version(http: Http) -> None:
    """Raise `Rejected` if a member is affected, and `Unavailable` if none answers.

    Any member can become the leader, so all of the URL's hosts are asked.
    """
    await _check_member(http)
    async with AsyncExitStack() as stack:
        others = map(in_background, map(_check_if_up, http.other_hosts()))
        for check in [await stack.enter_async_context(each) for each in others]:
            await check


async def _check_if_up(http: Http) -> None:
    with suppress(Unavailable, TimeoutError):
        async with asyncio.timeout(OTHER_MEMBERS_S):
            await _check_member(http)


async def _check_member(http: Http) -> None:
    found = _VERSION.search((await http.request("GET", "/version", accept=[404])).body)
    if found is None:
        raise Rejected(
            f"{http.base}/version does not give a version of etcd",
            hint=f"Check the URL, and that a proxy passes on this path. {ACCEPT_HINT}",
        )
    version = tuple(map(int, found.groups()[1:]))
    is_fixed = (3, 4, 31) <= version < (3, 5) or version >= (3, 5, 13)
    if not is_fixed and not await _is_primacy(http):
        what = f"etcd {found[1].decode()} at {http.base} can revoke leases that are in use"
        raise Rejected(what, hint=_HINT)


async def _is_primacy(http: Http) -> bool:
    """Whether this is primacy's own etcd API, which reports an old version but keeps its leases."""
    reply = await http.request(
        "POST", "/v3/cluster/member/list", json={}, accept=(400, 401, 403, 404), is_repeatable=True
    )
    return b'"peerURLs":["primacy://' in reply.body
