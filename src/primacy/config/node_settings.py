"""The rules for `[nodes.NAME.settings]`, the server settings of a single node."""

import re
from collections.abc import Callable, Iterable, Iterator

from pydantic import ValidationError

from primacy.config.problems import Problem
from primacy.config.sections import Config
from primacy.engines.postgresql.parameters import DEFAULTS, RUNS_CODE, STANDBY_MINIMUMS
lazy from primacy.engines.postgresql.initial_settings import DECIDE_RESULTS

_SHARED_ON_POSTGRESQL = re.compile(rf"wal_level|track_commit_timestamp|archive_mode|{RUNS_CODE}")
_OWN_ON_BINLOG_ENGINES = re.compile(
    r"""(join|key|read|read_rnd|sort|innodb_log)_buffer_size | (table|thread)_\w*cache(_size)?
    | tmp_(memory_|disk_)?table_size | temptable_max_\w+ | innodb_(io_capacity(_max)?|\w+_threads)
    | (slave|replica)_parallel_(threads|workers) | max_(user_)?connections | open_files_limit
    | (wait|interactive|net_read|net_write)_timeout | max_(statement|execution)_time
    | slow_query_log | long_query_time | performance_schema\w* | optimizer_\w+""",
    re.VERBOSE,
)
"""Replicas of MariaDB and MySQL run some statements again, so only these variables may differ."""
_SHARED = "must be the same on all nodes, so set it in [{}.settings]"


def own_problems(config: Config, check: Callable[[Config], Iterable[Problem]]) -> Iterator[Problem]:
    """Yield what `check` finds only once a node's own settings are added to the shared ones."""
    engine = config.cluster.engine
    for name in (each for each in config.data_nodes if config.nodes[each].settings):
        key, section = f"nodes.{name}.settings", getattr(config, engine)
        merged = {"settings": section.settings | config.nodes[name].settings}
        try:
            section = section.model_validate(section.model_dump(exclude_unset=True) | merged)
        except ValidationError as error:
            yield Problem(key, "", error.errors()[0]["msg"])
            continue
        shared = set(check(config))
        for each in check(config.model_copy(update={engine: section})):
            if each not in shared:
                yield Problem(each.key.replace(f"{engine}.settings", key), each.value, each.rule)


def node_setting_problems(config: Config) -> Iterator[Problem]:
    """Refuse the settings that could make the nodes differ, or that no server would use."""
    engine = config.cluster.engine
    problems = [
        Problem(f"nodes.{node}.settings.{name}", repr(value), rule)
        for node in config.members
        for name, value in config.nodes[node].settings.items()
        if (rule := _broken_rule(config, node, name, str(value)))
    ]
    has_tls = config.tls.mode != "off"
    yield from problems or own_problems(
        config,
        lambda it: () if engine == "postgresql" else getattr(it, engine).problems(has_tls=has_tls),
    )


def _broken_rule(config: Config, node: str, name: str, value: str) -> str:
    engine, own = config.cluster.engine, config.nodes[node]
    if not own.database or engine not in ("postgresql", "mariadb", "mysql"):
        return "only a server of PostgreSQL, MySQL or MariaDB has such settings"
    if engine != "postgresql":
        is_own = _OWN_ON_BINLOG_ENGINES.fullmatch(name.replace("-", "_"))
        return "" if is_own else _SHARED.format(engine)
    if _SHARED_ON_POSTGRESQL.fullmatch(name):
        return _SHARED.format(engine)
    if not own.purpose and (name in STANDBY_MINIMUMS or name in DECIDE_RESULTS):
        return f"{_SHARED.format(engine)}. Only a replica with a purpose may differ"
    if name in STANDBY_MINIMUMS and value.isdecimal():
        least = int((DEFAULTS | config.postgresql.settings).get(name, STANDBY_MINIMUMS[name][1]))
        return f"a replica needs at least the primary's {least}" if int(value) < least else ""
    return ""
