"""The statements that create the first user and its database on MariaDB and MySQL.

The first user is the application's account that a new cluster starts with. Its `verifier` is the
hash of its password.
"""

from primacy.engines.first_user import read_first_user
from primacy.engines.mariadb.settings import MariaDbSettings


def creations(settings: MariaDbSettings) -> list[str]:
    """Return the statements, or none if no first user is configured.

    They change nothing if imported data already gives that user a database.
    """
    if (user := read_first_user(settings.first_user)) is None:
        return []
    account = f"'{user.name}'@'%'"
    pattern = user.name.replace("_", r"\\_")  # In GRANT, an underscore is a wildcard.
    statements = [f"SET @is_known = EXISTS (SELECT 1 FROM mysql.db WHERE User = '{user.name}')"]
    # With a password validation plugin, MariaDB's strict mode refuses a password given as a hash.
    if settings.dialect.engine == "mariadb":
        statements.append("SET GLOBAL strict_password_validation = 0")
    # A script has no IF statement, so each step prepares either its statement or `DO 0`.
    for statement in (
        f"CREATE DATABASE IF NOT EXISTS `{user.name}`",
        f"CREATE USER IF NOT EXISTS {account} {settings.dialect.hash_clause} '{user.verifier}'",
        f"GRANT ALL ON `{pattern}`.* TO {account}",
    ):
        choice = f"""SET @step = IF(@is_known, 'DO 0', "{statement}")"""
        statements += [choice, "PREPARE step FROM @step", "EXECUTE step"]
    return statements
