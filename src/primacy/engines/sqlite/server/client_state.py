"""What a session keeps for its client between requests. Use it from the event loop.

Clients share the server's SQLite connections, yet each expects its own pragmas, `last_insert_rowid`
and temporary tables. `equip` therefore attaches these to each job for the writer, and `on_answer`
takes the changes back.

Responses report the state to the driver, which presents it to the next server after a reconnection.
Of temporary tables it has only the names, so they are then marked as lost.
"""

from collections.abc import Callable
from itertools import count

from msgspec.structs import replace

from primacy.clock import Clock
from primacy.engines.sqlite.server.calls import ClientCalls
from primacy.engines.sqlite.server.failures import cancelled
from primacy.engines.sqlite.server.jobs import Answer, Job
from primacy.engines.sqlite.server.state import ServerState
from primacy.engines.sqlite.storage.lost_tables import image_of_lost
from primacy.engines.sqlite.storage.temporary import EMPTY
from primacy.sqlwire.protocol import (
    ConnectionState,
    Done,
    Run,
    after_transaction,
)


class ClientState:
    """A client's pragmas, counters, temporary database and function calls."""

    def __init__(
        self, server: ServerState, clock: Clock, send_call: Callable[[bytes], None]
    ) -> None:
        self.state = self._reported = ConnectionState()
        self.temporary = EMPTY
        """An image of the client's temporary database."""
        self.calls: ClientCalls | None = None
        """The calls to the client's functions that the latest request makes, if it has any."""
        self._server = server
        self._clock = clock
        self._send_call = send_call
        self._serials = count(1)
        self._data_version = 0
        self._commits_seen = -1
        """The server's count of commits that `_data_version` reflects, with this client's own."""

    def on_request(self, run: Run, *, is_in_transaction: bool) -> None:
        """Take over the functions and the state that the driver has sent with a request."""
        self.calls = None
        if run.functions:
            self.calls = ClientCalls(run.functions, self._send_call, self._serials, self._clock)
        if run.state is not None:
            names = run.state.temporary
            if names != self.state.temporary and not is_in_transaction:
                self.temporary = image_of_lost(names) if names else EMPTY
            self.state = run.state

    def equip(self, job: Job) -> None:
        """Give a job what the writer needs to act as the client's own connection."""
        job.state = self.state
        job.data_version = self.data_version
        # COMMIT, ROLLBACK and the directives of sharding run none of the client's SQL.
        if type(job.request) is not Run or job.directive:
            return
        if (read_at := job.request.read_at) is not None:
            job.is_outdated = lambda: self._server.data_index > read_at
        # A job is *private* if it needs the client's functions or temporary tables.
        if self.calls is not None or self.temporary is not EMPTY:
            job.calls, job.temporary, job.is_private = self.calls, self.temporary, True
        # In this case the driver might not learn a temporary table's name. After a
        # reconnection, its statements could then reach a permanent table of the same name.
        if job.request.key:
            job.temporary_refusal = (
                "a request with an idempotency key cannot define temporary tables"
            )

    def on_answer(self, job: Job | None, answer: Answer) -> None:
        """Take over the results of a job."""
        if job is not None:
            if job.has_written:
                self._server.count_commit()
                self._commits_seen += 1  # A client's own commit does not change its `data_version`.
            if job.new_temporary is not None and type(answer) is Done:
                self.temporary = job.new_temporary
        self.state = answer.state or self.state
        if not answer.is_in_transaction:
            self.state = after_transaction(self.state)
            if self.state.temporary != self.temporary.names:
                self.state = replace(self.state, temporary=self.temporary.names)

    def reported_in(self, answer: Answer) -> Answer:
        """Add the state to a response if the client does not know it yet."""
        if self.state is self._reported:
            return answer
        self._reported = self.state
        return answer if answer.state is self.state else replace(answer, state=self.state)

    def data_version(self, *, is_on_snapshot: bool = False) -> int:
        """The value of `PRAGMA data_version`, which changes when another client has committed.

        It follows the log index, so that a client that reconnects sees no earlier value again.
        """
        server = self._server
        if self._commits_seen != server.data_commits and not is_on_snapshot:
            self._commits_seen = server.data_commits
            self._data_version = max(self._data_version, server.applied.index) + 1
        return self._data_version

    def leave(self) -> None:
        """Drop the temporary database and abort any function call, as the session has ended."""
        self.temporary = EMPTY
        if self.calls is not None:
            self.calls.abort(cancelled())
