"""Everything that users can set, catch or type is documented."""

from __future__ import annotations

import inspect
import os
import pkgutil
import re
import subprocess
import sys
from collections.abc import Iterator
from configparser import ConfigParser
from functools import cache
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from geraft import RaftApp, __version__, errors, signals
from geraft.calls.shared_signals import PROCESS_SIGNALS
from geraft.cli import VERBS, main
from geraft.testing.ports import free_addresses

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
COLUMNS_MAX = 120

PAGES = [
    *ROOT.glob("*.md"),
    *DOCS.rglob("*.md"),
    *ROOT.glob("plugins/*/README.md"),
    ROOT / "benchmarks" / "README.md",
    *ROOT.glob("tests/*.md"),
]


def names_in_tables(page: str) -> dict[str, str]:
    """Return each name at the beginning of a table row of the page, with the rest of the row."""
    rows = re.findall(r"^\| `(\w+)` \|(.*)\|$", (DOCS / page).read_text(), re.MULTILINE)
    return {name: rest.strip() for name, rest in rows}


def test_no_page_has_the_marks_of_a_merge() -> None:
    marked = [path.name for path in PAGES if re.search(r"^(<{7}|>{7}) ", path.read_text(), re.MULTILINE)]
    assert marked == []


def test_every_table_begins_with_a_header() -> None:
    """Rows after an empty line are shown as plain text."""
    orphan = re.compile(r"\n\n(\|.*\n)(?!\|-)")
    assert [(path.name, row[:40]) for path in PAGES for row in orphan.findall(path.read_text())] == []


def without_code_blocks(text: str) -> str:
    return re.sub(r"^ *```.*?^ *```$|<!--.*?-->", "", text, flags=re.MULTILINE | re.DOTALL)


@pytest.mark.parametrize("page", sorted(PAGES), ids=lambda page: str(page.relative_to(ROOT)))
def test_lines_are_wrapped(page: Path) -> None:
    """Rows of tables, headings, and lines with a single link or code span can't be wrapped."""
    unbreakable = re.compile(r"[|#].*|[ -]*\S*(\[[^]]*\]\(\S*\)|`[^`]*`)\S*")
    lines = without_code_blocks(page.read_text()).splitlines()
    assert [line for line in lines if len(line) > COLUMNS_MAX and not unbreakable.fullmatch(line)] == []


def test_each_experimental_feature_is_marked_where_it_is_described() -> None:
    section = (DOCS / "compatibility.md").read_text().partition("## Stable and experimental features\n")[2]
    listed = set(re.findall(r"^- .*?\]\(([\w-]+\.md)", section.partition("\n## ")[0], re.MULTILINE))
    marked = {page.name for page in DOCS.glob("*.md") if "\n**Experimental.** " in page.read_text()}
    assert listed and listed <= marked


def test_drawings_equal_their_descriptions(tmp_path: Path) -> None:
    subprocess.run([sys.executable, ROOT / "tools" / "draw_figures", tmp_path], check=True)
    drawn = {path.name: path.read_text() for path in tmp_path.iterdir()}
    assert drawn == {path.name: path.read_text() for path in (DOCS / "figures").iterdir()}


@cache
def anchors_of(page: Path) -> set[str]:
    titles = re.findall(r"^#+ (.*)", page.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-") for title in titles}


@cache
def links_of(page: Path) -> set[Path]:
    """Return the targets of the page's links within this repository. Fails for a missing target."""
    found = set()
    text = re.sub(r"^```(.*\n)*?```$", "", page.read_text(), flags=re.MULTILINE)
    for target in re.findall(r"\]\(([^)\s]+)\)", text):
        name, _, heading = target.partition("#")
        if not target.startswith(("http://", "https://")):
            path = (page.parent / name).resolve() if name else page
            assert path.is_file(), f"{page.relative_to(ROOT)}: {target}"
            found.add(path)
            if heading:
                assert heading in anchors_of(path), f"{page.relative_to(ROOT)}: {target}"
    return found


def test_each_page_is_at_most_two_clicks_from_the_first() -> None:
    pages = {path for path in PAGES if path != ROOT / "README.md"}  # replaced by the first page in the site
    first = DOCS / "index.md"
    one_click = links_of(first)
    two_clicks = one_click.union(*(links_of(page) for page in one_click if page.suffix == ".md"))
    assert len(pages) >= 50
    assert pages - two_clicks - {first} == set()
    for page in PAGES:
        links_of(page)


def test_pages_link_only_to_pages_of_the_site() -> None:
    """Sphinx rejects other links, but CI does not build the site."""
    site = {*PAGES, *ROOT.glob("*/README.md")}  # the site replaces the root's README by its first page
    sources = site - {ROOT / "README.md"}
    links = [(page, target) for page in sources for target in links_of(page) if target.suffix == ".md"]
    assert [(page, target) for page, target in links if target not in site] == []


@pytest.mark.extended  # imports, reads and writes everything
@pytest.mark.timeout(900)
def test_the_site_is_built_without_a_warning_and_needs_nothing_from_elsewhere(tmp_path: Path) -> None:
    pytest.importorskip("myst_parser", reason="make .venv/docs installs what builds it")
    command = [sys.executable, "-m", "sphinx", "-q", "-W", "--keep-going", "-c", "docs", ".", tmp_path]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    first = (tmp_path / "docs" / "index.html").read_text()
    for page in PAGES:
        name = page.relative_to(ROOT).with_suffix(".html")
        if page.name != "index.md" and page != ROOT / "README.md":
            text = (tmp_path / name).read_text()
            assert re.findall(r"<(?:script|link|img)[^>]*(?:src|href)=.(?:https?:)?//[^>]*>", text) == [], name
            assert os.path.relpath(name, "docs") in first, f"{name} is not in the list of contents"
    reference = (tmp_path / "docs" / "reference" / "errors.html").read_text()
    anchors = [f"signal-geraft-signals-{name.replace('_', '-')}" for name in signals.__all__]
    assert [anchor for anchor in anchors if f'id="{anchor}"' not in reference] == []
    assert signals.node_started.__doc__ in reference
    assert '"webhook":[' in (tmp_path / "searchindex.js").read_text()


def test_every_error_is_documented() -> None:
    classes = {name for name, value in vars(errors).items() if isinstance(value, type)}
    assert classes - {"GeraftError"} == names_in_tables("errors.md").keys()


def test_required_methods_of_raft_app_are_listed_with_their_parameters() -> None:
    page = (DOCS / "state-machine.md").read_text()
    listed = re.findall(r"^\| `(\w+)\((.*?)\)` \|", page, re.MULTILINE)
    required = [
        (name, ", ".join(list(inspect.signature(getattr(RaftApp, name)).parameters)[1:]))
        for name in RaftApp.__abstractmethods__
    ]
    assert sorted(listed) == sorted(required)
    assert len(required) == 7 and "seven required methods" in page


def test_every_signal_is_documented() -> None:
    sent = {name for name, value in vars(signals).items() if isinstance(value, signals.NamedSignal)}
    assert sent
    documented = names_in_tables("signals.md")
    assert sent == documented.keys()
    starred = {name for name, rest in documented.items() if "\\*" in rest}
    assert starred == {getattr(signal, "name", "") for signal in PROCESS_SIGNALS} - {"lease_lost"}


def test_every_test_that_the_table_of_the_original_names_exists() -> None:
    named = re.findall(r"`(tests/[\w/]+\.py)(?:::(\w+))?`", (ROOT / "tests" / "parity.md").read_text())
    assert len(named) > 30
    for path, name in named:
        assert (ROOT / path).is_file(), path
        assert not name or f"def {name}(" in (ROOT / path).read_text(), f"{path}::{name}"


def test_every_place_in_the_table_of_the_architecture_exists() -> None:
    table = (DOCS / "architecture.md").read_text().partition("## Where is what")[2].partition("\n## ")[0]
    places = re.findall(r"`([\w/-]+\.(?:py|proto))`(?:, `(\w+)`)?", table)
    assert len(places) > 40
    for name, symbol in places:
        path = ROOT / name if name.startswith(("plugins/", "proto/")) else ROOT / "geraft" / name
        assert re.search(rf"\b{symbol}\b", path.read_text()), f"{name} has no {symbol}"


def test_every_function_in_the_life_of_a_write_exists() -> None:
    section = (DOCS / "architecture.md").read_text().partition("## Life of a write")[2].partition("\n## ")[0]
    places = re.findall(r"`([\w/]+)\.py`, `([\w.]+)`", section)
    assert len(places) == 12
    for path, name in places:
        assert callable(pkgutil.resolve_name(f"geraft.{path.replace('/', '.')}:{name}"))


@cache
def names_of_tests() -> list[str]:
    sources = "\n".join(path.read_text() for path in (ROOT / "tests").rglob("test_*.py"))
    return re.findall(r"^def (test_\w*)\(", sources, re.MULTILINE)


def named_so(start: str) -> set[str]:
    """Return the names of all tests with this prefix, in any file."""
    return {name for name in names_of_tests() if re.match(start, name)}


def test_every_rule_of_safety_stands_in_the_hazards_with_tests_that_exist() -> None:
    page = (DOCS / "hazards.md").read_text()
    rules = re.findall(r"^\| (\d+) \|.*\| ([^|]+) \|$", page, re.MULTILINE)
    assert [int(number) for number, _ in rules] == list(range(1, 52))
    numbered = {int(name.split("_")[2]) for name in named_so(r"test_rule_\d")}
    assert numbered <= {int(number) for number, _ in rules}
    for number, tests in rules:
        named = re.findall(r"`((?:plugins/[\w-]+/)?tests/[\w/]+\.py)::(\w+)`", tests)
        assert named, f"rule {number} names no test"
        for path, name in named:
            assert f"\ndef {name}" in (ROOT / path).read_text(), f"{path}::{name}"
    page += (ROOT / "tests" / "proof.md").read_text()
    for path in re.findall(r"`(tests/[\w/]+\.\w+)`", page):
        assert (ROOT / path).is_file(), path
    for name in re.findall(r"`(test_\w+?)_?\.\.\.`", page):
        assert named_so(name), name


def test_every_story_and_every_rule_stands_in_the_reading_order() -> None:
    rows = re.findall(
        r"^\| ([\d.]*) ?\| [^|]+ \| ([^|]*)\| ([\w, ]+) \|$", (ROOT / "tests/README.md").read_text(), re.MULTILINE
    )
    listed = [(name, section) for section, stories, _ in rows for name in re.findall(r"`(\w+)`", stories)]
    sections = {}
    for story in (ROOT / "tests/scenarios").glob("*.txt"):
        opener = re.match(r"(?:#.*\n)+", story.read_text())
        named = re.search(r"\((\d+(?:\.\d+)+)[,)]", opener[0] if opener else "")
        assert named, f"{story.name} does not begin with what happens and the section of the dissertation, as (3.5)"
        sections[story.stem] = named[1]
    assert sorted(listed) == sorted(sections.items())
    rules = {rule for _, _, numbers in rows for rule in numbers.split(", ")}
    assert rules == {name.split("_")[2] for name in named_so("test_rule_")}


def table_rows(text: str) -> list[list[str]]:
    """Return the cells of each table row, without empty ones at its end."""
    rows = re.findall(r"^\|(.*)\|$", text, re.MULTILINE)
    return [[cell.strip() for cell in row.rstrip(" |").split("|")] for row in rows]


def headline_rows(page: Path, heading: str) -> list[list[str]]:
    return table_rows(page.read_text().partition(f"\n## {heading}\n")[2].partition("\n## ")[0])[2:]


def test_figures_of_the_readme_are_ranges_from_the_page_about_performance() -> None:
    headlines = headline_rows(ROOT / "README.md", "How fast it is")
    assert len(headlines) >= 3
    assert [row for row in headlines if not re.match(r"[\d.]+ to [\d.]+ times ", row[-1])] == []
    assert [row for row in headlines if row not in headline_rows(DOCS / "performance.md", "What to expect")] == []


def every_verb() -> list[tuple[str, ...]]:
    def below(command: click.Command, path: tuple[str, ...]) -> list[tuple[str, ...]]:
        if not isinstance(command, click.Group):
            return [path]
        return [path, *(one for name, inner in command.commands.items() for one in below(inner, (*path, name)))]

    return below(main, ())


@pytest.mark.parametrize("verb", every_verb(), ids=" ".join)
def test_every_verb_has_a_help_with_an_example(verb: tuple[str, ...]) -> None:
    result = CliRunner().invoke(main, [*verb, "--help"])
    assert result.exit_code == 0
    assert f"geraft {' '.join(verb)}".rstrip() in result.output.partition("Example")[2]


def test_every_command_is_in_the_table_of_commands() -> None:
    first_column = re.findall(r"^\| (`.*?) \|", (DOCS / "commands.md").read_text(), re.MULTILINE)
    listed = {name for cell in first_column for name in re.findall(r"`(?:geraft )?([\w-]+)", cell)}
    of_plugins = set()
    for path in ROOT.glob("plugins/*/setup.cfg"):
        settings = ConfigParser()
        settings.read(path)
        of_plugins |= set(re.findall(r"(\S+) =", settings.get("options.entry_points", "geraft.verbs", fallback="")))
    assert of_plugins >= {"audit", "web", "worker"}
    assert listed == VERBS.keys() | of_plugins


def shell_lines() -> Iterator[tuple[str, str]]:
    """Yield the name of the page and the line, for each line that readers paste into a shell."""
    for page in {*PAGES, *ROOT.glob("*/*.md")}:
        for language, block in re.findall(r"^```(\w+)\n(.*?)^```$", page.read_text(), re.MULTILINE | re.DOTALL):
            for line in block.splitlines():
                if language == "sh" or (language in ("console", "text") and line.startswith("$ ")):
                    yield str(page.relative_to(ROOT)), line


@pytest.mark.parametrize(
    "pattern",
    [
        pytest.param(r"(^|\s)#", id="comment"),  # an interactive zsh passes it as arguments
        pytest.param(r"\s%\d|\s&$", id="background job"),  # its number depends on the reader's earlier commands
        pytest.param(r"> ?\S+\.(log|txt)\b", id="hidden output"),
    ],
)
def test_commands_can_be_pasted_into_any_shell(pattern: str) -> None:
    lines = sorted(shell_lines())
    assert len(lines) > 150
    assert [(page, line) for page, line in lines if re.search(pattern, line)] == []


def test_pages_name_releases_by_version_and_not_by_commit() -> None:
    """Links to the sources of other projects may contain a commit."""
    commit = re.compile(r"\b(?=\w*\d)(?=\w*[a-f])(?:[0-9a-f]{7}|[0-9a-f]{40})\b")
    pages = {*PAGES, *ROOT.glob("*/*.md")}
    texts = {str(page.relative_to(ROOT)): re.sub(r"https://\S+", "", page.read_text()) for page in pages}
    assert [(page, found) for page, text in texts.items() for found in commit.findall(text)] == []


def test_readme_names_the_present_version() -> None:
    assert re.findall(r"version (\d[\w.]+\w)", (ROOT / "README.md").read_text()) == [__version__]


def readme_code(mark: str, page: Path = ROOT / "README.md") -> str:
    """Return the only Python example of the page that contains `mark`, with free addresses of this machine."""
    blocks = re.findall(r"```python\n(.*?)```", page.read_text(), re.DOTALL)
    (code,) = [block for block in blocks if mark in block]
    for address in sorted(set(re.findall(r"\d+\.\d+\.\d+\.\d+:700\d", code))):
        code = code.replace(f'"{address}"', f'"{free_addresses(1)[0]}"')
    return str(code)


def run_python(code: str, directory: Path) -> str:
    done = subprocess.run(
        [sys.executable, "-c", code],
        cwd=directory,
        env={"PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.slow
def test_three_nodes_of_the_readme_work_and_continue_where_they_stopped(tmp_path: Path) -> None:
    code = readme_code("class Bank")
    assert [run_python(code, tmp_path) for _ in range(2)] == ["500\n", "1000\n"]


@pytest.mark.slow
def test_raft_app_of_the_readme_reports_its_leader_and_keeps_its_state(tmp_path: Path) -> None:
    code = readme_code("class Counter")
    assert [run_python(code, tmp_path) for _ in range(2)] == ["n1 leads\nb'5'\n", "n1 leads\nb'10'\n"]


def test_guide_for_moving_a_django_site_has_the_lines_of_the_readme() -> None:
    blocks = re.findall(r"```python\n.*?```", (DOCS / "move-a-django-site.md").read_text(), re.DOTALL)
    database, _, _, urls = blocks  # the README has the uploads and the cache of a new project
    assert [block for block in (database, urls) if block not in (ROOT / "README.md").read_text()] == []


@pytest.mark.slow
@pytest.mark.parametrize("patched", [False, True], ids=["", "patched"])
def test_structures_page_prints_the_results_in_its_comments(tmp_path: Path, patched: bool) -> None:
    page = (DOCS / "structures.md").read_text()
    blocks = re.findall(r"```python\n(.*?)```", page, re.DOTALL)
    code = "".join(blocks).replace("127.0.0.1:7001", free_addresses(1)[0])
    expected = re.findall(r"print\(.*\) +# (.*)$", code, re.MULTILINE)
    assert len(expected) == code.count("print(") > 5
    first = "from gevent import monkey\nmonkey.patch_all()\n" if patched else ""
    assert run_python(f"{first}{code}store.node.stop()\n", tmp_path).splitlines() == expected


def test_first_page_of_the_manual_has_the_first_example_of_the_readme() -> None:
    (block,) = re.findall(r"```python\n.*?```", (DOCS / "index.md").read_text(), re.DOTALL)
    assert block in (ROOT / "README.md").read_text()


def test_settings_of_the_readme_put_the_models_of_a_new_project_into_geraft(tmp_path: Path) -> None:
    def run(*arguments: str) -> str:
        command = [sys.executable, *arguments]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout

    run("-m", "django", "startproject", "shop", ".")
    with (tmp_path / "shop" / "settings.py").open("a") as settings:
        settings.write(readme_code("# settings.py\nimport os\n"))
        settings.write(f"GERAFT['MEMBERS'] = 'n1={free_addresses(1)[0]}'\n")  # 7001 may belong to a real cluster
    run("manage.py", "migrate")
    code = "print(Permission.objects.filter(codename='add_user').count())"  # the shell imports all models
    assert run("manage.py", "shell", "--verbosity", "0", "--command", code) == "1\n"
    assert sorted(path.name for path in tmp_path.iterdir()) == ["data", "manage.py", "shop"]  # no db.sqlite3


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
    shown = readme_code(mark).removeprefix(f"# {file.name}\n").removeprefix("import os\n")
    example, part = ("\n".join(filter(None, code.splitlines())) for code in (file.read_text(), shown))
    assert len(part) > 100 and part in example
