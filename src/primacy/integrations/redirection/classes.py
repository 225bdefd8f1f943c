"""Stand-ins for sqlite3's classes, through which a call can reach a connection to a cluster.

A subclass may call `sqlite3.Cursor.execute(self, ...)` instead of using `super()`. The method of
the real class would look for a local database. A program may also open its database by calling the
class of its connections instead of `sqlite3.connect`.

sqlite3's classes are written in C and cannot be changed. A *stand-in* is a subclass that takes the
original's name. Its metaclass sends such calls to primacy's driver if the instance belongs to a
cluster, and makes `isinstance` answer as for the original.
"""

import sys
from abc import ABCMeta
from collections.abc import Callable
from functools import cache, wraps
from types import MethodDescriptorType, WrapperDescriptorType
from typing import Any

lazy from primacy.driver import bases
lazy from primacy.driver.exceptions import NotSupportedError

_ORIGINALS: dict[type, type] = {}
"""The class for which each stand-in stands."""

Opener = Callable[[Any, tuple[Any, ...], dict[str, Any]], Any]
"""Given an instance to open, or None, and the arguments of `sqlite3.connect`, it returns the
connection to a cluster. It returns None if the path is not redirected."""

_OPENERS: dict[type, Opener] = {}


class _StandIn(ABCMeta):
    """The metaclass. It derives from `ABCMeta` so that a subclass can have an abstract base."""

    def __getattribute__(cls, name: str) -> Any:
        """Wrap sqlite3's methods when they are looked up on the class instead of an instance."""
        attribute = super().__getattribute__(name)
        is_method = isinstance(attribute, MethodDescriptorType) or (
            isinstance(attribute, WrapperDescriptorType) and name == "__next__"
        )
        if is_method and attribute.__objclass__ in _ORIGINALS.values():
            return _dispatching(attribute)
        return attribute

    def __call__(cls, *arguments: Any, **options: Any) -> Any:
        """Create the driver's object for a cluster's connection or for a redirected path."""
        is_for_cluster = arguments and isinstance(arguments[0], _driver_class("Connection"))
        if is_for_cluster and issubclass(cls, bases.CursorBase):
            return bases.new_cursor(cls, _driver_class("Cursor"), *arguments, **options)
        if cls in _OPENERS and (connection := _OPENERS[cls](None, arguments, options)) is not None:
            return connection
        return super().__call__(*arguments, **options)

    def __instancecheck__(cls, instance: object) -> bool:
        return type.__instancecheck__(_ORIGINALS.get(cls, cls), instance)

    def __subclasscheck__(cls, subclass: type) -> bool:
        return type.__subclasscheck__(_ORIGINALS.get(cls, cls), subclass)


def stand_in_for(original: type, **methods: object) -> type:
    names = {"__module__": original.__module__, "__doc__": original.__doc__, "__slots__": ()}
    stand_in = _StandIn(original.__name__, (original,), names | methods)
    _ORIGINALS[stand_in] = original
    return stand_in


def stand_in_for_connection(original: Any, opener: Opener) -> type:
    def initialize(self: Any, /, *arguments: Any, **options: Any) -> None:
        if opener(self, arguments, options) is None:
            _dispatching(original.__init__)(self, *arguments, **options)

    def backup(self: Any, /, target: Any, **options: Any) -> None:
        if isinstance(target, _driver_class("Connection")):
            raise NotSupportedError(
                "backup() cannot replace the database of a cluster",
                hint="Use `primacy restore`, or start a new cluster with `primacy up --from FILE`.",
            )
        _dispatching(original.backup)(self, target, **options)

    stand_in = stand_in_for(original, __init__=initialize, backup=backup)
    _OPENERS[stand_in] = opener
    return stand_in


@cache
def _dispatching(method: Any) -> Callable[..., Any]:
    """Wrap a method of sqlite3, so that an object of the driver gets the driver's method."""

    @wraps(method)
    def call(instance: object, /, *arguments: Any, **options: Any) -> Any:
        driver_class = _driver_class(method.__objclass__.__name__)
        implementation = (
            getattr(driver_class, method.__name__) if isinstance(instance, driver_class) else method
        )
        return implementation(instance, *arguments, **options)

    return call


def _driver_class(name: str) -> Any:
    """Return the driver's class of this name, without importing the driver.

    Until that is loaded, the result is an empty tuple, of which nothing is an instance.
    """
    return getattr(sys.modules.get("primacy.driver.connection"), name, ())
