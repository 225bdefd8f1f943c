"""Copies a running site into a data directory from which a new site can start."""

import re
import tempfile
from pathlib import Path

from primacy.engines.lending import lent
from primacy.engines.mariadb.accounts import MAINTENANCE, client_file, login
from primacy.engines.mariadb.seed import remove_history
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.engines.mariadb.sites.identity import Identity, shared_part, write_identity
from primacy.engines.mariadb.variables import prepare_options
from primacy.engines.process import program_path
from primacy.engines.programs import run_blocking
from primacy.errors import Unavailable
from primacy.runtime.files import replace_file, sync_tree


def copy_site(settings: MariaDbSettings, target: Path, number: int) -> None:
    """Copy the local server into `target`. A failure leaves nothing behind.

    `number` is the new site's auto-increment offset. The copy's identity file also gets the GTID
    position of the backup, from which the new site will replicate. Domain 0 is left out, because it
    belongs to this cluster alone.
    """
    layout, program = settings.layout, settings.installed.backup
    account = login(settings.cluster_secret, MAINTENANCE)
    with tempfile.TemporaryDirectory(prefix=".copy-", dir=target.absolute().parent) as name:
        scratch = Path(name)
        options = scratch / "client.cnf"
        data = scratch / "data"
        data.mkdir(mode=0o700)
        replace_file(options, [client_file(account, socket=layout.socket, data=layout.data)])
        backup_argv = [program, f"--defaults-file={options}", "--backup", f"--target-dir={data}"]
        # `owner` is the server's user, who has the directory meanwhile, or None to run as this one.
        with lent(settings.owner, program_path(program), scratch) as owner:
            output = run_blocking(backup_argv, scratch, owner=owner)
            if (match := re.search(r"GTID of the last change '([\d,-]+)'", output)) is None:
                hint = "Check that it has the same version as the server."
                raise Unavailable("mariadb-backup did not report its position", hint=hint)
            prepare = [program, "--no-defaults", "--prepare", *prepare_options(settings.further)]
            run_blocking([*prepare, f"--target-dir={data if owner else '.'}"], data, owner=owner)
        remove_history(data)
        write_identity(data, Identity(number=number, copied_at=shared_part(match[1])))
        sync_tree(data)
        data.rename(target)
