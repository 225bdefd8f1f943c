"""Runs SQL on a deployed cluster through the URL that `deploy` prints."""

import shlex

from tests.integration.deployment.machines import PYTHON

QUERY = """
import sys
from primacy.health.drill.connections import open_connection
cursor = open_connection(sys.argv[1]).cursor()
for statement in sys.argv[2:]:
    cursor.execute(statement)
print(list(cursor.fetchall()))
"""


def query(site, url, *statements, directory="."):
    command = shlex.join([PYTHON, "-c", QUERY, url, *statements])
    return site.admin.sh(f"cd {shlex.quote(directory)} && {command}").strip()
