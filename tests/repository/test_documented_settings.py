"""docs/reference/settings.md describes every setting that the code reads, with the default that the code uses."""

from __future__ import annotations

import ast
import dataclasses
import inspect
import re
from collections.abc import Mapping
from pathlib import Path

from geraft.config import MIB, Config, is_same_on_all, is_tunable
from geraft.settings.misspelt import KNOWN_NAMES
from geraft.sites import SETTING_NAMES, SiteSettings

ROOT = Path(__file__).resolve().parents[2]
PAGE = (ROOT / "docs" / "reference" / "settings.md").read_text()
NOT_VARIABLES = {"GERAFT_PLAIN_SQLITE"}
"""Names that only look like environment variables. This one is an internal key in Django's DATABASES."""
COMPOSED = {"GERAFT_AUDIT_FILE"}
"""Variables whose names the code puts together from parts."""


def rows_under(heading: str) -> dict[str, str]:
    """Return each name that begins a table row in the section or its subsections, with the rest of the row."""
    section = re.search(rf"^(#+) {heading}\n(.*?)(?=^(?:\1|##) |\Z)", PAGE, re.MULTILINE | re.DOTALL)
    assert section, heading
    return dict(re.findall(r"^\| `(\w+)` \| (.*) \|$", section[2], re.MULTILINE))


def default_in(row: str) -> object:
    written = row.split("|")[0].strip(' `"')
    if number := re.fullmatch(r"([\d.,]+)( MiB)?", written):
        return float(number[1].replace(",", "")) * (MIB if number[2] else 1)
    return {"true": True, "false": False}.get(written.lower(), written)


def check_section(heading: str, defaults: Mapping[str, object]) -> None:
    """Assert that the section has exactly these settings. A default of None or "" may be described in any words."""
    rows = rows_under(heading)
    assert rows.keys() == defaults.keys()
    fixed = {name: value for name, value in defaults.items() if value not in (None, "")}
    assert {name: default_in(rows[name]) for name in fixed} == fixed


def defaults_of(cls: type) -> dict[str, object]:
    return {name: parameter.default for name, parameter in inspect.signature(cls).parameters.items()}


def without_docstrings(source: str) -> str:
    """Return only the code. The page is generated from the docstrings, so these can't show what the code reads."""
    tree = ast.parse(source)
    for node in ast.walk(tree):
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
            node.value.value = ""
    return ast.unparse(tree)


def test_every_node_setting_is_documented_with_its_default() -> None:
    check_section("Node settings", {field.name: field.default for field in dataclasses.fields(Config)})


def test_every_setting_that_is_only_read_at_the_start_or_must_be_equal_is_marked() -> None:
    documented = rows_under("Node settings")
    for field in dataclasses.fields(Config):
        assert ("*start*" in documented[field.name]) == (not is_tunable(field)), field.name
        assert ("*cluster*" in documented[field.name]) == is_same_on_all(field), field.name


def test_every_site_setting_is_documented_with_its_default() -> None:
    check_section("Site settings", {name: getattr(SiteSettings(), name.lower()) for name in SETTING_NAMES})


def test_every_django_setting_is_documented() -> None:
    from geraft_django import checks, conf, storage
    from geraft_django.db import options
    from geraft_django.options import MAX_ENTRIES

    assert rows_under("The dict GERAFT").keys() == set(conf.KEYS) - set(SETTING_NAMES)
    check_section("Database options", options.DEFAULTS)
    check_section("Cache options", dict.fromkeys(checks.OPTIONS) | {"MAX_ENTRIES": MAX_ENTRIES})
    check_section("Upload options", {field.name: field.default for field in dataclasses.fields(storage.GeraftStorage)})


def test_every_option_of_django_tasks_is_documented() -> None:
    """The module is only read, because it can't be imported before Django 6."""
    source = (ROOT / "plugins/geraft-django/geraft_django/tasks.py").read_text()
    assert rows_under("Task options").keys() == set(re.findall(r'options\.get\("(\w+)"', source))


def test_every_flask_setting_is_documented() -> None:
    from geraft_flask import cache

    keys = set(re.findall(r"\bCACHE_\w+", without_docstrings(inspect.getsource(cache.flask_caching))))
    keys |= {"CACHE_ARGS", "CACHE_OPTIONS"}  # Flask-Caching passes these two as arguments
    check_section("Flask-Caching", dict.fromkeys(keys) | {"CACHE_THRESHOLD": cache.THRESHOLD})
    check_section("Arguments of GeraftCache", defaults_of(cache.GeraftCache))


def test_every_url_parameter_is_documented() -> None:
    from geraft.db.dialect import PARAMETERS

    assert rows_under("SQLAlchemy URL parameters").keys() == PARAMETERS.keys()


def test_every_celery_option_is_documented() -> None:
    from geraft_jobs import places, transport

    assert rows_under("Broker and result backend").keys() == set(places.COMMON_OPTIONS)
    names = re.findall(r'options\.get\("(\w+)"', inspect.getsource(transport.queue_settings))
    check_section("Broker only", dict(zip(names, transport.queue_settings({}), strict=True)))
    beat = (ROOT / "plugins/geraft-jobs/geraft_jobs/celery.py").read_text()
    assert rows_under("Celery beat").keys() == set(re.findall(r'conf\.get\("(geraft_\w+)"', beat))


def test_every_environment_variable_is_documented() -> None:
    patterns = ("geraft/**/*.py", "geraft_*.py", "plugins/*/geraft_*.py", "plugins/*/geraft_*/**/*.py")
    sources = [path.read_text() for pattern in patterns for path in ROOT.glob(pattern)]
    code = [without_docstrings(source) for source in sources if "GERAFT_" in source]
    in_source, in_code = (
        set(re.findall(r"\bGERAFT_[A-Z_]*[A-Z]\b", "\n".join(texts))) - NOT_VARIABLES for texts in (sources, code)
    )
    of_sites = {f"GERAFT_{name}" for name in SETTING_NAMES}
    documented = {*rows_under("Plugin settings"), *rows_under("Environment variables")}
    assert documented - of_sites == in_source - of_sites == (in_code | COMPOSED) - of_sites
    assert {f"GERAFT_{name}" for name in KNOWN_NAMES} == documented | of_sites
