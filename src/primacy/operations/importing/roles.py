"""Copies what `pg_dump` leaves out: the roles, the database itself, and their settings.

They are read as values and not as a script, so that the source cannot make the superuser run
anything else. No role becomes a superuser, a member of one, or able to reach the host's files.
"""

import re
from collections.abc import Collection, Iterator
from hashlib import sha256
from typing import Any

from psycopg.sql import SQL, Composed, Identifier, Literal

from primacy.engines.postgresql.settings import READERS
from primacy.operations.importing.servers import NAME, Connection, column, composed, value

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
_OWNERS = f"""
SELECT DISTINCT pg_get_userbyid(owner) FROM (
  SELECT 'pg_class'::regclass, oid, relowner, relnamespace FROM pg_class
  UNION ALL SELECT 'pg_proc'::regclass, oid, proowner, pronamespace FROM pg_proc
  UNION ALL SELECT 'pg_type'::regclass, oid, typowner, typnamespace FROM pg_type
    WHERE typrelid = 0 AND typcategory <> 'A'
  UNION ALL SELECT classid, objid, refobjid, NULL FROM pg_shdepend
    WHERE dbid = {_THIS} AND deptype = 'o' AND classid::regclass::text
      !~ '^pg_(class|proc|type|namespace|extension|event_trigger|publication|subscr|default_acl)'
  ) AS owned (catalog, id, owner, schema) LEFT JOIN pg_namespace n ON n.oid = schema
WHERE coalesce(nspname, '') !~ '^(pg_|information_schema$)' AND NOT EXISTS (
  SELECT FROM pg_depend WHERE classid = catalog AND objid = id AND deptype IN ('e', 'i'))
  AND NOT (catalog = 'pg_class'::regclass AND id IN (SELECT indexrelid FROM pg_index))
ORDER BY 1"""
_SUPERUSERS = "SELECT rolname, pg_has_role(r.oid, 10, 'MEMBER') OR rolsuper FROM pg_roles r"
_CONTEXTS = "SELECT lower(name), context FROM pg_settings"
_RESERVED = re.compile(r"primacy[_-].*|pg_(execute_server_program|(read|write)_server_files)")
_PRIVILEGES = {name: SQL(name) for name in ("CONNECT", "CREATE", "TEMPORARY", "SELECT", "UPDATE")}
_LISTS = ("search_path", "temp_tablespaces")
_LEFT_OUT = re.compile(r"synchronous_commit|\w+_libraries|log_(directory|filename)")


class Roles:
    """The source's roles, beside those that the cluster has."""

    def __init__(self, source: Connection, admin: Connection) -> None:
        self._admin = admin
        self._roles = source.execute(_ROLES).fetchall()
        self._members = source.execute(_MEMBERS).fetchall()
        self._settings = source.execute(_SETTINGS).fetchall()
        self._grants = source.execute(_GRANTS).fetchall()
        [(self._owner, *self._database)] = source.execute(_DATABASE).fetchall()
        self.locales: list[str] = self._database[1:3]
        self._existing: dict[str, bool] = dict(admin.execute(_SUPERUSERS).fetchall())
        self._contexts: dict[str, str] = dict(admin.execute(_CONTEXTS).fetchall())

    @property
    def digest(self) -> str:
        facts = (self._roles, self._members, self._settings, self._grants, self._owner)
        return sha256(ascii(facts).encode()).hexdigest()

    def is_reserved(self, name: str) -> bool:
        """Whether being this role, or a member of it, would give more than an owner's rights."""
        return bool(self._existing.get(name) or _RESERVED.fullmatch(name))

    def names(self, *, exist: bool) -> list[str]:
        usable = (row[0] for row in self._roles if not self.is_reserved(row[0]))
        return [name for name in usable if (name in self._existing) == exist]

    def logins(self) -> list[str]:
        can_log_in = (row[0] for row in self._roles if row[3 + _ATTRIBUTES.index("LOGIN")])
        return [name for name in can_log_in if not self.is_reserved(name)]

    def left_out(self) -> Iterator[str]:
        for role, member, *_ in self._members:
            if not self._can_grant(role, member) and not self.is_reserved(member):
                yield f"the membership of {member} in {role}"
        for role, _, name, _ in self._settings:
            if not self._can_set(name):
                yield f"the setting {name} of {role or 'the database'}"

    def _can_grant(self, role: str, member: str) -> bool:
        is_known = role in self._existing or not role.startswith("pg_")
        return is_known and not (self.is_reserved(role) or self.is_reserved(member))

    def _can_set(self, name: str) -> bool:
        context = self._contexts.get(name.lower(), "user" if "." in name else "")
        is_harmless = context == "user" or (context == "superuser" and name.startswith("log_"))
        return (is_harmless or name == "role") and not _LEFT_OUT.fullmatch(name.lower())

    # ---- changes

    def create(self, owners: Collection[str]) -> None:
        """Create the missing roles and the loader, all or none. Other roles keep what they have."""
        admin, new = self._admin, set(self.names(exist=False))
        with admin.transaction():
            for name, limit, until, *flags in (row for row in self._roles if row[0] in new):
                words = (w if on else f"NO{w}" for w, on in zip(_ATTRIBUTES, flags, strict=True))
                text = f"CREATE ROLE {{}} {' '.join(words)} CONNECTION LIMIT {int(limit)}"
                valid = composed(" VALID UNTIL {}", Literal(until)) if until else SQL("")
                admin.execute(composed(text, name) + valid)
            for role, member, *options in self._members:
                if self._can_grant(role, member):
                    admin.execute(composed(f"GRANT {{}} TO {{}} {_with(*options)}", role, member))
            for role, is_local, name, text in self._settings:
                if role in new and not is_local:
                    self._set(composed("ALTER ROLE {}", role), name, text)
            for name, login in ((READERS, ""), (NAME, "LOGIN")):
                if name not in self._existing:
                    admin.execute(composed(f"CREATE ROLE {{}} {login}", name))
            for name in (READERS, *(each for each in owners if not self.is_reserved(each))):
                admin.execute(composed("GRANT {} TO {}", name, NAME))
            admin.execute(f"GRANT SET ON PARAMETER session_replication_role TO {NAME}")

    def create_database(self, name: str) -> None:
        """It belongs to the loader, and admits nobody else, until `hand_over`."""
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
        """Settings of all roles become the database's, so that they reach nothing else."""
        admin, database = self._admin, composed("DATABASE {}", name)
        with admin.transaction():
            admin.execute(composed("ALTER {} OWNER TO {}", database, self._owner))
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
        if name in _LISTS:  # A literal would be taken for one element.
            with self._admin.transaction():
                before = value(self._admin, "SELECT current_setting(%s)", name)
                self._admin.execute("SELECT set_config(%s, %s, true)", (name, text))
                self._admin.execute(composed("{} SET {} FROM CURRENT", alter, name))
                self._admin.execute("SELECT pg_catalog.set_config(%s, %s, true)", (name, before))
        elif self._can_set(name):
            setting = Identifier(*name.split("."))
            self._admin.execute(composed("{} SET {} = {}", alter, setting, Literal(text)))


def owners_of(source: Connection) -> list[str]:
    """Return the login, and the owners of all that the loader has to create."""
    return sorted({source.info.user, *column(source, _OWNERS)})


def grant_of(what: Composed, grantee: str, privilege: str, is_grantable: Any) -> Composed:
    """An empty `grantee` stands for everyone."""
    text = "GRANT {} ON {} TO {}" + " WITH GRANT OPTION" * bool(is_grantable)
    return composed(text, _PRIVILEGES.get(privilege, SQL("?")), what, grantee or SQL("PUBLIC"))


def _with(is_admin: Any, inherits: Any, may_set: Any) -> str:
    """Before version 16, a membership has only the first of these options."""
    if inherits is None:
        return "WITH ADMIN OPTION" if is_admin else ""
    return f"WITH ADMIN {bool(is_admin)}, INHERIT {bool(inherits)}, SET {bool(may_set)}"


def without_password(admin: Connection, names: Collection[str]) -> list[str]:
    query = "SELECT rolname FROM pg_authid WHERE rolname = ANY(%s) AND rolpassword IS NULL"
    return sorted(column(admin, query, list(names)))


def set_password(admin: Connection, name: str, password: str) -> None:
    hashed = admin.pgconn.encrypt_password(password.encode(), name.encode()).decode()
    admin.execute(composed("ALTER ROLE {} PASSWORD {}", name, Literal(hashed)))
