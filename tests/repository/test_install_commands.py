"""Every `pip install` in the documentation and in messages works as written, on a machine without geraft.

Nothing is released, so no command may request geraft from a package index, where anybody could register the name.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sysconfig
import venv
from configparser import ConfigParser
from pathlib import Path

import pytest
from source_tree import ROOT, copy_tree

PLACES = ("benchmarks", "deploy", "docs", "examples", "geraft", "plugins")
FILES = [*ROOT.glob("*.md"), *(path for place in PLACES for path in sorted((ROOT / place).rglob("*")))]
TEXTS = {
    str(path.relative_to(ROOT)): path.read_text()
    for path in FILES
    if (path.suffix in (".md", ".py") or path.name == "Dockerfile") and path.parent.name != "tests"
}
COMMAND = re.compile(r"(?:^ *(?:RUN )?|`)((?:/\S+/)?pip install (?:\\\n|[^`\n])*)", re.MULTILINE)
"""Commands have a line of their own, or stand in backticks."""


def documented_commands() -> dict[str, str]:
    """Return the commands without comments, each with the first file that contains it."""
    found: dict[str, str] = {}
    for name, text in TEXTS.items():
        for command in COMMAND.findall(text):
            words = command.replace("\\\n", " ").partition(" && ")[0].partition(" #")[0]
            found.setdefault(" ".join(words.split()), name)
    return found


COMMANDS = documented_commands()


def named_packages(command: str) -> list[str]:
    """Return the packages that the command gets from a package index, with their version requirements."""
    words = shlex.split(re.sub(r"\$\(pip freeze .*\)", "", command))[2:]  # that names only installed packages
    return [word for word in words if not re.match(r"-|\.|/|\$|plugins/|dist/", word) and " @ git+URL" not in word]


def commands_in(*names: str) -> list[str]:
    return [command for command, name in COMMANDS.items() if name in names]


def test_every_command_is_found() -> None:
    """No test would find a command within a sentence, without backticks."""
    for name, text in TEXTS.items():
        assert len(COMMAND.findall(text)) == text.count("pip install"), f"{name}: put the command in backticks"
    assert len(COMMANDS) > 15


def test_no_command_asks_a_package_index_for_geraft() -> None:
    extras = required = ""
    for path in (ROOT / "setup.cfg", *ROOT.glob("plugins/*/setup.cfg")):
        settings = ConfigParser()  # one for each file, as a plugin may have an extra of the same name
        settings.read(path)
        extras += "\n" + "\n".join(dict(settings).get("options.extras_require", {}).values())
        required += "\n" + settings["options"]["install_requires"]
    ours = {*re.findall(r"^[\w.-]+", f"{required}\n{extras}", re.MULTILINE), "pip"}
    for command, name in COMMANDS.items():
        for package in named_packages(command):
            project = re.split(r"[^\w.-]", package)[0]
            assert not project.lower().startswith("geraft"), f"{name}: {command}"
            assert project in ours, f"{name}: {command}: {project} is no dependency of geraft"
            assert project == package or package in extras, f"{name}: {command}: setup.cfg asks for another version"
    for name, text in TEXTS.items():
        assert re.findall(r"(?<!plugins/)geraft(?:-\w+)?\[\w[\w,]*\](?! @ git)", text) == [], (
            f"{name}: an extra of no package"
        )


@pytest.fixture(scope="module")
def clone(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A git repository with this tree."""
    directory = tmp_path_factory.mktemp("clone")
    copy_tree(directory)
    who = ("-c", "user.name=test", "-c", "user.email=test@localhost")
    for arguments in (("init",), ("add", "."), (*who, "commit", "--message", "as it stands")):
        subprocess.run(["git", *arguments], cwd=directory, check=True, capture_output=True)
    return directory


@pytest.fixture(scope="module")
def dependencies(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return all packages of the present environment except for geraft and its plugins."""
    directory = tmp_path_factory.mktemp("dependencies")
    for path in Path(sysconfig.get_path("purelib")).iterdir():
        if "geraft" not in path.name:
            (directory / path.name).symlink_to(path)
    return directory


def run(commands: list[str], directory: Path, environment: Path, dependencies: Path) -> None:
    """Run the commands in a new virtual environment without a network, and check that geraft can be imported."""
    venv.create(environment, symlinks=True)
    (packages,) = environment.glob("lib/python*/site-packages")
    (packages / "dependencies.pth").write_text(f"{dependencies}\n")
    pip = environment / "bin" / "pip"
    pip.write_text(f'#!/bin/sh\nexec "{environment}/bin/python" -m pip "$@"\n')
    pip.chmod(0o755)
    variables = {
        "PATH": f"{pip.parent}:{os.environ['PATH']}",
        "HOME": str(environment),
        "PIP_NO_INDEX": "1",
        "PIP_NO_BUILD_ISOLATION": "0",  # pip reads 0 as "no isolation"
        "PIP_DISABLE_PIP_VERSION_CHECK": "1",
    }
    done = subprocess.run(
        ["sh", "-eux", "-c", "\n".join([*commands, "cd /", "python -c 'import geraft'"])],
        cwd=directory,
        env=variables,
        capture_output=True,
        text=True,
        timeout=110,
        check=False,
    )
    assert done.returncode == 0, done.stdout[-2000:] + done.stderr[-3000:]


IN_DOCKERFILE = commands_in("deploy/Dockerfile")
IN_A_PLUGIN = commands_in("geraft/cli/plugins.py", "docs/toolkit/plugins.md")
IN_A_CLONE = [
    command
    for command in COMMANDS
    if command not in IN_DOCKERFILE + IN_A_PLUGIN
    and not {*shlex.split(command)[2:]} <= {"--upgrade", *named_packages(command)}
]


@pytest.mark.extended  # builds packages
@pytest.mark.parametrize("command", IN_A_CLONE)
def test_the_command_installs_geraft_without_an_index(
    clone: Path, dependencies: Path, tmp_path: Path, command: str
) -> None:
    """The command itself must install required packages of this repository."""
    here = command.replace("git+URL", f"git+file://{clone}").replace("/opt/geraft/bin/", "")
    run([here], clone, tmp_path / "environment", dependencies)


def planned_packages(command: str, clone: Path, dependencies: Path, directory: Path, django: str) -> str:
    """Return pip's output for a trial of the command, in a site that has this version of Django.

    The packages of the site, and a newer Django that pip could install, consist only of their metadata.
    """

    def describe(place: Path, version: str) -> None:
        (info := place / f"django-{version}.dist-info").mkdir(parents=True)
        (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: Django\nVersion: {version}\n")
        (info / "WHEEL").write_text("Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")

    describe(site := directory / "site", django)
    for path in dependencies.iterdir():
        if not path.name.lower().startswith("django"):
            (site / path.name).symlink_to(path)
    describe(directory / "wheel", "6.0")
    archive = Path(shutil.make_archive(str(directory / "django-6.0-py3-none-any"), "zip", directory / "wheel"))
    archive.rename(archive.with_suffix(".whl"))
    here = command.replace("git+URL", f"git+file://{clone}")
    trial = f"{here} --dry-run --find-links {directory} >{directory}/output 2>&1"
    run([f"{trial} || true", "exit"], clone, directory / "environment", site)
    return (directory / "output").read_text()


@pytest.mark.extended  # builds packages
@pytest.mark.parametrize(
    ("mark", "django", "is_refused"),
    [("geraft-django[db] @", "5.2", False), ("geraft-django[db] @", "4.2", True), ("geraft-django @", "4.2", False)],
)
def test_the_command_for_a_site_keeps_its_django_and_brings_the_backup(
    clone: Path, dependencies: Path, tmp_path: Path, mark: str, django: str, is_refused: bool
) -> None:
    (command,) = [one for one in COMMANDS if mark in one]
    output = planned_packages(command, clone, dependencies, tmp_path, django)
    if is_refused:
        assert "ResolutionImpossible" in output and "django>=5.2" in output
    else:
        assert re.search(r"^Would install geraft-\S+ geraft-django-\S+$", output, re.MULTILINE), output
        assert "Requirement already satisfied: fsspec" in output


@pytest.mark.extended  # builds packages
def test_the_image_is_built_of_the_clone(clone: Path, dependencies: Path, tmp_path: Path) -> None:
    (build,) = re.findall(r"^RUN (pip wheel .*)", TEXTS["deploy/Dockerfile"], re.MULTILINE)
    (install,) = IN_DOCKERFILE
    commands = [
        each.replace("/source", str(clone)).replace("/wheels", f"{tmp_path}/wheels") for each in (build, install)
    ]
    run(commands, clone, tmp_path / "environment", dependencies)


@pytest.mark.extended  # builds packages
def test_a_new_plugin_is_installed_beside_geraft(clone: Path, dependencies: Path, tmp_path: Path) -> None:
    printed, *within = [
        command.replace("{name}", "my-alarm") for command in sorted(IN_A_PLUGIN, key=lambda each: "{name}" not in each)
    ]
    assert "my-alarm" in printed and len(within) == 2
    build = "pip wheel --no-deps --wheel-dir dist ."
    begin = [f"pip install {clone}", "python -m geraft new-plugin my-alarm", printed, "cd my-alarm", build]
    run([*begin, *within], tmp_path, tmp_path / "environment", dependencies)
