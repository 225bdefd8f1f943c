"""The options of a sharded connection, from its URL and from keyword arguments."""

from dataclasses import dataclass, replace

from primacy.driver.exceptions import InterfaceError
from primacy.errors import Rejected
from primacy.sharding.engines import DIALECTS
from primacy.sharding.map.url import ShardedUrl

VALUE_MAX = 86_400
"""The upper limit of every numeric option. In seconds, it is one day."""
_IGNORED = ("timeout", "uri", "cached_statements", "check_same_thread")
"""Arguments of `sqlite3.connect` that mean nothing here."""


@dataclass(frozen=True, slots=True)
class Options:
    url: ShardedUrl
    timeout_s: float
    connect_timeout_s: float
    deadlock_timeout_s: float
    query_memory_bytes: int
    time_limit_s: int
    """For SQLite's pragma of that name, or 0."""
    reads: str = "consistent"
    """With `per_shard`, each shard reads its own snapshot, and nothing waits for the barrier."""
    found_rows: bool = False
    """On MariaDB and MySQL, `rowcount` counts matched rows instead of changed ones."""


def options_of(text: str, given: dict[str, object]) -> Options:
    """Read the options from the URL `text`, overridden by the keyword arguments in `given`.

    Options that are not known here are passed on to the shards' driver.
    """
    try:
        url = ShardedUrl.parse(text)
    except Rejected as error:
        raise InterfaceError(error.what, hint=error.hint) from None
    remaining = {key: str(v) for key, v in {**url.options, **given}.items() if key not in _IGNORED}

    def pop_number(name: str, default: float) -> float:
        value = remaining.pop(name, default)
        try:
            if 0.001 <= float(value) <= VALUE_MAX:
                return float(value)
        except ValueError:
            pass
        raise InterfaceError(f"{name} = {value!r}", hint=f"Use a number from 0.001 to {VALUE_MAX}.")

    if replica_options := remaining.keys() & {"target", "wanted", "local", "fresh_ms"}:
        raise InterfaceError(
            f"a sharded connection has no option {min(replica_options)}",
            hint="It always uses the primaries. Remove the option.",
        )
    user = remaining.pop("user", url.user)
    secret = remaining.pop("password", url.secret)
    has_time_limit = url.engine == "sqlite" and "time_limit_s" in remaining
    deadlock_timeout_s = 0.2 if DIALECTS[url.engine].locks_whole_shard else 1
    if (found_rows := remaining.pop("found_rows", "false").lower()) not in ("true", "false"):
        raise InterfaceError(f"found_rows = {found_rows!r}", hint="Use true or false.")
    if (reads := remaining.pop("reads", "consistent")) not in ("consistent", "per_shard"):
        raise InterfaceError(f"reads = {reads!r}", hint="Use consistent or per_shard.")
    return Options(
        reads=reads,
        found_rows=found_rows == "true",
        time_limit_s=int(pop_number("time_limit_s", 1)) if has_time_limit else 0,
        timeout_s=pop_number("timeout_s", 30),
        connect_timeout_s=pop_number("connect_timeout_s", 10),
        deadlock_timeout_s=pop_number("deadlock_timeout_s", deadlock_timeout_s),
        query_memory_bytes=int(pop_number("query_memory_mb", 64) * 2**20),
        url=replace(url, user=user, secret=secret, options=remaining),
    )
