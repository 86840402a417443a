"""The methods of `holdfast.Client` for the `Entities` and `EntityStore` services."""

from __future__ import annotations

import uuid
from collections.abc import Generator, Iterable, Mapping
from typing import Any

from ._transport import Retry, Transport, _metadata
from .client import HoldfastError
from .entity._bridge import decode, encode, millis, trace_fields
from .entity._errors import ErrorKind, error_of
from .v1 import entities_pb2 as pb
from .v1 import entity_store_pb2 as store

ENTITY_ERROR_KEY = "holdfast-entity-error"


class EntityMethods(Transport):
    """Calls and inspects entities through the controllers. `name` is the service; `entity` is `TYPE/ID`."""

    # Entities

    def call_entity(
        self,
        name: str,
        entity: str,
        method: str,
        argument: Any = None,
        *,
        kind: pb.EntityCallKind = pb.CALL_DURABLE,
        request_id: str = "",
        delay: float = 0,
        namespace: str = "default",
        trace_context: Mapping[str, str] | None = None,
    ) -> Any:
        """Calls an entity with a JSON value, and returns its response. The request ID deduplicates retries.

        What the entity's owner reports is raised as `holdfast.entity.EntityError`. `delay` is in seconds, for
        `CALL_SEND`. `holdfast.entity.Entities` is faster, because it calls the owner directly.
        `trace_context` is as for that class.
        """
        trace = trace_fields(trace_context)
        call = pb.EntityCall(
            entity=entity,
            method=method,
            payload=encode(argument).encode(),
            kind=kind,
            request_id=request_id or uuid.uuid4().hex,
            generated_id=not request_id,
            delay_ms=millis(delay),
            traceparent=trace.get("traceparent"),
            tracestate=trace.get("tracestate"),
        )
        return self._call_entity(pb.CallEntityRequest(namespace=namespace, name=name, call=call))

    def _call_entity(self, request: pb.CallEntityRequest) -> Any:
        try:
            return decode(self._unary("Entities.Call", request, pb.CallEntityResponse).payload.decode())
        except HoldfastError as error:
            reported = _metadata(error.__cause__).get(ENTITY_ERROR_KEY)
            if reported not in pb.EntityErrorKind.keys():  # noqa: SIM118
                raise
            raise error_of(ErrorKind(pb.EntityErrorKind.Value(reported)), error.message) from error

    def signal_entity(
        self,
        name: str,
        entity: str,
        signal: str,
        value: Any = None,
        *,
        request_id: str = "",
        signal_id: str = "",
        namespace: str = "default",
    ) -> None:
        """Gives a request, by default the entity's current or next one, a value that it waits for."""
        call = pb.EntityCall(
            entity=entity,
            method=signal,
            payload=encode(value).encode(),
            kind=pb.CALL_SIGNAL,
            request_id=signal_id or uuid.uuid4().hex,
            generated_id=not signal_id,
            signaled_request_id=request_id,
        )
        self._call_entity(pb.CallEntityRequest(namespace=namespace, name=name, call=call))

    def get_application(self, name: str, *, namespace: str = "default") -> pb.Application:
        """Returns the members and the owners of the shards."""
        request = pb.ApplicationRequest(namespace=namespace, name=name)
        return self._unary("Entities.GetApplication", request, pb.Application)

    def get_entity_routes(self, name: str, *, namespace: str = "default") -> pb.EntityRoutes:
        """Returns what a caller needs to reach the owners directly."""
        request = pb.ApplicationRequest(namespace=namespace, name=name)
        return self._unary("Entities.GetRoutes", request, pb.EntityRoutes)

    def list_entities(
        self,
        name: str,
        prefix: str = "",
        *,
        parked: bool = False,
        running: bool = False,
        namespace: str = "default",
    ) -> Generator[pb.EntityInfo, None, None]:
        """Yields the entities by name, without their state.

        `parked` selects those with parked messages, and `running` those with a running invocation.
        """
        request = pb.ListEntitiesRequest(
            namespace=namespace, name=name, prefix=prefix, parked=parked, running=running
        )
        while True:
            page = self._unary("Entities.List", request, pb.ListEntitiesResponse)
            yield from page.entities
            if not page.next:
                return
            request.after = page.next

    def list_finished_invocations(
        self, name: str, prefix: str = "", *, namespace: str = "default"
    ) -> list[pb.FinishedInvocation]:
        """Returns the invocations that have ended last, the latest first."""
        request = pb.ListEntitiesRequest(namespace=namespace, name=name, prefix=prefix, finished=True)
        return list(self._unary("Entities.List", request, pb.ListEntitiesResponse).finished)

    def get_entity(self, name: str, entity: str, *, namespace: str = "default") -> pb.EntityInfo:
        """Returns an entity's committed state, messages and timers, without activating it."""
        request = pb.EntityRequest(namespace=namespace, name=name, entity=entity)
        return self._unary("Entities.Get", request, pb.EntityInfo)

    def delete_entity(self, name: str, entity: str, *, namespace: str = "default") -> None:
        """Permanently deletes an entity's state and timers."""
        request = pb.EntityRequest(namespace=namespace, name=name, entity=entity)
        self._unary("Entities.Delete", request, pb.EntityChanged, Retry.IDEMPOTENT)

    def resume_entity(self, name: str, entity: str, *, namespace: str = "default") -> None:
        """Resumes an entity that its supervision policy or its parent has stopped."""
        request = pb.EntityRequest(namespace=namespace, name=name, entity=entity)
        self._unary("Entities.Resume", request, pb.EntityChanged, Retry.IDEMPOTENT)

    def retry_parked(
        self, name: str, entity: str, message: int = 0, *, force: bool = False, namespace: str = "default"
    ) -> None:
        """Returns a parked message, by default each, to the entity's mailbox.

        `force` continues an invocation even if the entity's state has changed since it began.
        """
        request = pb.ParkedMessagesRequest(
            namespace=namespace, name=name, entity=entity, message=message, force=force
        )
        self._unary("Entities.RetryParked", request, pb.EntityChanged, Retry.IDEMPOTENT)

    def drop_parked(self, name: str, entity: str, message: int = 0, *, namespace: str = "default") -> None:
        """Permanently deletes a parked message, by default each."""
        request = pb.ParkedMessagesRequest(namespace=namespace, name=name, entity=entity, message=message)
        self._unary("Entities.DropParked", request, pb.EntityChanged, Retry.IDEMPOTENT)

    def get_entity_result(
        self, name: str, entity: str, request_id: str, *, namespace: str = "default"
    ) -> pb.EntityResult:
        """Returns the progress or the result of a call or a one-way message. It does not wait."""
        request = pb.EntityRequestId(namespace=namespace, name=name, entity=entity, request_id=request_id)
        return self._unary("Entities.GetResult", request, pb.EntityResult)

    def cancel_entity_request(
        self, name: str, entity: str, request_id: str, *, namespace: str = "default"
    ) -> None:
        """Removes a pending one-way message, or asks an invocation to end."""
        request = pb.EntityRequestId(namespace=namespace, name=name, entity=entity, request_id=request_id)
        self._unary("Entities.CancelRequest", request, pb.CanceledMessages, Retry.IDEMPOTENT)

    def cancel_entity_message(
        self, name: str, entity: str, message: int, *, force: bool = False, namespace: str = "default"
    ) -> None:
        """Removes a message or a timer, or asks an invocation to end. `force` ends that immediately."""
        request = pb.CancelMessagesRequest(
            namespace=namespace, name=name, entity=entity, message=message, force=force
        )
        self._unary("Entities.CancelMessages", request, pb.CanceledMessages, Retry.IDEMPOTENT)

    def purge_entity_messages(
        self, name: str, entity: str, method: str = "", *, namespace: str = "default"
    ) -> int:
        """Permanently deletes the pending messages, or those for `method`, and returns their number."""
        request = pb.CancelMessagesRequest(
            namespace=namespace, name=name, entity=entity, all=True, method=method
        )
        return self._unary("Entities.CancelMessages", request, pb.CanceledMessages, Retry.IDEMPOTENT).removed

    # EntityStore: the protocol of members. Applications use `holdfast.entity.App` instead.

    def attach_member(
        self, heartbeats: Iterable[store.MemberHeartbeat]
    ) -> Generator[store.MemberStatus, None, None]:
        """Opens a member's stream: sends `heartbeats` and yields the responses. It is not retried."""
        self._find_live_endpoint("EntityStore.Attach")
        yield from self._open("EntityStore.Attach", iter(heartbeats), self.timeout)

    def load_entities(self, request: store.LoadEntitiesRequest) -> store.LoadEntitiesResponse:
        """Reads a member's entities."""
        return self._unary("EntityStore.Load", request, store.LoadEntitiesResponse)

    def commit_entities(self, request: store.CommitEntitiesRequest) -> store.CommitEntitiesResponse:
        """Commits a member's updates. It is not retried."""
        return self._unary("EntityStore.Commit", request, store.CommitEntitiesResponse, Retry.NEVER)

    def scan_entities(self, request: store.ScanEntitiesRequest) -> store.ScanEntitiesResponse:
        """Lists a member's entities that need to be activated without a call."""
        return self._unary("EntityStore.Scan", request, store.ScanEntitiesResponse)

    def check_replay(self, request: store.CheckReplayRequest) -> store.CheckReplayResponse:
        """Returns a page of the journals that new code must be able to replay, or records the verdict."""
        return self._unary("EntityStore.CheckReplay", request, store.CheckReplayResponse)
