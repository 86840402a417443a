"""Entities: actors named `TYPE/ID`, whose state lives in Holdfast and whose code runs in your processes.

    app = App()

    @app.entity("counter")
    class Counter:
        value = 0

        @handler
        async def add(self, ctx: Context, amount: int) -> int:
            self.value += amount
            return self.value

    app.run()

`Entities` calls them, and `TestKit` runs them without a cluster. All three start `holdfast entity bridge` as
a child process, so they need the `holdfast` binary in `HOLDFAST_BIN` or on the `PATH`.
"""

from ._app import App
from ._children import Child
from ._client import Entities, TestKit
from ._context import Context, Supervision, step_key
from ._errors import Cancelled, EntityError, ErrorKind, Rejected, TimedOut
from ._typed import durable, handler

__all__ = [
    "App",
    "Cancelled",
    "Child",
    "Context",
    "Entities",
    "EntityError",
    "ErrorKind",
    "Rejected",
    "Supervision",
    "TestKit",
    "TimedOut",
    "durable",
    "handler",
    "step_key",
]
