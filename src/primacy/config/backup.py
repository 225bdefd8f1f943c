"""The `[backup]` section, which turns on base backups and log archiving."""

from collections.abc import Iterator
from typing import Annotated

from pydantic import Field

from primacy.backup.location import parse_location
from primacy.config.base import Section
from primacy.config.problems import Problem
from primacy.errors import Rejected


class Backup(Section):
    """Base backups and continuous log archiving. Paths are relative to the configuration file."""

    url: str = ""
    """The archive: a directory that all data nodes share, `s3://BUCKET/PATH`, `gs://BUCKET/PATH`
    or `az://CONTAINER/PATH`. Setting it turns backups on."""
    every_s: Annotated[float, Field(ge=1, le=366 * 86_400)] = 86_400.0
    """Seconds between base backups."""
    full_every_s: Annotated[float, Field(ge=0, le=366 * 86_400)] = 6 * 86_400.0
    """Seconds between the base backups that share no block with earlier ones; 0 means all.
    If it is less than the retention period, one damaged object cannot ruin all backups."""
    log_every_s: Annotated[float, Field(ge=0.1, le=60)] = 1.0
    """Seconds between uploads of the log. Losing every node loses about this much.
    While nothing is written, a bucket gets one upload a minute."""
    retention_days: Annotated[float, Field(ge=0, le=36_600)] = 7.0
    """Every point in this many days stays recoverable. The newest base backup is always kept."""
    prove_every_s: Annotated[float, Field(ge=0, le=366 * 86_400)] = 7 * 86_400.0
    """Seconds between the test restores of the newest backup on a replica; 0 means never."""
    key_file: str = ""
    """File with the key that encrypts a new archive: 16 to 512 characters, mode 0600."""
    credentials_file: str = ""
    """File of `NAME=VALUE` lines, such as `AWS_ACCESS_KEY_ID=...`, to use instead of the
    environment."""
    min_free_mb: Annotated[int, Field(ge=0, le=1 << 30)] = 1024
    """With less free disk space, a node stops retaining log for an archive that is behind, which
    can leave a gap in the archive. With 0 it retains the log until the disk is full."""

    @property
    def keeps_two_copies(self) -> bool:
        """Whether the archive should always have two base backups that share no object."""
        return self.full_every_s < self.retention_days * 86_400

    def problems(self, *, has_databases: bool) -> Iterator[Problem]:
        if not self.url:
            return
        if not has_databases:
            yield Problem("backup.url", "", "needs at least one node with a database")
        try:
            parse_location(self.url)
        except Rejected as error:
            yield Problem("backup.url", "", str(error))
