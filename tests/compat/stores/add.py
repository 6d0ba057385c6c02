"""Add the stored data of a release to this folder: python tests/compat/stores/add.py COMMIT [NAME]

Takes the code of the commit from the history of this repository, lets it write every part of stored_data.py, and packs
the result as NAME.tar.xz, by default COMMIT.tar.xz. The nodes listen on 127.0.0.1, ports 7700 to 7703;
those of the part `models` choose their ports.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from stored_data import PARTS

HERE = Path(__file__).resolve().parent
LEFT_OUT = re.compile(r"LOCK|LOG(\.old.*)?|.*(\.sock|\.lock|\.identity|\.processes|-shm)")
"""Files without data: sockets, locks, lists of processes, and logs of RocksDB."""


def packed(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
    """Return the member without fields that differ between runs."""
    if not (member.isfile() or member.isdir()) or LEFT_OUT.fullmatch(Path(member.name).name):
        return None
    member.mtime = member.uid = member.gid = 0
    member.uname = member.gname = ""
    return member


def main() -> None:
    commit, name = sys.argv[1], sys.argv[-1]
    with tempfile.TemporaryDirectory() as made:
        source, data = Path(made) / "source", Path(made) / "data"
        source.mkdir()
        files = subprocess.run(["git", "archive", commit], cwd=HERE.parents[2], check=True, capture_output=True)
        subprocess.run(["tar", "-x"], cwd=source, input=files.stdout, check=True)
        # A node stores the path of its class, which must not be ours.
        for script in ("stored_data.py", "bank.py", "till.py", "shop.py", "depot.py", "stall.py"):
            shutil.copy(HERE / script, made)
        path = os.pathsep.join(map(str, [source, *source.glob("plugins/*")]))
        held, failed = {}, []
        for part in PARTS:
            done = subprocess.run(
                [sys.executable, f"{made}/stored_data.py", part, str(data / part)],
                env={**os.environ, "PYTHONPATH": path, "PYTHONDONTWRITEBYTECODE": "1"},
                capture_output=True,
                text=True,
                check=False,
            )
            if done.returncode == 0:
                held[part] = json.loads(done.stdout)
            elif "ImportError" in done.stderr or "ModuleNotFoundError" in done.stderr:
                print(f"{commit} does not have {part}: {done.stderr.splitlines()[-1]}")
            else:
                failed.append(part)
                print(f"{commit} did not write {part}:\n{done.stderr}")
        if failed:
            sys.exit(1)
        (data / "held.json").write_text(json.dumps(held, indent=1))
        with tarfile.open(HERE / f"{name}.tar.xz", "w:xz", preset=9) as archive:
            for member in ["held.json", *held]:
                archive.add(data / member, member, filter=packed)
    print(f"{name}.tar.xz: {', '.join(held)}, {(HERE / f'{name}.tar.xz').stat().st_size} bytes")


if __name__ == "__main__":
    main()
