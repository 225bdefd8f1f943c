"""Recognises the half-committed transactions in a backup of a replica. No I/O.

A parallel applier prepares a transaction and then waits for its turn to commit, which the lock of
`mariadb-backup` does not prevent (MDEV-36025). The transaction comes after the backup's position
and will be applied again, so it must be rolled back. Since a backup has no binary log, the server
refuses to start until it is told so. That leaves clients' XA transactions prepared. Some versions
then exit with an error, and others go on running.

Both restores and clones need this. The copy of a linked site has no such transactions, because
links do not apply in parallel.
"""

import re

from primacy.errors import PrimacyError

ROLLBACK_OPTIONS = ("--tc-heuristic-recover=ROLLBACK", "--skip-log-bin", "--skip-networking")
_REFUSAL = re.compile(r"Found \d+ prepared transactions!")


def have_prevented_start(error: PrimacyError) -> bool:
    """Whether a start has failed because of prepared transactions.

    Roll them back only in a new copy. Data that has lost its log gives the same error, but its
    transactions may have been committed.
    """
    return _REFUSAL.search(error.what) is not None
