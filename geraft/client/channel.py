"""A gRPC channel that ends at whoever leads, for a service of the user's that runs beside each node."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any
from weakref import ref

import gevent
import grpc

from geraft.client.gateway import Gateway
from geraft.errors import GeraftError, NodeForked, NodeStopped
from geraft.threads.mailbox import Mailbox
from geraft.threads.native import monotonic
from geraft.threads.user_hub import host_mailbox
from geraft.threads.waiters import Waiter, fail, finish
from geraft.transport import failures
from geraft.transport.grpc_mode import GeventMode, GrpcMode, sleep

LOOK_AGAIN_SECONDS = 0.05
"""Pause before a call that may wait looks for a leader again."""


class LeaderChannel(grpc.Channel):
    """What Client.channel gives. Each call goes to the server that leads when it is made, and stays there."""

    def __init__(self, gateway: Callable[[], Gateway]) -> None:
        """gateway: gives that of the process that calls."""
        self._gateway = gateway
        self._calls: dict[ref[Any], Gateway] = {}  # a stream that its user lets go of is cancelled by gRPC
        self._closed = False

    def unary_unary(
        self,
        method: str,
        request_serializer: Any = None,
        response_deserializer: Any = None,
        _registered_method: bool | None = False,
    ) -> grpc.UnaryUnaryMultiCallable[Any, Any]:
        return _OneAnswer(self, _Method("unary_unary", method, request_serializer, response_deserializer))

    def stream_unary(
        self,
        method: str,
        request_serializer: Any = None,
        response_deserializer: Any = None,
        _registered_method: bool | None = False,
    ) -> grpc.StreamUnaryMultiCallable[Any, Any]:
        return _OneAnswer(self, _Method("stream_unary", method, request_serializer, response_deserializer))

    def unary_stream(
        self,
        method: str,
        request_serializer: Any = None,
        response_deserializer: Any = None,
        _registered_method: bool | None = False,
    ) -> grpc.UnaryStreamMultiCallable[Any, Any]:
        return _ManyAnswers(self, _Method("unary_stream", method, request_serializer, response_deserializer))

    def stream_stream(
        self,
        method: str,
        request_serializer: Any = None,
        response_deserializer: Any = None,
        _registered_method: bool | None = False,
    ) -> grpc.StreamStreamMultiCallable[Any, Any]:
        return _ManyAnswers(self, _Method("stream_stream", method, request_serializer, response_deserializer))

    def subscribe(self, callback: Any, try_to_connect: bool | None = False) -> None:
        raise NotImplementedError(
            "a channel that follows the leader has many connections, and no state: call with wait_for_ready=True"
        )

    def unsubscribe(self, callback: Any) -> None:
        """Nobody has subscribed."""

    def close(self) -> None:
        """End the calls that were made over it, with CANCELLED. The client and its connections stay."""
        self._closed = True
        for made, gateway in list(self._calls.items()):
            call = made()
            if call is not None and not gateway.forked:  # or it is the parent's
                gateway.mode.enter(call.cancel, name="geraft cancel")

    def __enter__(self) -> LeaderChannel:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def start(
        self,
        method: _Method,
        request: Any,
        timeout: float | None = None,
        metadata: Any = None,
        credentials: Any = None,
        wait_for_ready: bool | None = None,
        compression: Any = None,
    ) -> Any:
        """Begin the call where the leader is, and give gRPC's object for it; a NotCalled if nobody leads."""
        deadline = None if timeout is None else monotonic() + timeout
        try:
            gateway, address = self._leader(deadline, bool(wait_for_ready))
        except NotCalled as error:
            return error
        mode = gateway.mode
        elsewhere = isinstance(mode, GeventMode) and not mode.hub.inside
        host = host_mailbox() if elsewhere else None
        if host is not None and method.kind.startswith("stream"):
            request = _Lent(request, host)

        def begin() -> Any:
            try:
                channel = gateway.connection(address).channel.get()
            except (NodeStopped, ValueError):
                return NotCalled(grpc.StatusCode.CANCELLED, "the client was closed")
            remaining = None if deadline is None else max(deadline - monotonic(), 0)
            # Never wait_for_ready: it would wait for a server that may not come back, whoever leads meanwhile.
            call = method.on(channel)(request, remaining, metadata, credentials, False, compression)
            made = ref(call, self._forget)
            self._calls[made] = gateway
            if not call.add_callback(partial(self._ended, gateway, address, made)):
                self._ended(gateway, address, made)
            if self._closed:
                call.cancel()
            return call

        call = mode.call(begin)
        return _Elsewhere(call, mode, host) if elsewhere else call

    def _forget(self, made: ref[Any]) -> None:
        self._calls.pop(made, None)

    def _ended(self, gateway: Gateway, address: str, made: ref[Any]) -> None:
        """The next call looks for the leader anew if this one says that the server is none, or is gone."""
        self._forget(made)
        call = made()
        if call is None or call.code() is not grpc.StatusCode.UNAVAILABLE:
            return
        if failures.never_connected(call):
            gateway.unreachable(address)
        else:
            gateway.not_leader(address, "")

    def _leader(self, deadline: float | None, patient: bool) -> tuple[Gateway, str]:
        """Blocks while it asks around: a second at most, or if patient until there is one, or until the deadline."""
        while True:
            if self._closed:
                raise NotCalled(grpc.StatusCode.CANCELLED, "the channel was closed")
            try:
                gateway = self._gateway()
                return gateway, gateway.leader_itself(deadline, surely=patient)
            except (NodeStopped, NodeForked) as error:
                raise NotCalled(grpc.StatusCode.CANCELLED, str(error)) from None
            except GeraftError as error:
                if not patient:
                    raise NotCalled(grpc.StatusCode.UNAVAILABLE, str(error)) from None
                if deadline is not None and monotonic() + LOOK_AGAIN_SECONDS >= deadline:
                    raise NotCalled(grpc.StatusCode.DEADLINE_EXCEEDED, str(error)) from None
            sleep(LOOK_AGAIN_SECONDS)


class NotCalled(grpc.RpcError, grpc.Call, grpc.Future):  # type: ignore[type-arg]
    """A call that was sent to nobody: it ended as it began. As gRPC's own, it is the error that it raises."""

    def __init__(self, code: grpc.StatusCode, details: str) -> None:
        super().__init__(f"{code.name}: {details}")
        self._code = code
        self._details = details

    def code(self) -> grpc.StatusCode:
        return self._code

    def details(self) -> str:
        return self._details

    def initial_metadata(self) -> tuple[()]:
        return ()

    def trailing_metadata(self) -> tuple[()]:
        return ()

    def is_active(self) -> bool:
        return False

    def time_remaining(self) -> float:
        return 0.0

    def add_callback(self, callback: Any) -> bool:
        return False

    def cancel(self) -> bool:
        return False

    def cancelled(self) -> bool:
        return False

    def running(self) -> bool:
        return False

    def done(self) -> bool:
        return True

    def result(self, timeout: float | None = None) -> Any:
        raise self

    def exception(self, timeout: float | None = None) -> Exception:
        return self

    def traceback(self, timeout: float | None = None) -> Any:
        return self.__traceback__

    def add_done_callback(self, fn: Callable[[Any], Any]) -> None:
        fn(self)

    def __iter__(self) -> NotCalled:
        return self

    def __next__(self) -> Any:
        raise self


class _Method:
    """A method of the user's service, to be called over whichever channel."""

    def __init__(self, kind: str, name: str, serializer: Any, deserializer: Any) -> None:
        self.kind = kind
        self._parts = name, serializer, deserializer

    def on(self, channel: grpc.Channel) -> Any:
        callable = getattr(channel, self.kind)(*self._parts)
        return callable.future if self.kind.endswith("unary") else callable


class _OneAnswer(grpc.UnaryUnaryMultiCallable, grpc.StreamUnaryMultiCallable):  # type: ignore[type-arg]
    def __init__(self, channel: LeaderChannel, method: _Method) -> None:
        self._start = partial(channel.start, method)

    def future(self, *args: Any, **options: Any) -> Any:
        return self._start(*args, **options)

    def __call__(self, *args: Any, **options: Any) -> Any:
        return self.with_call(*args, **options)[0]

    def with_call(self, *args: Any, **options: Any) -> Any:
        call = self.future(*args, **options)
        try:
            if not isinstance(call, _Elsewhere):  # gRPC would block the whole thread, and the caller may be a greenlet
                waiter = Waiter()
                call.add_done_callback(lambda _: finish([waiter], [None]))
                waiter.wait(None)
            return call.result(), call
        except grpc.RpcError:
            raise
        except grpc.FutureCancelledError:
            raise NotCalled(grpc.StatusCode.CANCELLED, "the channel was closed") from None
        except BaseException:  # the caller does not wait for it any more
            call.cancel()
            raise


class _ManyAnswers(grpc.UnaryStreamMultiCallable, grpc.StreamStreamMultiCallable):  # type: ignore[type-arg]
    def __init__(self, channel: LeaderChannel, method: _Method) -> None:
        self._start = partial(channel.start, method)

    def __call__(self, *args: Any, **options: Any) -> Any:
        return self._start(*args, **options)


# In a patched process gRPC has a hub of its own, and what is the user's stays in his


class _Elsewhere:
    """gRPC's object for a call, for greenlets of other hubs: all that is asked of it is asked on gRPC's."""

    def __init__(self, call: Any, mode: GrpcMode, host: Mailbox | None) -> None:
        self._call = call
        self._mode = mode
        self._host = host
        self._next: Waiter | None = None

    def __del__(self) -> None:
        """As gRPC does with a call that nobody holds any more, but on its hub."""
        with suppress(Exception):  # the hub may have ended
            self._mode.enter(self._call.cancel, name="geraft cancel")

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._call, name)
        return lambda *args, **options: self._mode.call(partial(method, *args, **options))

    def add_callback(self, callback: Callable[[], object]) -> bool:
        return bool(self._mode.call(self._call.add_callback, partial(self._tell, callback)))

    def add_done_callback(self, callback: Callable[[Any], object]) -> None:
        self._mode.call(self._call.add_done_callback, lambda _: self._tell(callback, self))

    def _tell(self, callback: Callable[..., object], *args: Any) -> None:
        if self._host is None:
            callback(*args)
        else:
            self._host.post(gevent.spawn, callback, *args)

    def __iter__(self) -> _Elsewhere:
        return self

    def __next__(self) -> Any:
        waiter = self._next
        if waiter is None:
            waiter = self._next = Waiter()
            self._mode.spawn(_answer, waiter, self._call, name="geraft answer")
        waiter.wait(None)  # whoever is interrupted here misses nothing: the next one waits for the same answer
        self._next = None
        if waiter.error is not None:
            raise waiter.error
        return waiter.value


class _Lent:
    """The requests of a stream, for gRPC's hub: each is made in the hub of whom they belong to."""

    def __init__(self, requests: Iterable[Any], host: Mailbox) -> None:
        self._requests = iter(requests)
        self._host = host

    def __iter__(self) -> _Lent:
        return self

    def __next__(self) -> Any:
        waiter = Waiter()
        self._host.post(gevent.spawn, _answer, waiter, self._requests)
        waiter.wait(None)
        if waiter.error is not None:
            raise waiter.error
        return waiter.value


def _answer(waiter: Waiter, items: Iterator[Any]) -> None:
    """Give the next one, or what is raised instead, StopIteration included."""
    try:
        item = next(items)
    except BaseException as error:
        fail([waiter], error)
    else:
        finish([waiter], [item])
