"""Copies what `pg_dump` leaves out: the roles, the database itself, and their settings.

They are read as values and not as a script, so that the source cannot make the superuser run
anything else.

A role is *new* if the import has created it, and *existing* if the cluster had it before. The two
sides can use one name for different people, so these rules keep any role from gaining a right:

- The database may use an existing role only if the user has named it as *merged*.
- Only new roles receive attributes and memberships, and only in new or predefined roles.
- No role becomes, or joins, a *reserved* one, which is a superuser or can reach the host.
- Before version 16, `CREATEROLE` lets a role join reserved ones, so it is left out.
- The *loader*, the import's temporary role `NAME`, runs the source's code. So it joins only roles
  that the source's login is in.

The *ledger*, a comment on the loader, lists the new roles.

`source` is a connection to the server that is imported, and `admin` a superuser's connection to the
cluster. In the rows of settings and grants, an empty role stands for all roles. A setting is
*local* if it applies only in the imported database.
"""

import re
from collections.abc import Collection, Iterator
from contextlib import suppress
from functools import cached_property
from hashlib import sha256
from typing import Any, NamedTuple

import psycopg
from msgspec.structs import replace
from psycopg.sql import SQL, Composed, Identifier, Literal

from primacy.engines.postgresql.settings import READERS
from primacy.errors import Rejected
from primacy.operations.adoption.api import Finding, about
from primacy.operations.importing import server_settings
from primacy.operations.importing.catalog import USER_SCHEMAS
from primacy.operations.importing.record import Record, has_loader, read_ledger, write_ledger
from primacy.operations.importing.servers import (
    NAME,
    Connection,
    column,
    composed,
    major_version,
    value,
)

SAFE_CREATEROLE_VERSION = 16

_THIS = "(SELECT oid FROM pg_database WHERE datname = current_database())"
_ATTRIBUTES = ("INHERIT", "CREATEROLE", "CREATEDB", "LOGIN", "REPLICATION", "BYPASSRLS")
_ROLES = """
SELECT rolname, rolconnlimit, rolvaliduntil::text,
  rolinherit, rolcreaterole, rolcreatedb, rolcanlogin, rolreplication, rolbypassrls
FROM pg_roles WHERE rolname !~ '^pg_' ORDER BY 1"""
_MEMBERS = """
SELECT pg_get_userbyid(roleid), pg_get_userbyid(member), bool_or(admin_option),
  bool_or((to_jsonb(m) -> 'inherit_option')::bool), bool_or((to_jsonb(m) -> 'set_option')::bool)
FROM pg_auth_members m WHERE pg_get_userbyid(member) !~ '^pg_' GROUP BY 1, 2 ORDER BY 1, 2"""
_SETTINGS = f"""
SELECT CASE WHEN setrole = 0 THEN '' ELSE pg_get_userbyid(setrole) END, setdatabase <> 0,
  option_name, option_value
FROM pg_db_role_setting, pg_options_to_table(setconfig)
WHERE setdatabase IN (0, {_THIS}) ORDER BY 1, 2, 3"""
_DATABASE = f"""
SELECT pg_get_userbyid(datdba), pg_encoding_to_char(encoding), datcollate::text, datctype::text,
  j ->> 'datlocprovider', coalesce(j ->> 'datlocale', j ->> 'daticulocale'), j ->> 'daticurules',
  datconnlimit
FROM pg_database d, to_jsonb(d) AS j WHERE oid = {_THIS}"""
_GRANTS = f"""
SELECT CASE WHEN grantee = 0 THEN '' ELSE pg_get_userbyid(grantee) END, privilege_type, is_grantable
FROM pg_database, aclexplode(coalesce(datacl, acldefault('d', datdba)))
WHERE oid = {_THIS} AND grantee <> datdba ORDER BY 1, 2"""
_OWNERSHIP = f"""
SELECT DISTINCT pg_get_userbyid(owner), coalesce(nspname, ''), pg_has_role(owner, 'USAGE') FROM (
  SELECT 'pg_class'::regclass, oid, relowner, relnamespace FROM pg_class
  UNION ALL SELECT 'pg_proc'::regclass, oid, proowner, pronamespace FROM pg_proc
  UNION ALL SELECT 'pg_type'::regclass, oid, typowner, typnamespace FROM pg_type
    WHERE typrelid = 0 AND typcategory <> 'A'
  UNION ALL SELECT classid, objid, refobjid,
    to_regnamespace((pg_identify_object(classid, objid, 0)).schema)::oid FROM pg_shdepend
    WHERE dbid = {_THIS} AND deptype = 'o' AND classid::regclass::text
      !~ '^pg_(class|proc|type|namespace|extension|event_trigger|publication|subscr|default_acl)'
  ) AS owned (catalog, id, owner, schema) LEFT JOIN pg_namespace n ON n.oid = schema
WHERE (schema IS NULL OR schema IN ({USER_SCHEMAS})) AND NOT EXISTS (
  SELECT FROM pg_depend WHERE classid = catalog AND objid = id AND deptype IN ('e', 'i'))
  AND NOT (catalog = 'pg_class'::regclass AND id IN (SELECT indexrelid FROM pg_index))
ORDER BY 1"""
_REFERENCED = f"""
SELECT DISTINCT pg_get_userbyid(refobjid) FROM pg_shdepend
WHERE dbid = {_THIS} AND refclassid = 'pg_authid'::regclass"""
"""The roles that own something in the database, or that a grant or a policy there names."""
_REACHES_HOST = """
SELECT r.rolname, EXISTS (SELECT FROM pg_roles held
  WHERE (held.rolsuper OR held.rolname ~ '^pg_.*_server_' OR held.rolcreaterole AND %s)
    AND pg_has_role(r.oid, held.oid, 'MEMBER')) FROM pg_roles r"""
_GRANTEES = """
SELECT DISTINCT rolname FROM pg_database, aclexplode(datacl) JOIN pg_roles r ON r.oid = grantee
WHERE datname = %s AND grantee <> datdba"""
_WITH_LOCAL_SETTINGS = """
SELECT rolname FROM pg_db_role_setting JOIN pg_roles r ON r.oid = setrole
JOIN pg_database d ON d.oid = setdatabase WHERE datname = %s"""
_CONTEXTS = "SELECT lower(name), context FROM pg_settings"
_RESERVED = re.compile(r"primacy[_-].*|pg_(execute_server_program|(read|write)_server_files)")
_PRIVILEGES = {name: SQL(name) for name in ("CONNECT", "CREATE", "TEMPORARY", "SELECT", "UPDATE")}
_LEFT_OUT = re.compile(
    r"synchronous_commit|\w+_(libraries|tablespaces?)|log_(directory|filename)"
    r"|log_(min_messages|error_verbosity)"
)


class Ownership(NamedTuple):
    """A role owns something that the loader has to create."""

    owner: str
    schema: str
    is_held_by_login: bool


class Roles:
    """The source's roles, beside those that the cluster has."""

    def __init__(self, source: Connection, admin: Connection, record: Record) -> None:
        self._source = source
        self._admin = admin
        self._roles = source.execute(_ROLES).fetchall()
        """Each row has the name, the connection limit, the expiry, and then the `_ATTRIBUTES`."""
        self._members = source.execute(_MEMBERS).fetchall()
        server_wide = dict(server_settings.differing(source, admin))
        self._hidden = [name for name, text in server_wide.items() if text is None]
        # The server's settings come first, so that those of the database replace them.
        self._settings = [
            ("", True, name, it) for name, it in server_wide.items() if it is not None
        ]
        self._settings += source.execute(_SETTINGS).fetchall()
        self._grants = source.execute(_GRANTS).fetchall()
        [(self._owner, *self._database)] = source.execute(_DATABASE).fetchall()
        self._merged = record.merged_roles
        self._ledger = read_ledger(admin, record)
        self._withholds_createrole = major_version(admin) < SAFE_CREATEROLE_VERSION
        self._in_cluster: dict[str, bool] = dict(
            admin.execute(_REACHES_HOST, [self._withholds_createrole]).fetchall()
        )
        """For each role that the cluster has, whether it can reach the host."""
        self._existing = self._in_cluster.keys() - self._ledger.new_roles
        self._cluster_members = {(role, member) for role, member, *_ in admin.execute(_MEMBERS)}
        self._contexts: dict[str, str] = dict(admin.execute(_CONTEXTS).fetchall())

    @property
    def digest(self) -> str:
        """A hash of what was read from the source, which shows whether that has changed."""
        facts = (self._roles, self._members, self._settings, self._grants, self._owner)
        return sha256(ascii((facts, self._database)).encode()).hexdigest()

    @cached_property
    def ownership(self) -> list[Ownership]:
        rows = [(self._source.info.user, "", True), *self._source.execute(_OWNERSHIP)]
        return [Ownership(*row) for row in rows]

    @property
    def owners(self) -> set[str]:
        """The roles that the loader joins."""
        held = (each.owner for each in self.ownership if each.is_held_by_login)
        return {name for name in held if not self.is_reserved(name)}

    def is_reserved(self, name: str) -> bool:
        """Whether being this role, or a member of it, would give more than an owner's rights."""
        reaches_host = name in self._existing and self._in_cluster[name]
        return bool(reaches_host or _RESERVED.fullmatch(name))

    def names(self, *, exist: bool) -> list[str]:
        """Return the source's unreserved roles that are existing, or else those that are new."""
        usable = (row[0] for row in self._roles if not self.is_reserved(row[0]))
        return [name for name in usable if (name in self._existing) == exist]

    def unwanted_merges(self) -> list[Finding]:
        """Object to the existing roles that the database uses, unless they are merged."""
        used = {self._owner, *column(self._source, _REFERENCED)}
        used.update(each.owner for each in self.ownership)
        used.update(grantee for grantee, *_ in self._grants)
        used.update(role for role, is_local, *_ in self._settings if is_local)
        return about(
            sorted(used.intersection(self.names(exist=True)).difference(self._merged)),
            "the cluster already has roles with these names",
            "They would get the source's objects and grants, and its functions would run with their"
            " rights. Rename them, or add --merge-role NAME for each that is the same user.",
        )

    def _refuse_unwanted_merges(self) -> None:
        if findings := self.unwanted_merges():
            raise Rejected(findings[0].problem, hint=findings[0].remedy)

    def having(self, attribute: str) -> list[str]:
        """Return the source's unreserved roles that have one of the `_ATTRIBUTES`."""
        names = (row[0] for row in self._roles if row[3 + _ATTRIBUTES.index(attribute)])
        return [name for name in names if not self.is_reserved(name)]

    def withheld_memberships(self, *, of_existing: bool) -> list[str]:
        """Describe the source's memberships that the cluster lacks, and will not be given.

        With `of_existing`, these are the memberships of existing roles in unreserved ones. Without
        it, they are all the others.
        """
        return [
            f"{member} in {role}"
            for role, member, *_ in self._members
            if (member in self._existing and not self.is_reserved(role)) == of_existing
            if not (self._can_grant(role, member) or self.is_reserved(member))
            if (role, member) not in self._cluster_members
        ]

    def with_access_to_all_databases(self) -> list[str]:
        return [
            f"{member} in {role}"
            for role, member, *_ in self._members
            if re.fullmatch(r"pg_(read|write)_all_data", role) and self._can_grant(role, member)
        ]

    def left_out(self) -> Iterator[str]:
        """Describe the attributes and settings that are not copied."""
        if self._withholds_createrole:
            for name in sorted({*self.having("CREATEROLE")} - self._existing):
                yield f"the attribute CREATEROLE of {name}"
        for role, _, name, _ in self._settings:
            if not self._can_set(name):
                yield f"the setting {name} of {role or 'the database'}"
        for name in self._hidden:
            yield f"the server's setting {name}, which the login's own hides"

    def _can_grant(self, role: str, member: str) -> bool:
        """Whether `member` is new and `role` is new or predefined, and neither is reserved."""
        if member in self._existing or self.is_reserved(member) or self.is_reserved(role):
            return False
        return role in self._existing if role.startswith("pg_") else role not in self._existing

    def _can_set(self, name: str) -> bool:
        """Whether a setting is safe to copy. A name with a dot is an application's own setting."""
        context = self._contexts.get(name.lower(), "user" if "." in name else "")
        is_harmless = context == "user" or (context == "superuser" and name.startswith("log_"))
        return (is_harmless or name == "role") and not _LEFT_OUT.fullmatch(name.lower())

    # ---- changes

    def copy(self) -> None:
        """Make the new roles what they are on the source now, in one transaction."""
        self._refuse_unwanted_merges()
        admin, new = self._admin, set(self.names(exist=False))
        created_before = self._in_cluster.keys() - self._existing
        withheld = {row[:2] for row in self._members if not self._can_grant(*row[:2])}
        with admin.transaction():
            for role, member in self._cluster_members - withheld:
                if member in created_before:
                    admin.execute(composed("REVOKE {} FROM {} CASCADE", role, member))
            for row in self._roles:
                if row[0] in new:
                    self._define(*row)
            for role, member, *options in self._members:
                if self._can_grant(role, member):
                    admin.execute(composed(f"GRANT {{}} TO {{}} {_with(*options)}", role, member))
            for role, is_local, name, text in self._settings:
                if role in new and not is_local:
                    self._set(composed("ALTER ROLE {}", role), name, text)
            remaining = _drop_unless_used(admin, created_before - new)
            for name in remaining:
                admin.execute(composed("ALTER ROLE {} NOLOGIN", name))
            write_ledger(admin, replace(self._ledger, new_roles=(*sorted(new), *remaining)))
            self.equip_loader()

    def _define(self, name: str, limit: int, until: str | None, *flags: bool) -> None:
        attributes = dict(zip(_ATTRIBUTES, flags, strict=True))
        if self._withholds_createrole:
            attributes["CREATEROLE"] = False
        words = " ".join(word if is_on else f"NO{word}" for word, is_on in attributes.items())
        verb = "ALTER" if name in self._in_cluster else "CREATE"
        statement = composed(f"{verb} ROLE {{}} {words} CONNECTION LIMIT {int(limit)}", name)
        if until:
            statement += composed(" VALID UNTIL {}", Literal(until))
        self._admin.execute(statement + composed("; ALTER ROLE {} RESET ALL", name))

    def equip_loader(self) -> None:
        """Give the loader its memberships, and the rights that it needs to copy rows."""
        admin = self._admin
        # `READERS` has no rights. `pg_hba.conf` admits its members only over the local socket.
        if not value(admin, "SELECT true FROM pg_roles WHERE rolname = %s", READERS):
            admin.execute(composed("CREATE ROLE {}", READERS))
        for name in (READERS, *self.owners):
            admin.execute(composed("GRANT {} TO {}", name, NAME))
        admin.execute(f"GRANT SET ON PARAMETER session_replication_role TO {NAME}")
        if self._source.info.user in self.having("BYPASSRLS"):
            admin.execute(f"ALTER ROLE {NAME} BYPASSRLS")

    def create_database(self, name: str) -> None:
        """Create the copy. It belongs to the loader, and admits nobody else, until `hand_over`."""
        encoding, collation, ctype, provider, locale, rules, _ = self._database
        options = {"ENCODING": encoding, "LC_COLLATE": collation, "LC_CTYPE": ctype}
        options["LOCALE_PROVIDER"] = {"i": "icu", "b": "builtin"}.get(provider, "libc")
        options |= {
            "ICU_LOCALE" if provider == "i" else "BUILTIN_LOCALE": locale,
            "ICU_RULES": rules,
        }
        text = composed("CREATE DATABASE {} OWNER {} TEMPLATE template0", name, NAME)
        for key, each in options.items():
            text += composed(f" {key} {{}}", Literal(each)) if each else SQL("")
        self._admin.execute(text)
        self._admin.execute(composed("REVOKE ALL ON DATABASE {} FROM PUBLIC", name))

    def hand_over(self, name: str) -> None:
        """Give the database the owner, grants and settings that it has on the source now.

        Settings of all roles become the database's, so that they reach nothing else.
        """
        admin, database = self._admin, composed("DATABASE {}", name)
        with admin.transaction():
            admin.execute(composed("ALTER {} OWNER TO {}", database, self._owner))
            admin.execute(composed("ALTER {} RESET ALL", database))
            for grantee in (SQL("PUBLIC"), *column(admin, _GRANTEES, name)):
                admin.execute(composed("REVOKE ALL ON {} FROM {} CASCADE", database, grantee))
            for role in column(admin, _WITH_LOCAL_SETTINGS, name):
                if not self.is_reserved(role):
                    admin.execute(composed("ALTER ROLE {} IN {} RESET ALL", role, database))
            limit = int(self._database[-1])
            admin.execute(composed(f"ALTER {{}} CONNECTION LIMIT {limit}", database))
            for grant in (*self._grants, (NAME, "CONNECT", False)):
                admin.execute(grant_of(database, *grant))
            for role, is_local, setting, text in self._settings:
                if not role:
                    self._set(composed("ALTER {}", database), setting, text)
                elif is_local and not self.is_reserved(role):
                    self._set(composed("ALTER ROLE {} IN {}", role, database), setting, text)

    def _set(self, alter: Composed, name: str, text: str) -> None:
        if name == "search_path":  # A literal would be taken for one element.
            with self._admin.transaction():
                before = value(self._admin, "SELECT current_setting(%s)", name)
                self._admin.execute("SELECT set_config(%s, %s, true)", (name, text))
                self._admin.execute(composed("{} SET {} FROM CURRENT", alter, name))
                self._admin.execute("SELECT pg_catalog.set_config(%s, %s, true)", (name, before))
        elif self._can_set(name):
            setting = Identifier(*name.split("."))
            self._admin.execute(composed("{} SET {} = {}", alter, setting, Literal(text)))


def drop_with_loader(admin: Connection, names: Collection[str]) -> None:
    """Drop the roles and the loader together, since its ledger lists them."""
    with admin.transaction():
        if has_loader(admin):
            admin.execute(f"DROP OWNED BY {NAME}; DROP ROLE {NAME}")
        _drop_unless_used(admin, names)


def _drop_unless_used(admin: Connection, names: Collection[str]) -> set[str]:
    """Return the roles that remain, because they own something or have been granted a right."""
    remaining = set(names)
    for name in names:
        with suppress(psycopg.errors.DependentObjectsStillExist), admin.transaction():
            admin.execute(composed("DROP ROLE IF EXISTS {}", name))
            remaining.remove(name)
    return remaining


def grant_of(what: Composed, grantee: str, privilege: str, is_grantable: Any) -> Composed:
    """Return a GRANT statement. An empty `grantee` stands for everyone."""
    text = "GRANT {} ON {} TO {} WITH GRANT OPTION" if is_grantable else "GRANT {} ON {} TO {}"
    return composed(text, _PRIVILEGES.get(privilege, SQL("?")), what, grantee or SQL("PUBLIC"))


def _with(is_admin: Any, inherits: Any, may_set: Any) -> str:
    """Return the WITH clause of a membership. Before version 16, it has only the first option."""
    if inherits is None:
        return "WITH ADMIN OPTION" if is_admin else ""
    return f"WITH ADMIN {bool(is_admin)}, INHERIT {bool(inherits)}, SET {bool(may_set)}"


def without_password(admin: Connection, names: Collection[str]) -> list[str]:
    query = "SELECT rolname FROM pg_authid WHERE rolname = ANY(%s) AND rolpassword IS NULL"
    return sorted(column(admin, query, list(names)))


def set_password(admin: Connection, name: str, password: str) -> None:
    hashed = admin.pgconn.encrypt_password(password.encode(), name.encode()).decode()
    admin.execute(composed("ALTER ROLE {} PASSWORD {}", name, Literal(hashed)))
