"""Workflows that start and succeed each other."""

from __future__ import annotations

from collections.abc import Generator
from typing import TYPE_CHECKING, Any

from ..v1 import entity_store_pb2 as store
from ._branches import Step

if TYPE_CHECKING:
    from ._context import Context


class ContinuedAsNew(BaseException):
    """Ends a handler that has called `Context.continue_as_new`. `except Exception` lets it pass."""

    def __init__(self, payload: str) -> None:
        super().__init__("the handler continues as new")
        self.payload = payload


class Child:
    """A workflow that a handler has started with `Context.start`. It runs on if the handler ends first."""

    def __init__(self, context: Context, entity: str, request_id: str) -> None:
        #: Its `TYPE/ID`.
        self.entity = entity
        #: The ID with which callers can signal it, cancel it or ask for its result.
        self.request_id = request_id
        self._context = context

    def __await__(self) -> Generator[Any, None, Any]:
        return self.result().__await__()

    def result(self) -> Step:
        """Waits like `Context.sleep` for its response, or raises its error. Awaiting the child does the same.

        If the handler is cancelled during that wait, so is the child.
        """
        return self._context._wait(f"the wait for {self.entity}", name=self.request_id, child=True)

    def signal(self, name: str, value: Any = None) -> Step:
        """Like `Context.signal`."""
        return self._context.signal(self.entity, name, value, request_id=self.request_id)

    def cancel(self) -> Step:
        """Asks it to end, unless it has. Its `result` shows how it did."""
        action = {"kind": store.ACTION_CANCEL, "target": self.entity, "request_id": self.request_id}
        return self._context._post(f"the cancellation of {self.entity}", action)
