"""Prepares and resolves transactions on one shard."""

import secrets

from tests.polling import until

from primacy.driver.exceptions import Unavailable
from primacy.sharding.sessions import Branch

ADD = "UPDATE t SET n = n + 1 WHERE id = 1"
READ = "SELECT n FROM t WHERE id = 1"


def prepare(session, sql=ADD):
    branch, version = Branch(secrets.token_hex(16), "s1"), session.fence()
    session.begin(branch)
    session.execute(sql, version=version)
    session.prepare()
    return branch


def resolve(session, branch, *, commit):
    def attempt():
        try:
            session.resolve(branch, commit=commit)
        except Unavailable:
            return False
        return True

    until(attempt)
