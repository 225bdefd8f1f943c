"""Generates the OpenAPI document from the request and response types.

A test checks that the committed `docs/openapi.json` matches it.
"""

from collections.abc import Mapping

import msgspec

from primacy.cluster.control.answers import (
    ClusterAnswer,
    DecisionsAnswer,
    DivergedListAnswer,
    DivergedTextAnswer,
    DoneAnswer,
    HistoryAnswer,
    PolicyAnswer,
    Problem,
    RestartAnswer,
)
from primacy.cluster.control.display import Json
from primacy.sharding.status import ShardingStatus
from primacy.web.bodies import (
    IDENT_MAX,
    NAME_MAX,
    DismissBody,
    DurabilityBody,
    DurabilityResetBody,
    FailoverBody,
    PauseBody,
    ReinitBody,
    RestartBody,
    ResumeBody,
    SwitchoverBody,
)
from primacy.web.health import FILTERS, PATHS, REPLICA_CHECKS, Check, HealthAnswer

VERSION = "1"
"""The API's version. Increase it for a change that breaks older clients."""

HISTORY_DEFAULT, HISTORY_MAX = 20, 1000
DECISIONS_DEFAULT, DECISIONS_MAX = 1, 200

Tree = dict[str, Json]

_TYPES: tuple[type[msgspec.Struct], ...] = (
    ClusterAnswer,
    DecisionsAnswer,
    DismissBody,
    DivergedListAnswer,
    DivergedTextAnswer,
    DoneAnswer,
    DurabilityBody,
    DurabilityResetBody,
    FailoverBody,
    HealthAnswer,
    HistoryAnswer,
    PauseBody,
    PolicyAnswer,
    Problem,
    ReinitBody,
    RestartAnswer,
    RestartBody,
    ResumeBody,
    ShardingStatus,
    SwitchoverBody,
)

LAG: Tree = {
    "name": "lag",
    "in": "query",
    "description": "How far behind a replica may be: 1048576 or 10MB (bytes, counted as one"
    " transaction for each KiB), 100tx (transactions), 5s or 500ms (age of the newest heartbeat).",
    "schema": {"type": "string", "pattern": r"^[0-9]{1,9} ?([kKmM]?[bB]|tx|ms|s|min)?$"},
    "example": "100tx",
}
MODE: Tree = {
    "name": "mode",
    "in": "query",
    "description": "Whether a transaction counts once it is applied, or once it is received.",
    "schema": {"type": "string", "enum": ["apply", "write"]},
}
REPLICATION_STATE: Tree = {
    "name": "replication_state",
    "in": "query",
    "description": "Require that the replica is receiving and applying the log.",
    "schema": {"type": "string", "enum": ["streaming"]},
}
TAG: Json = {
    "name": "tag",
    "in": "query",
    "description": "Require a replica with this purpose. Without it, such replicas fail the check.",
    "schema": {"type": "string"},
}
REFUSALS = {
    "202": "The request was accepted, but its outcome is unknown. Check /history.",
    "400": "The request is invalid.",
    "401": "The token is missing or wrong.",
    "403": "No token is configured, and the API listens on a non-loopback address.",
    "404": "The named object does not exist.",
    "408": "The body did not arrive.",
    "409": "The cluster refused the request, or it timed out and was withdrawn.",
    "413": "The body is too long.",
    "415": "The body is not JSON.",
    "503": "The store has no majority, or a node is unreachable or unhealthy.",
}
HEALTH_ANSWERS = {"200": "yes", "503": "no", "400": "unclear"}
SILENT_ANSWERS = {"200": "silentYes", "503": "silentNo", "400": "silentUnclear"}


def document() -> Tree:
    paths: Tree = {path: _health(path, check) for path, check in PATHS.items()}
    paths |= {
        "/status": _read("status", "Get the status of the cluster.", ClusterAnswer),
        "/history": _read(
            "history",
            "List the changes of primary, oldest first.",
            HistoryAnswer,
            _number("limit", "Number of recent epochs.", HISTORY_DEFAULT, HISTORY_MAX),
        ),
        "/decisions": _read(
            "decisions",
            "List each node's latest decisions and their reasons.",
            DecisionsAnswer,
            _number("last", "Decisions of each node.", DECISIONS_DEFAULT, DECISIONS_MAX),
            _node_parameter(),
        ),
        "/durability": _read("policy", "Get the durability policy.", PolicyAnswer),
        "/diverged": _read("diverged", "List saved unreplicated transactions.", DivergedListAnswer),
        "/shards": _read("shards", "Get the shards' status, or 404 without a map.", ShardingStatus),
        "/metrics": {"get": _metrics()},
        "/openapi.json": {"get": _own()},
    }
    paths |= _requests()
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "primacy management API",
            "version": VERSION,
            "description": "One primary at a time, and no acknowledged write lost. Health checks"
            " have Patroni's paths and codes. If TLS is required, other reads need the token.",
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        },
        "paths": paths,
        "components": {
            "parameters": {
                "lag": LAG,
                "mode": MODE,
                "replication_state": REPLICATION_STATE,
                "tag": TAG,
            },
            "responses": _responses(),
            "schemas": _schemas(),
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
    }


def _requests() -> Tree:
    """Return the paths that require the token."""
    return {
        "/switchover": _change("switchover", "Move the primary to another node.", SwitchoverBody),
        "/failover": _change(
            "failover", "Promote although acknowledged writes may be lost.", FailoverBody
        ),
        "/pause": _change("pause", "Suspend failovers and rejoins.", PauseBody),
        "/resume": _change("resume", "Resume failovers and rejoins.", ResumeBody),
        "/durability/set": _change(
            "set_policy",
            "Change the durability policy and wait for it to take effect.",
            DurabilityBody,
            PolicyAnswer,
        ),
        "/durability/reset": _change(
            "reset_policy",
            "Restore the configured policy and wait for it to take effect.",
            DurabilityResetBody,
            PolicyAnswer,
        ),
        "/diverged/show": _diverged_text(),
        "/diverged/dismiss": _change(
            "dismiss_diverged",
            "Mark diverged transactions as handled.",
            DismissBody,
            DivergedListAnswer,
        ),
        "/reinit": _change("reinit", "Replace a replica's data with a new copy.", ReinitBody),
        "/restart": _change(
            "restart", "Restart one node, or all nodes in turn.", RestartBody, RestartAnswer
        ),
    }


def _schemas() -> Tree:
    _, components = msgspec.json.schema_components(
        _TYPES, ref_template="#/components/schemas/{name}"
    )
    made: Tree = components
    return made


def _health(path: str, check: Check) -> Tree:
    name = path.strip("/").replace("-", "_") or "root"
    parameters: list[Json] = []
    if check in REPLICA_CHECKS:
        parameters = [{"$ref": f"#/components/parameters/{name}"} for name in FILTERS]
    return {
        method: {
            "operationId": f"{method}_{name}",
            "summary": f"Check: {check.value}.",
            "tags": ["health"],
            "parameters": parameters,
            "responses": {
                code: {"$ref": f"#/components/responses/{answer}"}
                for code, answer in (HEALTH_ANSWERS if method == "get" else SILENT_ANSWERS).items()
            },
        }
        for method in ("get", "head", "options")
    }


def _responses() -> Tree:
    """Return the responses that several operations share."""
    return {
        "yes": _said("Yes.", HealthAnswer),
        "no": _said("No, and why.", HealthAnswer),
        "unclear": _said("A query parameter is invalid.", Problem),
        "silentYes": {"description": "Yes."},
        "silentNo": {"description": "No."},
        "silentUnclear": {"description": "A query parameter is invalid."},
        **{f"refused{code}": _said(text, Problem) for code, text in REFUSALS.items()},
    }


def _read(name: str, summary: str, kind: type[msgspec.Struct], *parameters: Tree) -> Tree:
    answers: Tree = {
        "200": _said("Success.", kind),
        "503": {"$ref": "#/components/responses/refused503"},
    }
    if parameters:
        answers["400"] = {"$ref": "#/components/responses/unclear"}
    if name in ("decisions", "shards"):
        answers["404"] = {"$ref": "#/components/responses/refused404"}
    return {
        "get": {
            "operationId": name,
            "summary": summary,
            "tags": ["cluster"],
            "parameters": list(parameters),
            "responses": answers,
        }
    }


def _diverged_text() -> Tree:
    """Describe /diverged/show, which requires the token because it returns user data."""
    ident: Tree = {
        "name": "id",
        "in": "query",
        "required": True,
        "description": "As /diverged lists it.",
        "schema": {"type": "string", "minLength": 1, "maxLength": IDENT_MAX},
    }
    refused = {
        code: {"$ref": f"#/components/responses/refused{code}"}
        for code in ("400", "401", "403", "404", "503")
    }
    return {
        "get": {
            "operationId": "diverged_text",
            "summary": "Show diverged transactions. Send this to the node that saved them.",
            "tags": ["cluster"],
            "security": [{"token": []}],
            "parameters": [ident],
            "responses": {
                "200": _said("The entry and its statements.", DivergedTextAnswer),
                **refused,
            },
        }
    }


def _change(
    name: str,
    summary: str,
    body: type[msgspec.Struct],
    answer: type[msgspec.Struct] = DoneAnswer,
) -> Tree:
    return {
        "post": {
            "operationId": name,
            "summary": summary,
            "tags": ["requests"],
            "security": [{"token": []}],
            "requestBody": {"required": True, "content": _content(body)},
            "responses": {
                "200": _said("Done.", answer),
                **{code: {"$ref": f"#/components/responses/refused{code}"} for code in REFUSALS},
            },
        }
    }


def _metrics() -> Tree:
    return {
        "operationId": "metrics",
        "summary": "Get metrics in the Prometheus text format.",
        "tags": ["metrics"],
        "responses": {
            "200": {
                "description": "The text format.",
                "content": {"text/plain": {"schema": {"type": "string"}}},
            }
        },
    }


def _own() -> Tree:
    return {
        "operationId": "openapi",
        "summary": "This document.",
        "tags": ["cluster"],
        "responses": {
            "200": {
                "description": "OpenAPI 3.1.",
                "content": {"application/json": {"schema": {"type": "object"}}},
            }
        },
    }


def _said(text: str, kind: type[msgspec.Struct]) -> Tree:
    return {"description": text, "content": _content(kind)}


def _content(kind: type[msgspec.Struct]) -> Tree:
    return {"application/json": {"schema": {"$ref": f"#/components/schemas/{kind.__name__}"}}}


def _number(name: str, text: str, default: int, most: int) -> Tree:
    schema: Mapping[str, Json] = {
        "type": "integer",
        "minimum": 1,
        "maximum": most,
        "default": default,
    }
    return {"name": name, "in": "query", "description": text, "schema": schema}


def _node_parameter() -> Tree:
    return {
        "name": "node",
        "in": "query",
        "description": "Only this node.",
        "schema": {"type": "string", "minLength": 1, "maxLength": NAME_MAX},
    }
