"""The part of a PostgreSQL catalog that pg_dump leaves out: roles, settings and the database.

Rows are compared whole, so that a property which a later version adds is compared too.

`Globals` reads them from one server, and turns each role, membership, setting and privilege into an
`Entry` (`base.py`) with the statement that creates it. The *registered user* is the one in a
shard's URL. Its name and that of the database can differ between shards, so `entries` takes the
names to use. A role is *used* if it is an ordinary role that may connect to the database, if an
object there refers to it, or if a used role is a member of it.

The arguments of an `Entry` are its label, the text by which shards are compared, its statements,
and the phase in which they run. Those that follow say to which role it belongs and of what kind it
is.
"""

import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from primacy.sharding.dumps.base import PASSWORD, Entry, Phase
from primacy.sharding.query.sql.lexer import postgresql_literal, quote

Query = Callable[[str], Sequence[Sequence[Any]]]

DECISIONS = "primacy_shard.decisions"

_DATABASE = "(SELECT oid FROM pg_database WHERE datname = current_database())"
_ROLES = f"""
WITH RECURSIVE used (oid) AS (
  SELECT oid FROM pg_roles r
  WHERE NOT (rolsuper OR rolreplication) AND has_database_privilege(oid, {_DATABASE}, 'CONNECT')
    OR oid IN (SELECT refobjid FROM pg_shdepend WHERE dbid = {_DATABASE} AND objid >= 16384)
  UNION SELECT roleid FROM pg_auth_members JOIN used ON member = used.oid)
SELECT rolname, oid IN (TABLE used), rolname = current_user,
  jsonb_strip_nulls(to_jsonb(r) - '{{oid,rolname,rolpassword,rolconfig}}'::text[])
FROM pg_roles r WHERE rolname !~ '^(pg_|primacy_(agent$|node_))' ORDER BY 1"""
"""For each role: its name, whether it is used, whether it is the current user, its attributes.

Objects with an OID below 16384 are built in.
"""
_MEMBERS = """
SELECT pg_get_userbyid(member), pg_get_userbyid(roleid), bool_or(admin_option),
  bool_or((to_jsonb(m) -> 'inherit_option')::bool), bool_or((to_jsonb(m) -> 'set_option')::bool)
FROM pg_auth_members m GROUP BY 1, 2 ORDER BY 1, 2"""
# For each setting: its role or '' for all, whether it is for this database only, and `name=value`.
_SETTINGS = f"""
SELECT CASE WHEN setrole = 0 THEN '' ELSE pg_get_userbyid(setrole) END, setdatabase <> 0,
  unnest(setconfig)
FROM pg_db_role_setting WHERE setdatabase IN (0, {_DATABASE}) ORDER BY 1, 2, 3"""
# The database's name, owner and properties, the server's version, whether this user can read
# passwords, and the owner of the schema `public`.
_PROPERTIES = """
SELECT datname, pg_get_userbyid(datdba), jsonb_strip_nulls(to_jsonb(d) - '{oid,datname,datdba,
  datacl,datfrozenxid,datminmxid,dattablespace,datlastsysoid,datcollversion,datconnlimit,
  dathasloginevt}'::text[]), current_setting('server_version_num')::int,
  has_table_privilege('pg_authid', 'SELECT'),
  (SELECT pg_get_userbyid(nspowner) FROM pg_namespace WHERE nspname = 'public')
FROM pg_database d WHERE datname = current_database()"""
# For each privilege: the object's kind and name, the grantee or '' for PUBLIC, the privilege, and
# whether it can be passed on. `{}` is the place for `_PARAMETERS`.
_PRIVILEGES = f"""
SELECT kind, name, CASE WHEN grantee = 0 THEN '' ELSE pg_get_userbyid(grantee) END,
  privilege_type, bool_or(is_grantable)
FROM (SELECT 'DATABASE', '', datdba, coalesce(datacl, acldefault('d', datdba))
    FROM pg_database WHERE datname = current_database()
  UNION ALL SELECT 'TABLE', '{DECISIONS}', relowner, relacl
    FROM pg_class WHERE oid = to_regclass('{DECISIONS}') {{}}) o (kind, name, owner, acl),
  aclexplode(acl)
WHERE grantee <> owner AND (kind, grantee, privilege_type) <> ('TABLE', 0, 'SELECT')
GROUP BY 1, 2, 3, 4 ORDER BY 1, 2, 3, 4"""
_PARAMETERS = "UNION ALL SELECT 'PARAMETER', parname, 10, paracl FROM pg_parameter_acl"
"""Privileges on settings, from PostgreSQL 15 on. The bootstrap superuser, 10, is their owner."""
_ATTRIBUTES = {
    "rolsuper": "SUPERUSER",
    "rolinherit": "INHERIT",
    "rolcreaterole": "CREATEROLE",
    "rolcreatedb": "CREATEDB",
    "rolcanlogin": "LOGIN",
    "rolreplication": "REPLICATION",
    "rolbypassrls": "BYPASSRLS",
}
_OF_REGISTERED_USER = ("rolsuper", "rolinherit", "rolbypassrls")
"""The attributes that matter to the objects which it owns. The others are the cluster's affair."""
_DEFAULTS = dict.fromkeys(_ATTRIBUTES, False) | {"rolinherit": True, "rolconnlimit": -1}
_LIST_SETTING = re.compile(r"search_path|temp_tablespaces|\w+_preload_libraries")


@dataclass(frozen=True, slots=True)
class Names:
    """The names that can differ between shards."""

    user: str
    database: str


class Globals:
    """What one server says about its roles and the current database."""

    def __init__(self, query: Query, user: str = "") -> None:
        """`user` is the registered user, if `query` does not run as that."""
        [(database, self._owner, self._properties, version, has_passwords, self._public)] = query(
            _PROPERTIES
        )
        self._roles = query(_ROLES)
        self.names = Names(user or next(row[0] for row in self._roles if row[2]), database)
        self._members = query(_MEMBERS)
        self._settings = query(_SETTINGS)
        self._privileges = query(_PRIVILEGES.format(_PARAMETERS if version >= 150_000 else ""))
        self._passwords: dict[str, str | None] | None = None
        if has_passwords:
            rows = query("SELECT rolname, rolpassword FROM pg_authid")
            self._passwords = {row[0]: row[1] for row in rows}

    def has_role(self, name: str) -> bool:
        return any(row[0] == name for row in self._roles)

    def entries(self, names: Names, *, only_used: bool) -> list[Entry]:
        """The entries as a shard with `names` would have them."""
        user = self.names.user
        roles = {row[0] for row in self._roles if row[1] or row[0] == user or not only_used}

        def renamed(rows: Iterable[Sequence[Any]], index: int) -> Iterator[list[Any]]:
            """Keep the rows of `roles` or of no role, and rename the user in column `index`."""
            for row in rows:
                if row[index] in roles or not row[index]:
                    yield [names.user if n == index and e == user else e for n, e in enumerate(row)]

        return [
            *(self._role(row[0], row[3], names) for row in renamed(self._roles, 0)),
            *self._database(names),
            *filter(None, (_member(names, user, *row) for row in renamed(self._members, 0))),
            *(_setting(names, *row) for row in renamed(self._settings, 0)),
            *(
                _privilege(names, *row)
                for row in renamed(self._privileges, 2)
                if (row[0], row[2]) != ("PARAMETER", names.user)  # A move asks for what it needs.
            ),
        ]

    def _role(self, name: str, attributes: dict[str, Any], names: Names) -> Entry:
        if name == names.user:
            attributes = {key: attributes[key] for key in _OF_REGISTERED_USER}
        attributes = {key: value for key, value in attributes.items() if value != "infinity"}
        sql = f"CREATE ROLE {_name(name)} {_options(attributes, _DEFAULTS)}".rstrip()
        verifier = (self._passwords or {}).get(name)
        # `PASSWORD` is a placeholder. If passwords cannot be read, any role that logs in may have
        # one.
        if verifier or (self._passwords is None and attributes.get("rolcanlogin")):
            sql += f" PASSWORD {PASSWORD}"
        text = json.dumps(attributes, sort_keys=True)
        secret = postgresql_literal(verifier) if verifier else ""
        return Entry(f"role {name}", text, [sql], Phase.ROLE, role=name, kind="ROLE", secret=secret)

    def _database(self, names: Names) -> Iterator[Entry]:
        properties = {
            key.replace("daticulocale", "datlocale"): str(value).lower().replace("utf-8", "utf8")
            for key, value in self._properties.items()
            if (key, value) != ("datlocprovider", "c")  # PostgreSQL 14 has no other.
        }
        yield Entry(
            "encoding or locale of the database", json.dumps(properties, sort_keys=True), ()
        )
        for label, target, owner in (
            ("schema public", "SCHEMA public", self._public),
            ("the database", f"DATABASE {_name(names.database)}", self._owner),
        ):
            if owner is not None:
                role = names.user if owner == self.names.user else owner
                sql = f"ALTER {target} OWNER TO {_name(role)}"
                yield Entry(f"owner of {label}", sql, [sql], Phase.PRIVILEGE, kind="OWNER")


def alter_role(wanted: Entry, actual: Entry) -> str:
    """Write an ALTER ROLE with only what differs, since even naming SUPERUSER needs a superuser."""
    options = _options(json.loads(wanted.text), json.loads(actual.text))
    return f"ALTER ROLE {_name(wanted.role)} {options}"


def _options(wanted: Mapping[str, Any], actual: Mapping[str, Any]) -> str:
    changed = {key for key in (*wanted, *actual) if wanted.get(key) != actual.get(key)}
    options = [
        word if wanted[key] else f"NO{word}"
        for key, word in _ATTRIBUTES.items()
        if key in changed and key in wanted
    ]
    if "rolconnlimit" in changed and "rolconnlimit" in wanted:
        options.append(f"CONNECTION LIMIT {wanted['rolconnlimit']}")
    if "rolvaliduntil" in changed:
        options.append(f"VALID UNTIL '{wanted.get('rolvaliduntil', 'infinity')}'")
    return " ".join(options)


def _member(names: Names, first_user: str, member: str, *grant: Any) -> Entry | None:
    """Return the entry of a membership, or None if it only results from creating the role.

    `first_user` is the registered user on the server that was read. `grant` is the rest of a row of
    `_MEMBERS`: the role and its ADMIN, INHERIT and SET options.
    """
    role, is_admin, inherits, may_set = grant
    role = names.user if role == first_user else role
    if member == names.user:  # From version 16 on, the creator of a role becomes its admin.
        is_admin = False
        if inherits is False and may_set is False:
            return None
    options = ["ADMIN OPTION"] if is_admin else []
    if inherits is False:
        options.append("INHERIT FALSE")
    if may_set is False:
        options.append("SET FALSE")
    sql = f"GRANT {_name(role)} TO {_name(member)}"
    if options:
        sql += " WITH " + ", ".join(options)
    label = f"membership of {member} in {role}"
    return Entry(label, sql, [sql], Phase.ROLE_PROPERTY, f"role {member}", member, "ACL")


def _setting(names: Names, role: str, is_local: bool, assignment: str) -> Entry:  # noqa: FBT001 - a row.
    """Return the entry of a default such as `work_mem=8MB`.

    An empty `role` means all roles, and `is_local` limits it to the current database.
    """
    name, _, value = assignment.partition("=")
    items = [value]
    if _LIST_SETTING.fullmatch(name):
        # Split `"$user", public` into its items, each of which needs quotes of its own.
        listed = re.findall(r'"((?:[^"]|"")*)"|([^,\s]+)', value)
        items = [quoted.replace('""', '"') or plain for quoted, plain in listed] or [""]
    target = f"ROLE {_name(role) if role else 'ALL'}"
    label = f"setting {name} of {f'role {role}' if role else 'all roles'}"
    if is_local:
        database = f"DATABASE {_name(names.database)}"
        target = f"{target} IN {database}" if role else database
        label += " in the database"
    sql = f"ALTER {target} SET {_name(name)} TO {', '.join(map(postgresql_literal, items))}"
    return Entry(label, sql, [sql], Phase.ROLE_PROPERTY, f"role {role}", role, "SETTING")


def _privilege(names: Names, kind: str, name: str, role: str, *grant: Any) -> Entry:
    """Return the entry of a privilege. An empty `name` is the database, and `role` PUBLIC."""
    privilege, is_grantable = grant
    target = f"{kind} {name or _name(names.database)}"
    sql = f"GRANT {privilege} ON {target} TO {_name(role) if role else 'PUBLIC'}"
    if is_grantable:
        sql += " WITH GRANT OPTION"
    label = f"privilege {privilege} of {role or 'PUBLIC'} on {name or 'the database'}"
    phase = Phase.PRIVILEGE if kind == "TABLE" else Phase.ROLE_PROPERTY
    return Entry(label, sql, [sql], phase, f"role {role}", role, "ACL")


def _name(name: str) -> str:
    return quote(name, "postgresql")


def missing_roles(first: Query, new: Query, user: str) -> list[Entry]:
    """The roles that a new server lacks, with their memberships and settings."""
    theirs = Globals(new, user)
    present = {each.label for each in theirs.entries(theirs.names, only_used=False)}
    wanted = Globals(first, user).entries(theirs.names, only_used=True)
    return [e for e in wanted if e.phase <= Phase.ROLE_PROPERTY and e.label not in present]
