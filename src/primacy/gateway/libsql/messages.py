"""The JSON requests of Hrana versions 2 and 3, and the encoding of values and errors.

*Hrana* is libSQL's protocol of SQL over HTTP, and the classes have the field names of its
specification. A `Pipeline` is the body of an HTTP request. Its `baton` names the session, or
*stream*, that it continues. The steps of a batch can depend on the outcomes of earlier ones.
"""

import base64
import math
from http import HTTPStatus
from typing import Annotated, Any, Literal

import msgspec

from primacy import driver
from primacy.driver.abandoned import READ_FIRST
from primacy.errors import MAY_STILL_APPLY
from primacy.sqlwire.protocol import Value

Json = dict[str, Any]

STEPS_MAX = 10_000
"""The limit on the requests in a pipeline, and on the steps in a batch."""


class HttpError(Exception):
    """Fails a whole HTTP request and ends its stream."""

    def __init__(self, status: HTTPStatus, code: str, message: str) -> None:
        super().__init__(message)
        self.status = status
        self.code = code


class Argument(msgspec.Struct, frozen=True):
    type: Literal["null", "integer", "float", "text", "blob"]
    value: str | int | float | None = None
    base64: str | None = None

    def decode(self) -> Value:
        try:
            match self.type, self.value:
                case "null", _:
                    return None
                case "integer", str() | int() as digits:
                    return int(digits)
                case "float", int() | float() as number:
                    return float(number)
                case "text", str(text):
                    return text
                case "blob", _ if self.base64 is not None:
                    padding = "=" * (-len(self.base64) % 4)
                    return base64.b64decode(self.base64 + padding, validate=True)
                case _:
                    raise ValueError("its value is missing or of another type")
        except (ValueError, OverflowError) as error:
            raise invalid(f"an argument is not a valid {self.type}: {error}") from error


class NamedArgument(msgspec.Struct, frozen=True):
    name: str
    value: Argument


class Sql(msgspec.Struct, frozen=True):
    """A statement's text, or the number under which `StoreSql` has stored one."""

    sql: str | None = None
    sql_id: int | None = None


class Statement(Sql, frozen=True):
    args: list[Argument] | None = None
    named_args: list[NamedArgument] | None = None
    want_rows: bool | None = None


class IfOk(msgspec.Struct, tag="ok"):
    step: int


class IfError(msgspec.Struct, tag="error"):
    step: int


class IfNot(msgspec.Struct, tag="not"):
    cond: Condition


class IfAll(msgspec.Struct, tag="and"):
    conds: list[Condition]


class IfAny(msgspec.Struct, tag="or"):
    conds: list[Condition]


class IfAutocommit(msgspec.Struct, tag="is_autocommit"):
    pass


Condition = IfOk | IfError | IfNot | IfAll | IfAny | IfAutocommit


class Step(msgspec.Struct):
    stmt: Statement
    condition: Condition | None = None


class Steps(msgspec.Struct):
    steps: Annotated[list[Step], msgspec.Meta(max_length=STEPS_MAX)]


class Execute(msgspec.Struct, tag="execute"):
    stmt: Statement


class Batch(msgspec.Struct, tag="batch"):
    batch: Steps


class Sequence(Sql, frozen=True, tag="sequence"):
    """A script of several statements, whose rows are discarded."""


class Describe(Sql, frozen=True, tag="describe"):
    pass


class StoreSql(msgspec.Struct, tag="store_sql"):
    sql_id: int
    sql: str


class CloseSql(msgspec.Struct, tag="close_sql"):
    sql_id: int


class GetAutocommit(msgspec.Struct, tag="get_autocommit"):
    pass


class Close(msgspec.Struct, tag="close"):
    pass


Request = Execute | Batch | Sequence | Describe | StoreSql | CloseSql | GetAutocommit | Close


class Pipeline(msgspec.Struct):
    requests: Annotated[list[Request], msgspec.Meta(max_length=STEPS_MAX)]
    baton: str | None = None


class CursorRequest(msgspec.Struct):
    batch: Steps
    baton: str | None = None


def invalid(what: str) -> driver.Error:
    return driver.ProgrammingError(what, hint="Correct the request.", name="INVALID_REQUEST")


def encode_value(value: Value) -> Json:
    match value:
        case None:
            return {"type": "null"}
        case int():
            return {"type": "integer", "value": str(value)}
        case str():
            return {"type": "text", "value": value}
        case bytes():
            return {"type": "blob", "base64": base64.b64encode(value).decode()}
        case _ if math.isfinite(value):
            return {"type": "float", "value": value}
        case _:
            raise driver.DataError(
                "the statement ran, but JSON cannot hold the infinite number in its result",
                hint="Cast the column to text.",
                name="RESULT_NOT_ENCODABLE",
            )


_CODES: dict[type[driver.Error], str] = {
    driver.OutcomeUnknown: "OUTCOME_UNKNOWN",
    driver.Unavailable: "UNAVAILABLE",
    driver.TransactionAborted: "TRANSACTION_ABORTED",
    driver.Conflict: "CONFLICT",
}


def encode_error(error: driver.Error) -> Json:
    code = _CODES.get(type(error)) or error.sqlite_errorname or "SQLITE_ERROR"
    # This hint says to read on the same connection, but the next request may get another one.
    if error.hint == READ_FIRST:
        error = driver.OutcomeUnknown(error.what, hint=MAY_STILL_APPLY)
    return {"message": str(error), "code": code}
