"""Serves the election lab, from an agent or on its own.

The server keeps no lab state. The page sends a whole script and steps through the recording that
it gets back. Scripts run one at a time in a low-priority child process, so they cannot hold the
interpreter that renews the lease and answers health checks.
"""

import asyncio
import os
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import uvicorn
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from starlette.routing import Route

from primacy.errors import PrimacyError, Rejected, Unavailable
from primacy.web.dashboard.assets import static_routes
from primacy.web.exchange import JSON, of_error, of_http_error, read_body

REQUESTS_MAX = 4
"""Scripts that may be running or waiting. Further requests are refused."""

RUN_TIMEOUT_S = 60.0
NICE_INCREMENT = 5
EXIT_INVALID = 2
"""The worker's exit code for an invalid script. Its output then gives the reason."""


def lab_routes(authorize: Callable[[Request], None] = lambda _: None) -> list[Route]:
    """The routes under /lab/. The page also needs the dashboard's static files.

    `authorize` raises an error if the client may not run scripts.
    """
    request_slots = asyncio.Semaphore(REQUESTS_MAX)
    worker_lock = asyncio.Lock()

    async def run(request: Request) -> Response:
        authorize(request)
        # Another site cannot make a browser send this content type.
        if request.headers.get("content-type", "").partition(";")[0] != JSON:
            raise Rejected("the script must be JSON", hint=f"Send Content-Type: {JSON}.")
        script = await read_body(request)
        if request_slots.locked():
            raise Unavailable("the lab is busy", hint="Try again, or run `primacy lab` locally.")
        async with request_slots, worker_lock:
            return Response(await _run_worker(script), media_type=JSON)

    pages = static_routes("lab", Path(__file__).with_name("static"))
    return [*pages, Route("/lab/run", run, methods=["POST"])]


def serve(listener: socket.socket) -> None:
    """Serve only the lab, until the process is interrupted."""
    home = RedirectResponse("/lab/")
    application = Starlette(
        routes=[Route("/", home), Route("/dashboard/", home), *static_routes(), *lab_routes()],
        exception_handlers={PrimacyError: of_error, HTTPException: of_http_error},
    )
    config = uvicorn.Config(application, log_level="error", lifespan="off", ws="none")
    uvicorn.Server(config).run(sockets=[listener])


@contextmanager
def _worker() -> Iterator[subprocess.Popen[bytes]]:
    """Start the child process, and kill it on leaving the block so that no one waits for it."""
    command = [sys.executable, "-P", "-m", "primacy.sim.lab"]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe) as worker:
        try:
            niceness = os.getpriority(os.PRIO_PROCESS, 0) + NICE_INCREMENT
            os.setpriority(os.PRIO_PROCESS, worker.pid, niceness)
            yield worker
        finally:
            worker.kill()


async def _run_worker(script: bytes) -> bytes:
    hint = "Try again, or run `primacy lab` on another machine."
    try:
        with _worker() as worker:
            output, errors = await asyncio.to_thread(worker.communicate, script, RUN_TIMEOUT_S)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise Unavailable(f"the lab could not run the script: {error}", hint=hint) from error
    if worker.returncode == EXIT_INVALID:
        raise Rejected(f"invalid script: {output.decode()}", hint="Reset the lab.")
    if worker.returncode:
        reason = errors.decode(errors="replace").strip().rpartition("\n")[2]
        raise Unavailable(f"the lab exited with code {worker.returncode}: {reason}", hint=hint)
    return output
