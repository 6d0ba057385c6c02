"""Generate the code in geraft/pb from proto/: `python tools/generate_code.py DIRECTORY`, usually the repository."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path

from lowest_versions import lowest_versions

ROOT = Path(__file__).resolve().parent.parent


def generate(directory: Path) -> None:
    """Write geraft/pb/*_pb2*.py and .pyi below directory, which must exist. Needs the dev extra."""
    from grpc_tools import protoc

    os.environ["PATH"] = os.pathsep.join((str(Path(sys.executable).parent), os.environ["PATH"]))  # protoc-gen-mypy
    outputs = [f"--{plugin}={directory}" for plugin in ("python_out", "mypy_out")]
    services = [f"--{plugin}={directory}" for plugin in ("grpc_python_out", "mypy_grpc_out")]
    without_service = [str(ROOT / "proto" / name) for name in ("kv.proto", "file_store.proto")]
    messages_only = [f"-Igeraft/pb={ROOT / 'proto'}", *outputs, *without_service]
    with_service = [f"-Igeraft/pb={ROOT / 'proto'}", *outputs, *services, str(ROOT / "proto/geraft.proto")]
    for arguments in (messages_only, with_service):
        if protoc.main(["protoc", *arguments]) != 0:
            raise SystemExit("protoc failed: see its messages above")
    for path in (directory / "geraft/pb").glob("*_pb2*.py"):
        path.write_text(accept_lowest_versions(path.read_text()))


def accept_lowest_versions(code: str) -> str:
    """Make the version checks of generated code require the lower bounds of setup.cfg, not the generator's versions.

    The generator of the lowest grpcio writes equivalent code, but installing it would keep the development environment
    on an old protobuf. `make test-lowest` runs this code with the lowest versions.
    """
    lowest = lowest_versions()
    numbers = "".join(f"    {number},\n" for number in lowest["protobuf"].split("."))
    code = re.sub(r"(?<=Domain\.PUBLIC,\n)(    \d+,\n){3}", numbers, code)
    return re.sub(r"(?<=GRPC_GENERATED_VERSION = ')[\d.]+", lowest["grpcio"], code)


if __name__ == "__main__":
    generate(Path(sys.argv[1]))
