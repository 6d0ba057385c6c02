"""The examples of the README run, and its figures and version are current."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest
from manual_pages import readme_code, run_python

from geraft import __version__
from geraft.testing.ports import free_addresses

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"


def tables_under(page: Path, heading: str) -> list[list[str]]:
    """Return the lines of each table in the section."""
    section = page.read_text().partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    return [table.splitlines() for table in re.findall(r"(?:^\|.*\n)+", section, re.MULTILINE)]


def test_figures_of_the_readme_are_the_headlines_of_the_page_about_performance() -> None:
    ratios, pauses = tables_under(ROOT / "README.md", "How fast it is")
    assert [ratios, pauses] == tables_under(DOCS / "about/performance.md", "What to expect")
    assert [row for row in ratios[2:] if not re.search(r"\| [\d.]+ to [\d.]+ times ", row)] == []


def test_readme_names_the_present_version() -> None:
    assert re.findall(r"version (\d[\w.]+\w)", (ROOT / "README.md").read_text()) == [__version__]


@pytest.mark.slow
def test_three_nodes_of_the_readme_work_and_continue_where_they_stopped(tmp_path: Path) -> None:
    code = readme_code("class Bank")
    assert [run_python(code, tmp_path) for _ in range(2)] == ["500\n", "1000\n"]


@pytest.mark.slow
def test_raft_app_of_the_readme_reports_its_leader_and_keeps_its_state(tmp_path: Path) -> None:
    code = readme_code("class Counter")
    assert [run_python(code, tmp_path) for _ in range(2)] == ["n1 leads\nb'5'\n", "n1 leads\nb'10'\n"]


def test_settings_of_the_readme_put_the_models_of_a_new_project_into_geraft(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (project := tmp_path / "code").mkdir()
    monkeypatch.setenv("GERAFT_DIRECTORY", str(tmp_path / "n1"))

    def run(*arguments: str) -> str:
        command = [sys.executable, *arguments]
        done = subprocess.run(command, cwd=project, capture_output=True, text=True, timeout=120, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout

    run("-m", "django", "startproject", "shop", ".")
    with (project / "shop" / "settings.py").open("a") as settings:
        settings.write(readme_code("# settings.py\nINSTALLED_APPS"))
        settings.write(f"GERAFT['MEMBERS'] = 'n1={free_addresses(1)[0]}'\n")  # 7001 may belong to a real cluster
    run("manage.py", "migrate")
    code = "print(Permission.objects.filter(codename='add_user').count())"  # the shell imports all models
    assert run("manage.py", "shell", "--verbosity", "0", "--command", code) == "1\n"
    assert sorted(path.name for path in project.iterdir()) == ["manage.py", "shop"]  # no db.sqlite3


@pytest.mark.parametrize(
    ("name", "mark"),
    [
        ("flask_site/notes.py", "# notes.py\n"),
        ("django_site/settings.py", "INSTALLED_APPS"),
        ("django_site/settings.py", "STORAGES"),
    ],
)
def test_sites_of_the_readme_are_parts_of_the_examples(name: str, mark: str) -> None:
    """The examples are run by tests/integration/test_example_programs.py."""
    file = ROOT / "examples" / name
    shown = readme_code(mark).removeprefix(f"# {file.name}\n")
    example, part = ("\n".join(filter(None, code.splitlines())) for code in (file.read_text(), shown))
    assert len(part) > 100 and part in example
