"""`make release` makes each version once, from committed files, and checks the content of the packages."""

from __future__ import annotations

import datetime
import io
import re
import subprocess
import tarfile
import tomllib
from configparser import ConfigParser
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import ModuleType
from zipfile import ZipFile

import pytest

ROOT = Path(__file__).resolve().parents[2]
TOOL = ROOT / "tools" / "release"
TODAY = datetime.date(2026, 12, 24)
CHANGES = "# Changelog\n\n## [Unreleased]\n\n### Added\n\n- A door.\n"


@pytest.fixture(scope="module")
def release() -> ModuleType:
    module = ModuleType("release")
    module.__file__ = str(TOOL)
    SourceFileLoader("release", str(TOOL)).exec_module(module)
    return module


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    (tmp_path / "geraft" / "common").mkdir(parents=True)
    (tmp_path / "geraft" / "common" / "versions.py").write_text('"""A house."""\n\n__version__ = "0.1.0"\n')
    (tmp_path / "CHANGELOG.md").write_text(CHANGES)
    (tmp_path / "README.md").write_text("This is version 0.1.1.dev0, an alpha.\n")
    git(tmp_path, "init", "--quiet")
    commit(tmp_path)
    return tmp_path


def git(directory: Path, *arguments: str) -> None:
    who = ("-c", "user.name=test", "-c", "user.email=test@localhost")
    subprocess.run(["git", *who, *arguments], cwd=directory, check=True, capture_output=True)


def commit(tree: Path) -> None:
    git(tree, "add", ".")
    git(tree, "commit", "--quiet", "--message", "as it stands")


def test_a_release_gets_its_version_and_its_part_of_the_changelog(release: ModuleType, tree: Path) -> None:
    release.cut(tree, "0.2.0", TODAY)
    assert '__version__ = "0.2.0"' in (tree / "geraft" / "common" / "versions.py").read_text()
    assert (tree / "README.md").read_text() == "This is version 0.2.0, an alpha.\n"
    assert (tree / "CHANGELOG.md").read_text() == (
        "# Changelog\n\n## [Unreleased]\n\n## [0.2.0] - 2026-12-24\n\n### Added\n\n- A door.\n"
    )
    commit(tree)
    with pytest.raises(SystemExit, match="has nothing below"):
        release.cut(tree, "0.3.0", TODAY)


def test_changelog_has_a_dated_section_for_each_release_with_the_newest_first() -> None:
    releases = tomllib.loads((ROOT / "tests" / "compat" / "releases.toml").read_text())
    expected = ["First release" if name == "first" else f"[{name}]" for name in reversed(releases)]
    changelog = (ROOT / "CHANGELOG.md").read_text()
    sections = re.findall(r"^## (.+) - \d{4}-\d\d-\d\d\n\n[^#\n]", changelog, re.MULTILINE)
    assert sections[-len(expected) :] == expected  # a release is recorded only after its commit exists


def test_each_release_in_the_changelog_uses_the_same_headings_in_the_same_order() -> None:
    for section in (ROOT / "CHANGELOG.md").read_text().split("\n## ")[1:]:
        headings = re.findall(r"^### (.*)", section, re.MULTILINE)
        assert headings == [name for name in ("Action needed", "Added", "Changed", "Fixed") if name in headings]


def test_real_changelog_takes_a_release(release: ModuleType, tree: Path) -> None:
    changes = (ROOT / "CHANGELOG.md").read_text().replace("## [Unreleased]\n", "## [Unreleased]\n\n- A door.\n")
    (tree / "CHANGELOG.md").write_text(changes)
    commit(tree)
    release.cut(tree, "9.0.0", TODAY)
    headings = re.findall(r"^## (.*)", (tree / "CHANGELOG.md").read_text(), re.MULTILINE)
    assert headings == ["[Unreleased]", "[9.0.0] - 2026-12-24", *re.findall(r"^## (.*)", changes, re.MULTILINE)[1:]]


def test_version_after_a_release_is_the_next_development_version(release: ModuleType) -> None:
    assert (release.after("0.2.9"), release.after("1.2.0rc1")) == ("0.2.10.dev0", "1.2.0rc2.dev0")


def test_release_rejects_an_existing_version_and_uncommitted_changes(release: ModuleType, tree: Path) -> None:
    git(tree, "tag", "v0.2.0")
    with pytest.raises(SystemExit, match=r"the tag v0\.2\.0 exists"):
        release.cut(tree, "0.2.0", TODAY)
    with pytest.raises(SystemExit, match="is no version"):
        release.cut(tree, "next", TODAY)
    (tree / "CHANGELOG.md").write_text(CHANGES + "- A window.\n")
    with pytest.raises(SystemExit, match="commit or stash first"):
        release.cut(tree, "0.3.0", TODAY)


def test_a_plugin_that_has_changed_gets_a_version_of_its_own(release: ModuleType, tree: Path) -> None:
    """A package index would reject the same version, or keep serving the old package."""
    plugin = tree / "plugins" / "geraft-door"
    (plugin / "tests").mkdir(parents=True)
    (plugin / "setup.cfg").write_text("[metadata]\nname = geraft-door\nversion = 0.1.0\n")
    commit(tree)
    release.check_plugins(tree)  # there is no release yet
    git(tree, "tag", "v0.1.0")
    (plugin / "tests" / "test_door.py").write_text("")
    commit(tree)
    release.check_plugins(tree)
    (plugin / "geraft_door.py").write_text("")
    commit(tree)
    with pytest.raises(SystemExit, match=r"geraft-door has changed since v0\.1\.0, but its version is still 0\.1\.0"):
        release.cut(tree, "0.2.0", TODAY)
    (plugin / "setup.cfg").write_text("[metadata]\nname = geraft-door\nversion = 0.1.1\n")
    commit(tree)
    release.cut(tree, "0.2.0", TODAY)


@pytest.mark.skipif(not (ROOT / ".git").exists(), reason="needs a clone")
@pytest.mark.parametrize(
    "place", [".", *sorted(f"plugins/{path.parent.name}" for path in ROOT.glob("plugins/*/setup.cfg"))]
)
def test_wheel_of_each_real_package_must_hold_all_its_tracked_modules(release: ModuleType, place: str) -> None:
    """The names of all our modules and packages begin with "geraft"."""
    settings = ConfigParser(interpolation=None)
    settings.read(ROOT / place / "setup.cfg")
    package = settings["metadata"]["name"].replace("-", "_")
    tracked = set(release.run("git", "ls-files", directory=ROOT / place).splitlines())
    modules = {name for name in tracked if name.startswith("geraft")}
    assert modules
    assert release.importable(settings, package, tracked) == modules


@pytest.mark.parametrize(
    ("wheel", "sdist", "kind", "wrong"),
    [
        ({"geraft/a.py"}, {"geraft/a.py", "README.md", "PKG-INFO"}, "Typing :: Typed", ""),
        ({"geraft/a.py", "tests/b.py"}, {"geraft/a.py", "README.md", "PKG-INFO"}, "Typing :: Typed", "tests/b.py"),
        (set(), {"geraft/a.py", "README.md", "PKG-INFO"}, "Typing :: Typed", "geraft/a.py"),
        ({"geraft/a.py"}, {"geraft/a.py", "PKG-INFO"}, "Typing :: Typed", "README.md"),
        ({"geraft/a.py"}, {"geraft/a.py", "README.md", "PKG-INFO"}, "Typing :: Well", "refuses .* Typing :: Well"),
    ],
)
def test_a_package_that_lacks_a_file_or_has_one_too_many_is_refused(
    release: ModuleType,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    wheel: set[str],
    sdist: set[str],
    kind: str,
    wrong: str,
) -> None:
    monkeypatch.setattr(release, "known_classifiers", lambda: {"Typing :: Typed"})
    with ZipFile(tmp_path / "geraft-1.0-py3-none-any.whl", "w") as zipped:
        for name in {*wheel, "beside.py", "geraft-1.0.dist-info/licenses/LICENSE"}:
            zipped.writestr(name, "")
        zipped.writestr("geraft-1.0.dist-info/METADATA", f"Name: geraft\nClassifier: {kind}\n")
    with tarfile.open(tmp_path / "geraft-1.0.tar.gz", "w:gz") as packed:
        for name in {*sdist, "beside.py"}:
            packed.addfile(tarfile.TarInfo(f"geraft-1.0/{name}"), io.BytesIO())
    settings = tmp_path / "setup.cfg"
    settings.write_text("[metadata]\nname = geraft\n[options]\npy_modules = beside\n")

    def check() -> None:
        release.check_contents(
            tmp_path, settings, {"geraft/a.py", "beside.py", "README.md", ".gitignore"}, {"PKG-INFO"}
        )

    if not wrong:
        return check()
    with pytest.raises(SystemExit, match=wrong):
        check()
