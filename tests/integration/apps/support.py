"""An HTTP client for the gateway, and a way to lose the response to a request."""

import json
import ssl
import subprocess
import urllib.error
import urllib.request
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

from tests import servers

from primacy.driver.channel import Channel, Lost
from primacy.sqlwire.protocol import End

EXAMPLES = Path(__file__).parents[3] / "examples"


def fetch(url, body=None, headers=(), ca=None):
    handlers = [urllib.request.ProxyHandler({})]
    if ca:
        handlers.append(urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=ca)))
    request = urllib.request.Request(url, body, dict(headers))
    try:
        response = urllib.request.build_opener(*handlers).open(request, timeout=120)
    except urllib.error.HTTPError as error:
        response = error
    with response:
        return response.status, response.read()


def pipeline(url, *requests, baton=None, key=None, token="", ca=None):
    """Each request is SQL text or a Hrana request. Returns the status and the decoded body."""
    requests = [{"type": "execute", "stmt": {"sql": r}} if type(r) is str else r for r in requests]
    headers = {"Authorization": f"Bearer {token}"} | ({"Idempotency-Key": key} if key else {})
    body = json.dumps({"baton": baton, "requests": requests}).encode()
    status, response = fetch(f"{url}/v3/pipeline", body, headers, ca)
    return status, json.loads(response)


@contextmanager
def lost_request(is_chosen=lambda _: True, *, applied=False):
    """Break the connection at the next chosen request, before or after the server has run it."""
    original, lost = Channel.ask, []

    def ask(self, request, **options):
        if lost or not is_chosen(request):
            return (yield from original(self, request, **options))
        lost.append(request)
        if applied:
            yield from original(self, request, **options)
        raise Lost("the test broke the connection")

    with patch.object(Channel, "ask", ask):
        yield
    assert lost


def lost_commit(*, applied):
    return lost_request(lambda each: isinstance(each, End) and each.is_commit, applied=applied)


def run_libsql(function, *arguments):
    """Return what a function of libsql_client.py prints."""
    script = Path(__file__).with_name("libsql_client.py")
    command = [servers.program("libsql-python", "python"), "-I", script, function, *arguments]
    return subprocess.check_output(command, text=True, timeout=120)
