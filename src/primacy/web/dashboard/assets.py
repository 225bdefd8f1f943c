"""Serve a directory of static files under a strict content security policy.

The files hold no cluster data, so they need no token: a browser must load them before it can ask
the user for one.
"""

from pathlib import Path

from starlette.responses import RedirectResponse, Response
from starlette.routing import Route

STATIC = Path(__file__).with_name("static")
MEDIA_TYPES = {
    ".html": "text/html",
    ".css": "text/css",
    ".js": "text/javascript",
    ".svg": "image/svg+xml",
}
HEADERS = {
    "Content-Security-Policy": "default-src 'self'; base-uri 'none'; form-action 'none';"
    " frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "same-origin",
    "Cache-Control": "no-cache",
}


def static_routes(name: str = "dashboard", directory: Path = STATIC) -> list[Route]:
    """Return a route under /`name`/ for each file. Request paths never reach the file system."""
    routes = [Route(f"/{name}", RedirectResponse(f"{name}/"), methods=["GET"])]
    for file in sorted(directory.iterdir()):
        if media_type := MEDIA_TYPES.get(file.suffix):
            response = Response(file.read_bytes(), headers=HEADERS, media_type=media_type)
            path = "" if file.name == "index.html" else file.name
            routes.append(Route(f"/{name}/{path}", response, methods=["GET"]))
    return routes
