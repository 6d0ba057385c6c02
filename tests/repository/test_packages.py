"""The built packages can be installed, are complete, and contain their tests."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tarfile
from collections.abc import Sequence
from email import message_from_string
from pathlib import Path
from zipfile import ZipFile

import pytest
from source_tree import ROOT, copy_tree

pytestmark = pytest.mark.extended  # builds packages

BUILD = "import sys, setuptools.build_meta as backend; getattr(backend, 'build_' + sys.argv[1])(sys.argv[2])"


def run(arguments: Sequence[str | Path], directory: Path) -> str:
    done = subprocess.run(
        [sys.executable, *arguments],
        cwd=directory,
        env={**os.environ, "PYTHONPATH": str(directory)},
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
    return done.stdout


def files_below(directory: Path) -> set[str]:
    return {str(path.relative_to(directory)) for path in directory.rglob("*") if path.is_file()}


@pytest.fixture(scope="module")
def tree(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Copy the files of this repository, as building leaves files behind."""
    copy = tmp_path_factory.mktemp("tree")
    copy_tree(copy)
    return copy


@pytest.fixture(scope="module")
def source(tree: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The source distribution, unpacked."""
    directory = tmp_path_factory.mktemp("source")
    run(["-c", BUILD, "sdist", directory], tree)
    (archive,) = directory.iterdir()
    with tarfile.open(archive) as opened:
        opened.extractall(directory)
    return directory / archive.name.removesuffix(".tar.gz")


def test_the_source_distribution_holds_the_whole_tree_and_its_tests_run(tree: Path, source: Path) -> None:
    ours, theirs = ({name for name in files_below(where) if "egg-info/" not in name} for where in (tree, source))
    assert theirs == ours | {"PKG-INFO"}
    tests = ["tests/repository/test_generated_code.py", "tests/root_modules/test_config.py"]
    assert " passed" in run(["-m", "pytest", "-q", "-p", "no:cacheprovider", *tests], source)


def test_wheel_contains_the_program_and_nothing_else(source: Path, tmp_path: Path) -> None:
    run(["-c", BUILD, "wheel", tmp_path], source)
    (wheel,) = tmp_path.glob("*.whl")
    with ZipFile(wheel) as opened:
        names = {name for name in opened.namelist() if ".dist-info/" not in name}
        (metadata,) = [opened.read(name).decode() for name in opened.namelist() if name.endswith("/METADATA")]
    ours = {f"geraft/{name}" for name in files_below(ROOT / "geraft") if "__pycache__" not in name}
    assert names == ours

    description = message_from_string(metadata)
    assert "MIT" in (description["License-Expression"] or description["License"])
    assert description.get_all("Project-URL")
    needed = [line.partition(";") for line in description.get_all("Requires-Dist", [])]
    for_tests = [name for name, _, when in needed if "extra" in when and "test" in when]
    assert sorted(re.findall(r"^\w+", name)[0] for name in for_tests) == ["hypothesis", "pytest"]
    page = description.get_payload()
    assert isinstance(page, str) and "docs/index.md" in page
    targets = re.findall(r"\]\(([^)]+)\)", page)
    assert [target for target in targets if not target.startswith(("https://", "#"))] == []


def test_type_checker_finds_packages_installed_from_a_clone(tree: Path, tmp_path: Path) -> None:
    """Type checkers read only the path of an environment, and run no import hooks of setuptools."""
    run(["-c", BUILD, "editable", tmp_path], tree)
    (wheel,) = tmp_path.glob("*.whl")
    with ZipFile(wheel) as opened:
        (links,) = [opened.read(name).decode() for name in opened.namelist() if name.endswith(".pth")]
    assert Path(links.strip()) == tree.resolve()
    for plugin in ROOT.glob("plugins/*/setup.cfg"):
        assert "package_dir =\n    = ." in plugin.read_text(), plugin


def test_each_plugin_requires_geraft_and_other_plugins_of_its_own_release() -> None:
    """A plugin is tested with no earlier release, so an installer must not combine it with one."""
    for plugin in ROOT.glob("plugins/*/setup.cfg"):
        settings = plugin.read_text()
        (version,) = re.findall(r"^version = (.*)$", settings, re.MULTILINE)
        required = dict(re.findall(r"^    (geraft(?:-\w+)?)([<>=].*)?$", settings, re.MULTILINE))
        assert "geraft" in required and set(required.values()) == {f">={version}"}, plugin


def test_links_of_the_readme_have_targets() -> None:
    targets = re.findall(r"\]\(([^)#]+)[^)]*\)", (ROOT / "README.md").read_text())
    assert len(targets) > 10
    assert [target for target in targets if not target.startswith("https://") and not (ROOT / target).is_file()] == []
