"""Fixtures of the transport tests."""

from __future__ import annotations

import pytest
from transport_harness import OpenStream, open_framed, open_over_grpc


@pytest.fixture(params=[open_framed, open_over_grpc], ids=["frames", "grpc"])
def open_stream(request: pytest.FixtureRequest) -> OpenStream:
    """Streams of calls over both carriers, frames and gRPC."""
    opens: OpenStream = request.param
    return opens
