"""Refuses a data directory that a deploy could delete, or that depends on the current directory of a process."""

from __future__ import annotations

import os
import pwd
import shlex
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from geraft.common.platform import file_systems
from geraft.errors import ConfigError
from geraft.sites import SiteSettings

PROJECT_FILES = ("manage.py", "pyproject.toml", ".git")
"""Names that mark the root of a project."""


def check_directory(settings: SiteSettings, code_directories: Iterable[str | os.PathLike[str]]) -> None:
    """Raise ConfigError unless the site has a data directory with an absolute path outside its project.

    A directory within the project is accepted if a mount point lies between the two, as with a volume of a container.
    """
    setting = settings.setting_format.format("DIRECTORY")
    variable = setting if setting.isidentifier() else "GERAFT_DIRECTORY"
    if not settings.directory:
        raise ConfigError(
            f"the site has no data directory: set the environment variable {variable} to the directory that has the"
            " site's data. For a new site, choose an absolute path outside the project, such as ~/shop-data/n1"
        )
    directory = Path(os.path.realpath(settings.directory))
    if not os.path.isabs(settings.directory):
        fault = f"the relative path {settings.directory}, so a process that starts elsewhere would begin an empty site"
    elif project := next((one for one in _projects(code_directories) if _is_within(directory, one)), None):
        fault = f"{settings.directory}, within the project {project}, where a deploy can delete it"
    else:
        return
    raise ConfigError(
        f"{setting} is {fault}. Choose an absolute path NEW outside the project that does not exist yet. If the site"
        f" has data, stop it and run `mv {shlex.quote(str(directory))} NEW`, or move it from the previous release."
        f" Then remove the directory from the site's settings, and set the environment variable {variable} to NEW"
    )


def _projects(code_directories: Iterable[str | os.PathLike[str]]) -> Iterator[Path]:
    """Yield the directories that hold the code: the given ones, those of their packages, and the marked roots."""
    for given in code_directories:
        code = Path(os.path.realpath(given))
        while code.name and os.path.exists(code / "__init__.py") and not _is_marked(code):
            yield code
            code = code.parent
        yield code
        yield from filter(_is_marked, code.parents)


def _is_marked(directory: Path) -> bool:
    return any(os.path.exists(directory / name) for name in PROJECT_FILES)


def _is_within(directory: Path, project: Path) -> bool:
    """Return whether replacing the project deletes the directory. No deploy replaces / or a home directory."""
    if not project.name or not directory.is_relative_to(project) or _is_home(project):
        return False
    between = (one for one in (directory, *directory.parents) if project in one.parents)
    return not any(os.path.ismount(one) or str(one) in file_systems() for one in between)  # ismount misses bind mounts


def _is_home(directory: Path) -> bool:
    homes = [os.path.expanduser("~")]
    with suppress(OSError, KeyError):  # sudo and process managers may leave another user's HOME
        homes.append(pwd.getpwuid(directory.stat().st_uid).pw_dir)
    return str(directory) in map(os.path.realpath, homes)
