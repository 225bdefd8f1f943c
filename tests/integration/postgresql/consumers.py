"""Consumers of logical slots with default options, which connect through a cluster's router."""

import re
import signal
import subprocess

from tests import servers
from tests.integration.adoption.sources import Postgres
from tests.integration.postgresql.conftest import WITHIN_S


class Receiver:
    """pg_recvlogical, which appends the changes to a file and reconnects by itself."""

    slot = "feed"

    def __init__(self, url, folder):
        self._output = folder / "changes"
        self._log = folder / "pg_recvlogical.log"
        program = servers.program("postgresql-18", "pg_recvlogical")
        self._argv = [program, "--dbname", url, "--slot", self.slot]
        self._process = None
        subprocess.run([*self._argv, "--create-slot"], check=True, timeout=WITHIN_S)
        self._output.touch()
        self.resume()

    def resume(self):
        if self._process is None:
            with self._log.open("ab") as log:
                argv = [*self._argv, "--start", "--file", self._output]
                self._process = subprocess.Popen(argv, stderr=log)

    def pause(self):
        if self._process is not None:
            assert self._process.poll() is None, self._log.read_text()
            self._process.send_signal(signal.SIGKILL)
            self._process.wait()
            self._process = None

    close = pause

    def rows(self):
        inserts = re.findall(r"ledger: INSERT: id\[bigint\]:(\d+)\n", self._output.read_text())
        return set(map(int, inserts))


class Subscriber:
    """A subscription in an ordinary server, which is the first one on PATH."""

    slot = "copy"

    def __init__(self, url, folder, port):
        self._server = Postgres(folder / "subscriber", port)
        self._server.create()
        try:
            self._server.admin(
                "CREATE TABLE ledger (id bigint PRIMARY KEY)",
                f"CREATE SUBSCRIPTION {self.slot} CONNECTION '{url}' PUBLICATION everything",
            )
        except BaseException:
            self.close()
            raise

    def resume(self):
        self._server.admin(f"ALTER SUBSCRIPTION {self.slot} ENABLE")

    def pause(self):
        self._server.admin(f"ALTER SUBSCRIPTION {self.slot} DISABLE")

    def close(self):
        self._server.stop()

    def rows(self):
        return set(self._server.admin("SELECT id FROM ledger"))
