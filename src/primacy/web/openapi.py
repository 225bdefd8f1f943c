"""Generates the OpenAPI document from the table of operator requests and the health checks.

A test checks that the committed `docs/openapi.json` matches it.

An `Operation` is one request of that table, with its path, its body or query parameters, and its
answer. Responses that recur are defined once, in `_responses`, and referred to by name.
"""

from typing import Any

import msgspec

from primacy.cluster.control.answers import Problem
from primacy.cluster.control.bodies import Count, Parameter
from primacy.cluster.control.display import Json
from primacy.cluster.control.operations import OPERATIONS, Operation
from primacy.sharding.operations import SHARDS
from primacy.web.health import FILTERS, PATHS, REPLICA_CHECKS, Check, HealthAnswer
from primacy.web.logs import LOGS
from primacy.web.sessions import END_SESSIONS, SESSIONS

VERSION = "1"
"""The API's version. Increase it for a change that breaks older clients."""

SERVED_OPERATIONS = (*OPERATIONS, SHARDS, SESSIONS, END_SESSIONS, LOGS)

Tree = dict[str, Json]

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
"""The name of the shared response for each status code of a health check."""
SILENT_ANSWERS = {"200": "silentYes", "503": "silentNo", "400": "silentUnclear"}
"""The same for HEAD and OPTIONS, whose responses have no body."""


def document() -> Tree:
    paths: Tree = {path: _health(path, check) for path, check in PATHS.items()}
    paths |= {each.path: _operation(each) for each in SERVED_OPERATIONS if not each.needs_token}
    paths |= {"/metrics": {"get": _metrics()}, "/openapi.json": {"get": _openapi()}}
    paths |= {each.path: _operation(each) for each in SERVED_OPERATIONS if each.needs_token}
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


def _schemas() -> Tree:
    types = {HealthAnswer, Problem, *(each.answer for each in SERVED_OPERATIONS)}
    types |= {each.body for each in SERVED_OPERATIONS if each.method == "POST"}
    _, components = msgspec.json.schema_components(
        sorted(types, key=lambda each: each.__name__), ref_template="#/components/schemas/{name}"
    )
    schemas: Tree = components
    return schemas


def _health(path: str, check: Check) -> Tree:
    """Describe a health check's path. Only the checks of replicas take query parameters."""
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
        "yes": _response("Yes.", HealthAnswer),
        "no": _response("No, and why.", HealthAnswer),
        "unclear": _response("A query parameter is invalid.", Problem),
        "silentYes": {"description": "Yes."},
        "silentNo": {"description": "No."},
        "silentUnclear": {"description": "A query parameter is invalid."},
        **{f"refused{code}": _response(text, Problem) for code, text in REFUSALS.items()},
    }


def _operation(operation: Operation[Any, Any]) -> Tree:
    is_change = operation.method == "POST"
    item: Tree = {
        "operationId": operation.name,
        "summary": operation.summary,
        "tags": ["requests" if is_change else "cluster"],
    }
    if operation.needs_token:
        item["security"] = [{"token": []}]
    if is_change:
        item["requestBody"] = {"required": True, "content": _content(operation.body)}
    else:
        item["parameters"] = [_parameter(each) for each in operation.parameters]
    success = operation.answer_description or ("Done." if is_change else "Success.")
    item["responses"] = {
        "200": _response(success, operation.answer),
        **{code: {"$ref": f"#/components/responses/{name}"} for code, name in _errors(operation)},
    }
    return {operation.method.lower(): item}


def _errors(operation: Operation[Any, Any]) -> list[tuple[str, str]]:
    """Return an operation's other status codes, each with the name of its shared response."""
    not_found = _refusals("404") if operation.may_be_missing else []
    if operation.method == "POST":
        return _refusals(*REFUSALS)
    if operation.needs_token:
        return [*_refusals("400", "401", "403"), *not_found, *_refusals("503")]
    bad_parameter = [("400", "unclear")] if operation.parameters else []
    return [*_refusals("503"), *bad_parameter, *not_found]


def _refusals(*codes: str) -> list[tuple[str, str]]:
    return [(code, f"refused{code}") for code in codes]


def _parameter(parameter: Parameter) -> Tree:
    item: Tree = {"name": parameter.name, "in": "query"}
    schema: Tree
    if isinstance(parameter, Count):
        schema = {
            "type": "integer",
            "minimum": 1,
            "maximum": parameter.maximum,
            "default": parameter.default,
        }
    else:
        schema = {"type": "string", "minLength": 1, "maxLength": parameter.length_max}
        if parameter.pattern:
            schema["pattern"] = f"^(?:{parameter.pattern})$"
        # Only a required parameter has this hint.
        if parameter.hint_if_missing:
            item["required"] = True
    return item | {"description": parameter.description, "schema": schema}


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


def _openapi() -> Tree:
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


def _response(text: str, kind: type[msgspec.Struct]) -> Tree:
    return {"description": text, "content": _content(kind)}


def _content(kind: type[msgspec.Struct]) -> Tree:
    return {"application/json": {"schema": {"$ref": f"#/components/schemas/{kind.__name__}"}}}
