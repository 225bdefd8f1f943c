"""What the user is told about a bucket that refuses a request."""

import io
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from primacy.backup.bucket import summary
from primacy.backup.location import parse_location
from primacy.backup.storage import Storage
from primacy.errors import Unavailable

DROPPED = None
"""The status of a request whose connection is closed without an answer."""


class Handler(BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def answer(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        status, message = self.server.refusal(self) or (200, "")
        if status is DROPPED:
            return
        body = f"<Error><Code>Refused</Code><Message>{message}</Message></Error>".encode()
        if status == 200:
            body = b"<DeleteResult><Deleted><Key>x</Key></Deleted></DeleteResult>"
        self.send_response(status)
        self.send_header("ETag", '"0"')
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_PUT = do_POST = do_DELETE = answer  # noqa: N815 - the base class fixes them.


@pytest.fixture
def bucket(request):
    """`refusal(request)` returns a status and a message, or None."""
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        place = getattr(request, "param", "bucket/shop")
        place += "&" if "?" in place else "?"
        url = f"s3://{place}region=us-east-1&endpoint=http://127.0.0.1:{server.server_port}"
        keys = {"aws_access_key_id": "dummy", "aws_secret_access_key": "dummy"}
        server.storage = Storage(parse_location(url), keys)
        yield server
        server.shutdown()


def test_checksums_are_sent_once_the_bucket_has_asked_for_them(bucket):
    sent = []

    def refusal(request):
        sent.append("x-amz-checksum-sha256" in request.headers)
        if len(sent) > 1 and not sent[-1]:
            return 400, "Content-MD5 OR x-amz-checksum- HTTP header is required"
        return None

    bucket.refusal = refusal
    for name in "abc":
        bucket.storage.put(name, io.BytesIO(b"data"))
    assert sent == [False, False, True, True]


@pytest.mark.parametrize(
    "bucket", ["backups/certificate-manager", "redirector/shop", "backups/TimedOut"], indirect=True
)
def test_name_of_the_archive_does_not_decide_whether_a_request_is_repeated(bucket):
    answers = iter([(DROPPED, "")] * 4)  # The library itself makes three attempts.
    bucket.refusal = lambda _: next(answers, None)
    bucket.storage.put("a", io.BytesIO(b"data"))
    assert next(answers, None) is None
    bucket.refusal = lambda _: (301, "")
    with pytest.raises(Unavailable, match="redirect") as raised:
        bucket.storage.put("a", io.BytesIO(b"data"))
    assert "timed out" not in str(raised.value)


@pytest.mark.parametrize("status", [400, 501])
def test_storage_without_conditional_writes_is_told_so(bucket, status):
    bucket.refusal = lambda request: (
        "If-None-Match" in request.headers and (status, "No such thing")
    )
    with pytest.raises(Unavailable, match=r"not support conditional writes.*No such") as raised:
        bucket.storage.put("a", io.BytesIO(), replace=False)
    assert "credentials" not in str(raised.value)


@pytest.mark.parametrize("bucket", ["bucket/shop?without_conditional_writes=true"], indirect=True)
def test_storage_without_conditional_writes_can_be_told_to_do_without(bucket, monkeypatch):
    sent = []
    monkeypatch.setattr("primacy.backup.storage.CREATION_PAUSE_S", 0)
    bucket.refusal = lambda request: sent.append("If-None-Match" in request.headers)
    for is_there in (False, True):
        monkeypatch.setattr(bucket.storage, "exists", lambda _, is_there=is_there: is_there)
        bucket.storage.put("a", io.BytesIO(), replace=False)
    assert sent == [False]


def test_refusal_of_all_writes_is_quoted_and_not_put_down_to_the_condition(bucket):
    bucket.refusal = lambda _: (400, "The KMS key &apos;k&apos; is disabled.")
    with pytest.raises(
        Unavailable, match="""Refused \\("The KMS key 'k' is disabled"\\)"""
    ) as raised:
        bucket.storage.put("a", io.BytesIO(), replace=False)
    assert "conditional" not in str(raised.value)


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ("<Message>Not authorized.\nRequestId:1\nTime:2</Message>", "Not authorized"),
        ('{"error":"invalid_grant","error_description":"Invalid JWT."}', "Invalid JWT"),
        ("<Message>Bad Credential=key/x and Signature=abc</Message>", "Bad ... and"),
        ("<Message>No AKIAAAAAAAAAAAAAAAAA\x1b here</Message><Key>key</Key>", "No ... here"),
        (f"<Message>{'x' * 999}</Message>", "x" * 300),
    ],
)
def test_only_the_message_is_quoted(body, expected):
    assert summary(OSError(f"403 Forbidden: {body}")) == f'403 Forbidden ("{expected}")'
