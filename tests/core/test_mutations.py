"""Each mutation of the core fails the tests that it names, and each test of a rule has a mutation."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from broken_package import Mutation, noticed_by
from mutations import MUTATIONS

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parent.parent.parent
RULE_FILES = (*sorted(ROOT.glob("tests/core/test_*_rules.py")), ROOT / "tests" / "core" / "test_read_leases.py")


def rule_tests_in(file: Path) -> set[str]:
    return set(re.findall(r"^def (test_rule_\w+)", file.read_text(), re.MULTILINE))


def rule_tests() -> set[str]:
    return {name for file in RULE_FILES for name in rule_tests_in(file)}


def test_every_mutation_fits_the_core_and_names_tests_that_exist() -> None:
    for mutation in MUTATIONS:
        source = (ROOT / "geraft" / "core" / mutation.file).read_text()
        assert source.count(mutation.old) == 1, mutation.name
        assert set(mutation.tests) <= rule_tests(), mutation.name
    assert len({mutation.name for mutation in MUTATIONS}) == len(MUTATIONS)
    assert sum(len(rule_tests_in(file)) for file in RULE_FILES) == len(rule_tests()), "two tests share a name"


def test_every_test_of_a_rule_is_proved_by_a_mutation() -> None:
    proved = {name for mutation in MUTATIONS for name in mutation.tests}
    by_shape = {"test_rule_02_every_message_names_its_sender_its_store_and_its_term"}  # a mutation would not import
    assert rule_tests() - proved == by_shape


@pytest.fixture(scope="module")
def failed(tmp_path_factory: pytest.TempPathFactory) -> dict[str, set[str] | str]:
    """By mutation: the tests that failed, or another error."""
    files = {name: file for file in RULE_FILES for name in rule_tests_in(file)}
    return noticed_by(MUTATIONS, "core/", files, tmp_path_factory.mktemp("core"))


@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.name.replace(" ", "-"))
def test_a_broken_core_is_noticed(mutation: Mutation, failed: dict[str, set[str] | str]) -> None:
    assert failed[mutation.name] == set(mutation.tests)
