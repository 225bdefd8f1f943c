"""etcdctl and JSON requests, for one or more endpoints."""

import base64
import http.client
import json
import re
import shlex
import subprocess
import time
from contextlib import closing, contextmanager

from tests.servers import program


class Client:
    def __init__(self, url, *options):
        self.url = url
        timeouts = ("dial", "command", "keepalive")
        self.argv = [program("etcd", "etcdctl"), "--endpoints", url, *options]
        self.argv += [f"--{each}-timeout=60s" for each in timeouts]

    def __call__(self, line, stdin=""):
        argv = self.argv + shlex.split(line)
        done = subprocess.run(argv, input=stdin, capture_output=True, text=True, timeout=90)
        return done.stdout + "".join(re.findall(r"(?m)^(?:Error|watch was).*", done.stderr))

    @contextmanager
    def running(self, line):
        with subprocess.Popen(self.argv + line.split(), stdout=subprocess.PIPE, text=True) as child:
            try:
                yield lambda count: [child.stdout.readline().strip() for _ in range(count)]
            finally:
                child.terminate()

    def post(self, path, body, headers=()):
        text = json.dumps(body, default=lambda data: base64.b64encode(data).decode())
        with closing(http.client.HTTPConnection(self.url.split("//")[1], timeout=60)) as connection:
            connection.request("POST", f"/v3/{path}", text, dict(headers))
            with connection.getresponse() as response:
                return response.status, json.loads(response.readline())

    def until(self, line, expected):
        deadline = time.monotonic() + 90
        while expected not in (output := self(line)):
            assert time.monotonic() < deadline, output
            time.sleep(0.1)
