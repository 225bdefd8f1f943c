"""Passwords stay out of error messages and of the text form of objects."""

import traceback
from functools import partial

import pytest

from primacy.backup.location import parse_location
from primacy.cli.remote import ApiClient
from primacy.coordination.recipes.checks import http_check
from primacy.coordination.url import parse_url
from primacy.driver.exceptions import InterfaceError
from primacy.driver.target import target_of
from primacy.errors import Rejected
from primacy.operations.adoption.api import SourceUrl
from primacy.sharding.map.url import ShardedUrl

PARSERS = {
    "primacy": target_of,
    "etcd": parse_url,
    "s3": parse_location,
    "mariadb": SourceUrl.parse,
    "mysql": partial(ShardedUrl("mysql", "").new_shard, "s1"),
    "http": http_check,
    "https": partial(ApiClient.at, token_file=None),
}
URLS = (
    "{}://u:hunter2@host/db",
    "{}://u:hunter2/x@host/db",
    "{}://u:12/hunter2@host/db",
    "{}://u:12?hunter2@host/db",
    "{}://u:x?hunter2=y@host/db",
    "{}://u:hunter2#x@host/db",
    "{}://u:x@y/hunter2@host/db",
    "{}x://host/db?password=hunter2",
    "{}:/u:hunter2@host/db",
)


@pytest.mark.parametrize("scheme", PARSERS)
@pytest.mark.parametrize("url", URLS)
def test_url_parsers_never_show_the_password(scheme, url):
    try:
        parsed = PARSERS[scheme](url.format(scheme))
        shown = f"{parsed} {parsed!r}"
    except Rejected, InterfaceError:
        shown = traceback.format_exc()
    assert "hunter2" not in shown


def test_option_values_may_contain_an_at_sign():
    assert target_of("primacy://host:1/db?password=a@b").password == "a@b"
    assert parse_url("consul://host:1/x?token=a@b").secret("token") == "a@b"
    shard = PARSERS["mysql"]("mysql://host:1/db?ssl_ca=a@b")
    assert shard.url == "mysql://host:1/db?ssl_ca=a%40b"
