"""Print the lowest allowed versions of the requirements as constraints for pip, or check that they are installed.

The versions are the lower bounds in the setup.cfg files of geraft and its plugins, including the extras for users.
"""

from __future__ import annotations

import argparse
import re
import sys
from configparser import ConfigParser
from importlib import metadata
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
DEVELOPMENT_EXTRAS = {"test", "suite", "dev", "docs", "peers", "release"}
INTEGRATIONS = ("sqlalchemy>", "flask-sqlalchemy>", "flask-caching>", "limits>")
"""Beginnings of the lines of the extra `suite` that also count. geraft serves these packages without requiring them."""
HINTS = ("boto3<1.41.6",)
"""The lowest s3fs accepts no newer boto3. Without this constraint, pip would download and reject each newer release."""


def numbers(version: str) -> tuple[int, ...]:
    """Return a version in a form that can be compared, and in which 1.2 equals 1.2.0."""
    return tuple(map(int, re.sub(r"(\.0)+$", "", version).split(".")))


def lowest_versions(root: Path = ROOT) -> dict[str, str]:
    """Return the lower bound of each requirement by its name. Of several bounds for one name, the highest counts."""
    lowest: dict[str, str] = {}
    for path in (root / "setup.cfg", *sorted(root.glob("plugins/*/setup.cfg"))):
        settings = ConfigParser()
        settings.read(path)
        extras = dict(settings).get("options.extras_require", {})
        lists = [settings["options"]["install_requires"], *(extras[x] for x in extras if x not in DEVELOPMENT_EXTRAS)]
        lists += [line for line in extras.get("suite", "").splitlines() if line.startswith(INTEGRATIONS)]
        for requirement in filter(None, "\n".join(lists).splitlines()):
            found = re.match(r"([\w.-]+)(?:\[.*\])?[>~]=([\d.]+)", requirement)
            if found is None:
                sys.exit(f"{path}: {requirement} has no lower bound. Write it first, as in name>=1.2,<2")
            name, version = found.groups()
            if not name.startswith("geraft"):
                lowest[name] = max(version, lowest.get(name, version), key=numbers)
    return lowest


def check_installed(lowest: dict[str, str]) -> None:
    """Exit with an error unless exactly these versions are installed for the running interpreter."""
    for name, version in lowest.items():
        if numbers(installed := metadata.version(name)) != numbers(version):
            sys.exit(f"{name} {installed} is installed, but its lowest allowed version is {version}")
    print("installed:", ", ".join(f"{name} {version}" for name, version in lowest.items()))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="fail unless exactly these versions are installed")
    if parser.parse_args().check:
        check_installed(lowest_versions())
    else:
        print(*(f"{name}=={version}" for name, version in lowest_versions().items()), *HINTS, sep="\n")


if __name__ == "__main__":
    main()
