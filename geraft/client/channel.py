"""LeaderChannel: a gRPC channel that follows the leader, for services of the user that run beside each node."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any
from weakref import ref

import gevent
import grpc

from geraft.client.gateway import Gateway
from geraft.common.forks import keep_after_fork
from geraft.common.no_ops import return_zero
from geraft.errors import GeraftError, NodeForked, NodeStopped
from geraft.threads.forked_greenlets import bound_to_process
from geraft.threads.native import monotonic
from geraft.threads.user_hub import user_hub_callbacks
from geraft.threads.waiters import HubCallbacks, Waiter, finish, run_and_answer, sleep
from geraft.transport.protocol import failures
from geraft.transport.protocol.grpc_mode import GeventMode, GrpcMode

UPLOAD_BYTES = 32 * 1024
"""Size above which a request is sent over the connection for large messages."""
LOOK_AGAIN_SECONDS = 0.05
"""Pause before a call with wait_for_ready looks for the leader again."""


class LeaderChannel(grpc.Channel):
    """The channel that Client.channel returns. Each call goes to the server that is the leader when the call starts,
    and is not moved afterwards."""

    def __init__(self, gateway: Callable[[], Gateway]) -> None:
        """Create the channel without connecting.

        gateway: a function that returns the gateway of the calling process.
        """
        self._gateway = gateway
        self._calls: dict[ref[Any], Gateway] = {}  # weak, as gRPC cancels a stream that is garbage-collected
        self._closed = False

    def unary_unary(
        self,
        method: str,
        request_serializer: Any = None,
        response_deserializer: Any = None,
        _registered_method: bool | None = False,
    ) -> grpc.UnaryUnaryMultiCallable[Any, Any]:
        return _UnaryAnswerCallable(self, _Method("unary_unary", method, request_serializer, response_deserializer))

    def stream_unary(
        self,
        method: str,
        request_serializer: Any = None,
        response_deserializer: Any = None,
        _registered_method: bool | None = False,
    ) -> grpc.StreamUnaryMultiCallable[Any, Any]:
        return _UnaryAnswerCallable(self, _Method("stream_unary", method, request_serializer, response_deserializer))

    def unary_stream(
        self,
        method: str,
        request_serializer: Any = None,
        response_deserializer: Any = None,
        _registered_method: bool | None = False,
    ) -> grpc.UnaryStreamMultiCallable[Any, Any]:
        return _StreamAnswerCallable(self, _Method("unary_stream", method, request_serializer, response_deserializer))

    def stream_stream(
        self,
        method: str,
        request_serializer: Any = None,
        response_deserializer: Any = None,
        _registered_method: bool | None = False,
    ) -> grpc.StreamStreamMultiCallable[Any, Any]:
        return _StreamAnswerCallable(self, _Method("stream_stream", method, request_serializer, response_deserializer))

    def subscribe(self, callback: Any, try_to_connect: bool | None = False) -> None:
        raise NotImplementedError(
            "a channel that follows the leader has no single connection state: call with wait_for_ready=True"
        )

    def unsubscribe(self, callback: Any) -> None:
        """Does nothing, as subscribe is not supported."""

    def close(self) -> None:
        """End the calls of this channel with CANCELLED. The client and its connections stay open."""
        self._closed = True
        for made, gateway in list(self._calls.items()):
            call = made()
            if call is not None and not gateway.connections.is_forked:  # else it belongs to the parent process
                gateway.connections.mode.enter(call.cancel, name="geraft cancel")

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
        """Start the call on the leader and return gRPC's call object, or a FailedCall if there is no leader."""
        deadline = None if timeout is None else monotonic() + timeout
        try:
            gateway, address = self._leader(deadline, bool(wait_for_ready))
        except FailedCall as error:
            return error
        mode = gateway.connections.mode
        elsewhere = isinstance(mode, GeventMode) and not mode.hub.inside
        host = user_hub_callbacks() if elsewhere else None
        if host is not None and method.kind.startswith("stream"):
            request = _RequestsFromUserHub(request, host)

        def seconds_left() -> float | None:
            return None if deadline is None else max(deadline - monotonic(), 0)

        def begin() -> Any:
            try:
                connection = gateway.connection(address)
                chosen = connection.patient_channel if method.uploads(request) else connection.channel
                channel = chosen.get(seconds_left())
            except NodeStopped, ValueError:
                return FailedCall(grpc.StatusCode.CANCELLED, "the client was closed")
            except grpc.RpcError as error:  # the leader's name has no address
                gateway.view.note_unreachable(address)
                return FailedCall(grpc.StatusCode.UNAVAILABLE, str(error))
            # Never wait_for_ready: it would wait for this server, even when another one leads.
            call = keep_after_fork(
                method.on(channel)(request, seconds_left(), metadata, credentials, False, compression)
            )
            made = ref(call, self._forget)
            self._calls[made] = gateway
            if not call.add_callback(partial(self._ended, gateway, address, made)):
                self._ended(gateway, address, made)
            if self._closed:
                call.cancel()
            return call

        call = mode.call(begin)
        return _CallOnGrpcHub(call, mode, host) if elsewhere else call

    def _forget(self, made: ref[Any]) -> None:
        self._calls.pop(made, None)

    def _ended(self, gateway: Gateway, address: str, made: ref[Any]) -> None:
        """If the call failed because the server was unavailable, make the next call look for the leader again."""
        self._forget(made)
        call = made()
        if call is None or call.code() is not grpc.StatusCode.UNAVAILABLE:
            return
        if failures.never_connected(call):
            gateway.view.note_unreachable(address)
        else:
            gateway.view.note_not_leader(address, "")

    def _leader(self, deadline: float | None, patient: bool) -> tuple[Gateway, str]:
        """Return the gateway and the leader's address.

        Blocks for at most a second. If `patient` is True, blocks until there is a leader or the deadline passes.
        """
        while True:
            if self._closed:
                raise FailedCall(grpc.StatusCode.CANCELLED, "the channel was closed")
            try:
                gateway = self._gateway()
                return gateway, gateway.find_leader(deadline, surely=patient)
            except (NodeStopped, NodeForked) as error:
                raise FailedCall(grpc.StatusCode.CANCELLED, str(error)) from None
            except GeraftError as error:
                if not patient:
                    raise FailedCall(grpc.StatusCode.UNAVAILABLE, str(error)) from None
                if deadline is not None and monotonic() + LOOK_AGAIN_SECONDS >= deadline:
                    raise FailedCall(grpc.StatusCode.DEADLINE_EXCEEDED, str(error)) from None
            sleep(LOOK_AGAIN_SECONDS)


class FailedCall(grpc.RpcError, grpc.Call, grpc.Future):  # type: ignore[type-arg]
    """A call that was never sent. Like gRPC's own call objects, it is an exception too, and raises itself."""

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

    def __iter__(self) -> FailedCall:
        return self

    def __next__(self) -> Any:
        raise self


class _Method:
    """A method of the user's service, which can be called over any channel."""

    def __init__(self, kind: str, name: str, serializer: Any, deserializer: Any) -> None:
        self.kind = kind
        self._parts = name, serializer, deserializer

    def uploads(self, request: Any) -> bool:
        """Whether the call may upload so much data that pings would be delayed behind it on a slow link."""
        if self.kind.startswith("stream"):
            return self.kind == "stream_unary"
        size_bytes = len(request) if isinstance(request, bytes) else getattr(request, "ByteSize", return_zero)()
        return size_bytes > UPLOAD_BYTES

    def on(self, channel: grpc.Channel) -> Any:
        callable = getattr(channel, self.kind)(*self._parts)
        return callable.future if self.kind.endswith("unary") else callable


class _UnaryAnswerCallable(grpc.UnaryUnaryMultiCallable, grpc.StreamUnaryMultiCallable):  # type: ignore[type-arg]
    def __init__(self, channel: LeaderChannel, method: _Method) -> None:
        self._start = partial(channel.start, method)

    def future(self, *args: Any, **options: Any) -> Any:
        return self._start(*args, **options)

    def __call__(self, *args: Any, **options: Any) -> Any:
        return self.with_call(*args, **options)[0]

    def with_call(self, *args: Any, **options: Any) -> Any:
        call = self.future(*args, **options)
        try:
            # gRPC would block the whole thread, with all its greenlets
            if not isinstance(call, _CallOnGrpcHub):
                waiter = Waiter()
                call.add_done_callback(lambda _: finish([waiter], [None]))
                waiter.wait(None)
            return call.result(), call
        except grpc.RpcError:
            raise
        except grpc.FutureCancelledError:
            raise FailedCall(grpc.StatusCode.CANCELLED, "the channel was closed") from None
        except BaseException:  # the caller was interrupted
            call.cancel()
            raise


class _StreamAnswerCallable(grpc.UnaryStreamMultiCallable, grpc.StreamStreamMultiCallable):  # type: ignore[type-arg]
    def __init__(self, channel: LeaderChannel, method: _Method) -> None:
        self._start = partial(channel.start, method)

    def __call__(self, *args: Any, **options: Any) -> Any:
        return self._start(*args, **options)


# In a patched process, gRPC has a hub of its own; the user's code stays in the user's hub


class _CallOnGrpcHub:
    """A proxy of gRPC's call object for greenlets of other hubs. It runs all methods of the call on gRPC's hub."""

    def __init__(self, call: Any, mode: GrpcMode, host: HubCallbacks | None) -> None:
        self._call = call
        self._mode = mode
        self._host = host
        self._next: Waiter | None = None

    def __del__(self) -> None:
        """Cancel the call on gRPC's hub, as gRPC does with a call object that is garbage-collected."""
        with suppress(Exception):  # the hub may have ended
            self._mode.enter(self._call.cancel, name="geraft cancel")

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._call, name)
        return lambda *args, **options: self._mode.call(partial(method, *args, **options))

    def add_callback(self, callback: Callable[[], object]) -> bool:
        return bool(self._mode.call(self._call.add_callback, partial(self._run_callback, callback)))

    def add_done_callback(self, callback: Callable[[Any], object]) -> None:
        self._mode.call(self._call.add_done_callback, lambda _: self._run_callback(callback, self))

    def _run_callback(self, callback: Callable[..., object], *args: Any) -> None:
        if self._host is None:
            callback(*args)
        else:
            self._host.post(gevent.spawn, bound_to_process(callback), *args)

    def __iter__(self) -> _CallOnGrpcHub:
        return self

    def __next__(self) -> Any:
        waiter = self._next
        if waiter is None:
            waiter = self._next = Waiter()
            self._mode.spawn(run_and_answer, waiter, next, self._call, name="geraft answer")
        waiter.wait(None)  # if this is interrupted, the next call waits for the same answer
        self._next = None
        if waiter.error is not None:
            raise waiter.error
        return waiter.value


class _RequestsFromUserHub:
    """An iterator over the requests of a streaming call, for use on gRPC's hub. It runs the user's iterator in the
    user hub to get each request."""

    def __init__(self, requests: Iterable[Any], host: HubCallbacks) -> None:
        self._requests = iter(requests)
        self._host = host

    def __iter__(self) -> _RequestsFromUserHub:
        return self

    def __next__(self) -> Any:
        waiter = Waiter()
        self._host.post(gevent.spawn, bound_to_process(run_and_answer), waiter, next, self._requests)
        waiter.wait(None)
        if waiter.error is not None:
            raise waiter.error
        return waiter.value
