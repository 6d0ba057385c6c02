"""The tools that choose the interpreters and the versions of the requirements for CI."""

from __future__ import annotations

import re
import runpy
import shutil
import subprocess
from importlib import metadata
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
LOWEST = runpy.run_path(str(ROOT / "tools" / "lowest_versions.py"))


def test_lowest_versions_are_the_bounds_of_requirements_and_of_extras_for_users(tmp_path: Path) -> None:
    (tmp_path / "plugins" / "door").mkdir(parents=True)
    (tmp_path / "setup.cfg").write_text(
        "[options]\ninstall_requires =\n    a>=1.9,!=2.*,<3\n    # A comment.\n    b>=4\n"
        "[options.extras_require]\nempty =\nstore =\n    c[fast]~=0.3.1\nsuite =\n    d>=5\n    sqlalchemy>=1.4\n"
    )
    plugin = tmp_path / "plugins" / "door" / "setup.cfg"
    plugin.write_text("[options]\ninstall_requires =\n    geraft>=0.3\n    a>=1.10\n")
    assert LOWEST["lowest_versions"](tmp_path) == {"a": "1.10", "b": "4", "c": "0.3.1", "sqlalchemy": "1.4"}
    plugin.write_text("[options]\ninstall_requires = e<2\n")
    with pytest.raises(SystemExit, match="e<2 has no lower bound"):
        LOWEST["lowest_versions"](tmp_path)


def test_check_accepts_only_the_installed_version() -> None:
    installed = metadata.version("blinker")
    LOWEST["check_installed"]({"blinker": f"{installed}.0"})
    with pytest.raises(SystemExit, match=f"blinker {installed} is installed, but its lowest allowed version is 1.1"):
        LOWEST["check_installed"]({"blinker": "1.1"})


def test_every_package_names_the_pythons_that_are_tested() -> None:
    (tested,) = re.findall(r"^VERSIONS := (.*)$", (ROOT / "Makefile").read_text(), re.MULTILINE)
    for path in (ROOT / "setup.cfg", *ROOT.glob("plugins/*/setup.cfg")):
        assert re.findall(r"Python :: (3\.\d+)", path.read_text()) == tested.split(), path
    assert f"set -- {tested}\n" in (ROOT / "tools" / "find-python").read_text()


WORKING_MICROMAMBA = """
mkdir -p .pythons/3.99/bin
printf '#!/bin/sh\\necho 3.99 usable\\n' >.pythons/3.99/bin/python3.99
chmod +x .pythons/3.99/bin/python3.99
"""


@pytest.mark.parametrize(
    ("micromamba", "code", "message"),
    [(WORKING_MICROMAMBA, 0, ""), ("", 1, "no working Python 3.99"), ("exit 3", 3, ""), (None, 0, "SKIPPED")],
    ids=["works", "installs nothing", "fails", "is absent"],
)
def test_missing_python_is_installed_or_reported(
    tmp_path: Path, micromamba: str | None, code: int, message: str
) -> None:
    shutil.copytree(ROOT / "tools", tmp_path / "tools")
    programs = tmp_path / "bin"
    programs.mkdir()
    for name in ("chmod", "dirname", "mkdir", "tr"):
        (programs / name).symlink_to(shutil.which(name))
    if micromamba is not None:
        (programs / "micromamba").write_text(f"#!/bin/sh\n{micromamba}")
        (programs / "micromamba").chmod(0o755)

    def run(tool: str) -> subprocess.CompletedProcess[str]:
        environment = {"PATH": str(programs), "HOME": str(tmp_path)}
        command = [tmp_path / "tools" / tool, "3.99"]
        return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60, check=False)

    done = run("install-python")
    assert done.returncode == code and message in done.stderr, done.stderr
    expected = f"{tmp_path}/.pythons/3.99/bin/python3.99\n" if micromamba == WORKING_MICROMAMBA else ""
    assert run("find-python").stdout == expected
