"""Each mutation in page_mutations.py makes the tests fail that it names, and every test of a rule has a mutation."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from broken_package import ROOT, Mutation, noticed_by
from page_mutations import MUTATIONS

TESTS = Path(__file__).resolve().with_name("test_page_rules.py")


def test_every_mutation_applies_and_every_rule_has_one() -> None:
    sources = {mutation.file: (ROOT / "geraft/pages" / mutation.file).read_text() for mutation in MUTATIONS}
    assert [mutation.name for mutation in MUTATIONS if sources[mutation.file].count(mutation.old) != 1] == []
    names = set(re.findall(r"^def (test_\w+)", TESTS.read_text(), re.MULTILINE))
    assert names == {name for mutation in MUTATIONS for name in mutation.tests}


@pytest.fixture(scope="module")
def failed(tmp_path_factory: pytest.TempPathFactory) -> dict[str, set[str] | str]:
    """By mutation: the tests that failed, or another error."""
    return noticed_by(MUTATIONS, "pages/", TESTS, tmp_path_factory.mktemp("pages"))


@pytest.mark.slow
@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.name.replace(" ", "-"))
def test_broken_rule_of_databases_is_detected(mutation: Mutation, failed: dict[str, set[str] | str]) -> None:
    assert failed[mutation.name] == set(mutation.tests)
