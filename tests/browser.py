"""A headless Chromium page that fails its test on console errors and on requests to other hosts."""

import shutil
from contextlib import contextmanager
from urllib.parse import urlsplit

from playwright.sync_api import expect, sync_playwright

TIMEOUT_MS = 120_000
OFFLINE = [
    "--disable-gpu",
    "--disable-quic",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.*",
]


@contextmanager
def browser_page(*, expected_errors=(), **options):
    """Yield a page. `expected_errors` are fragments of console errors that the test provokes."""
    program = shutil.which("chromium")
    assert program, "Chromium is missing. Run: make servers"
    expect.set_options(timeout=TIMEOUT_MS)
    errors, hosts = [], set()
    with (
        sync_playwright() as playwright,
        playwright.chromium.launch(executable_path=program, args=OFFLINE) as browser,
    ):
        page = browser.new_page(**options)
        page.set_default_timeout(TIMEOUT_MS)
        page.on("console", lambda message: message.type == "error" and errors.append(message.text))
        page.on("pageerror", lambda error: errors.append(str(error)))
        page.on("request", lambda request: hosts.add(urlsplit(request.url).hostname))
        yield page
    unexpected = [error for error in errors if not any(part in error for part in expected_errors)]
    assert not unexpected, unexpected
    assert all(host.startswith("127.") for host in hosts), hosts
