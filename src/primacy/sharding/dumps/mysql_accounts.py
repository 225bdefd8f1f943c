"""The accounts of a MariaDB or MySQL shard, from SHOW CREATE USER and SHOW GRANTS.

Every shard must admit the same users with the same rights. Each account, and each line of its
grants, becomes one `Entry` (`base.py`), with a text that is compared between shards and the SQL
that creates it. An account's text has only its options, such as `REQUIRE SSL`. Its password hash is
kept apart, so that it is neither compared nor shown.
"""

import re
from collections.abc import Iterator

from primacy.sharding.dumps.base import PASSWORD, Entry, Phase
from primacy.sharding.sessions import ShardSession

_ACCOUNTS = """
SELECT user, host FROM mysql.user
WHERE host NOT IN ('localhost', '127.0.0.1', '::1') AND user NOT REGEXP '^(primacy|root$)'
ORDER BY authentication_string <> '', user, host"""
"""Those that can log in from other hosts, after the roles."""
_PUBLIC = "PUBLIC"
_NAME = "`(?:[^`]|``)*`"
_ACCOUNT = f"{_NAME}(?:@{_NAME})?"
_GRANT = re.compile(r"GRANT (.*) TO (.*?)( WITH (?:GRANT|ADMIN) OPTION)?")
_PARTIAL_REVOKE = re.compile(r"REVOKE (.*) FROM (.*)")
_LOGIN_OPTIONS = re.compile(
    r" (?:IDENTIFIED|REQUIRE|WITH(?= MAX_)) .*?(?= WITH GRANT OPTION|$)|(?<= GRANT OPTION) MAX_.*"
)
"""The password, TLS options and limits, which MariaDB repeats in an account's first grant."""
_SECRET = re.compile(r"(?:(?<= AS )|(?<= PASSWORD )|(?<= USING ))(?:0x\w+|'[^']*')")
"""The password hash in SHOW CREATE USER, as in `IDENTIFIED BY PASSWORD '*1A2B'`."""
_DEFAULT_ROLES = re.compile(rf" DEFAULT ROLE {_ACCOUNT}(?:, ?{_ACCOUNT})*")
_OPTIONS = re.compile(r" ((?:REQUIRE |WITH MAX_|ACCOUNT |PASSWORD EXPIRE).*?)(?: ATTRIBUTE '.*)?$")
"""The options at the end of SHOW CREATE USER, such as `REQUIRE SSL ACCOUNT LOCK`."""
_RESETS = {
    "REQUIRE ": "REQUIRE NONE",
    "ACCOUNT ": "ACCOUNT UNLOCK",
    "PASSWORD EXPIRE ": "PASSWORD EXPIRE DEFAULT",
}
"""By the start of an option, the clause that restores its default."""
_LIMIT = re.compile(r"\b(?:MAX_\w+|FAILED_LOGIN_ATTEMPTS|PASSWORD_LOCK_TIME)\b")


def read_accounts(
    session: ShardSession, database: str, user: str, *, is_mariadb: bool
) -> Iterator[Entry]:
    """All accounts but `user`, each with the rights that concern `database`."""
    rows = session.query(_ACCOUNTS)
    if is_mariadb:  # It has a row only once something has been granted to it.
        yield Entry(f"account {_PUBLIC}", "", (), Phase.ROLE, role=_PUBLIC)
    else:
        session.query("SET print_identified_with_as_hex = ON")
    for name, host in rows:
        account = "@".join(map(session.quote, filter(None, (name, host))))
        default_roles = ""
        if account == user:
            continue
        # An account without a host is one of MariaDB's roles.
        if host:
            entry, default_roles = _user(
                account, session.query(f"SHOW CREATE USER {account}")[0][0]
            )
            yield entry
        elif name == _PUBLIC:
            account = _PUBLIC
        else:
            create = [f"CREATE ROLE {account}"]
            yield Entry(f"account {account}", "", create, Phase.ROLE, role=account)
        lines = [line for (line,) in session.query(f"SHOW GRANTS FOR {account}")]
        if default_roles:
            lines.append(f"SET{default_roles} TO {account}")
        yield from filter(None, (_right(account, line, database) for line in lines))


def _user(account: str, sql: str) -> tuple[Entry, str]:
    """Returns the account, and MySQL's DEFAULT ROLE clause, which has to follow the grants."""
    head = f"CREATE USER {account}"
    rest = sql[len(head) :]
    secret = match[0] if (match := _SECRET.search(rest)) else ""
    roles = match[0] if (match := _DEFAULT_ROLES.search(rest)) else ""
    rest = _SECRET.sub(PASSWORD, rest, count=1).replace(roles, "", 1)
    options = match[1] if (match := _OPTIONS.search(rest)) else ""
    label = f"account {account}"
    # After the phase come `part_of`, `role`, `kind` and `secret`.
    return Entry(label, options, [head + rest], Phase.ROLE, "", account, "ACCOUNT", secret), roles


def _right(account: str, line: str, database: str) -> Entry | None:
    """Return the entry for a line of SHOW GRANTS, or None if it does not concern `database`."""
    sql = _LOGIN_OPTIONS.sub("", line)
    change = _GRANT.fullmatch(sql) or _PARTIAL_REVOKE.fullmatch(sql)
    if sql.startswith("SET DEFAULT ROLE "):
        label = f"default role of {account}"
    elif change and change[2] == account and _concerns(change[1], database):
        is_grant = sql.startswith("GRANT")
        label = f"grant of {change[1]} to" if is_grant else f"revocation of {change[1]} from"
        label += f" {account}"
    else:
        return None
    # After the phase come `part_of`, `role` and `kind`.
    return Entry(label, sql, [sql], Phase.PRIVILEGE, f"account {account}", account, "GRANT")


def _concerns(privileges: str, database: str) -> bool:
    """Whether a grant applies to the database: a role, a global privilege, or one that names it.

    In a grant on a whole database, the name can have the wildcards of LIKE.
    """
    if " ON " not in privileges:  # A role.
        return True
    if privileges.endswith(" ON *.*"):
        return not privileges.startswith("USAGE ")
    if not (target := re.search(rf" ON (?:[A-Z ]+ )?({_NAME})\.(\*$)?", privileges)):
        return False
    name = target[1][1:-1].replace("``", "`")
    wildcards = {"%": ".*", "_": "."}
    pattern = "".join(wildcards.get(e) or re.escape(e[-1]) for e in re.findall(r"\\?.", name))
    return name == database or bool(target[2] and re.fullmatch(pattern, database))


def removal(entry: Entry) -> list[str]:
    """The statements that undo a grant, a partial revocation or a default role."""
    # The groups are the privileges with their object, the account, and any WITH ... OPTION.
    if grant := _GRANT.fullmatch(entry.text):
        revoke = [f"REVOKE {grant[1]} FROM {grant[2]}"]
        if grant[3] and " ON " in grant[1]:
            target = grant[1].rpartition(" ON ")[2]
            revoke.insert(0, f"REVOKE GRANT OPTION ON {target} FROM {grant[2]}")
        return revoke
    if revocation := _PARTIAL_REVOKE.fullmatch(entry.text):
        return [f"GRANT {revocation[1]} TO {revocation[2]}"]
    # SET DEFAULT ROLE ends in `TO account` on MySQL, and in `FOR account` on MariaDB.
    preposition = entry.text.removesuffix(entry.role).split()[-1]
    return [f"SET DEFAULT ROLE NONE {preposition} {entry.role}"]


def alter_user(wanted: Entry, actual: Entry) -> list[str]:
    """Return the statements that give an account the options of `wanted`.

    SHOW CREATE USER leaves out options that have their defaults, so one that only `actual` shows is
    reset.
    """
    limits = (name for name in _LIMIT.findall(actual.text) if name not in wanted.text)
    options = [
        wanted.text,
        *(sql for key, sql in _RESETS.items() if key in actual.text and key not in wanted.text),
        *(f"{'WITH ' if name.startswith('MAX_') else ''}{name} 0" for name in limits),
    ]
    return [f"ALTER USER {wanted.role} {each}" for each in options if each]
