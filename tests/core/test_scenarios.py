"""Each scenario in tests/scenarios/*.txt must print its recorded output. `pytest --rewrite` records it again."""

from __future__ import annotations

from pathlib import Path

import pytest
from scenario_runner import ScenarioError, ScenarioRunner, replay

FOLDER = Path(__file__).parent.parent / "scenarios"


@pytest.mark.parametrize("path", sorted(FOLDER.glob("*.txt")), ids=lambda path: path.stem)
def test_scenario(path: Path, request: pytest.FixtureRequest) -> None:
    text = path.read_text()
    happened = replay(text)
    if request.config.getoption("--rewrite"):
        path.write_text(happened)
    else:
        assert happened.splitlines() == text.splitlines()


def test_scenario_with_another_outcome_fails() -> None:
    text = "cluster 1\nrun 0.3s\n----\n1 leads, of course\n"
    assert "1 candidate -> leader term=2" in replay(text)
    assert replay(text) != text
    assert replay(replay(text)) == replay(text)


def test_an_unknown_command_is_an_error() -> None:
    with pytest.raises(ScenarioError, match="no command is called 'dance'"):
        replay("dance 1\n")


def test_every_command_is_in_the_readme() -> None:
    readme = (FOLDER / "README.md").read_text()
    for name in vars(ScenarioRunner):
        if name.startswith("do_"):
            assert f"`{name.removeprefix('do_')}" in readme, f"the scenario command {name} is not in its README"
