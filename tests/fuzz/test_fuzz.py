"""All decoders reject invalid bytes with the documented errors. `make fuzz` is a longer run."""

from __future__ import annotations

import pytest
from fuzzing import TARGETS, Target, fuzz

from geraft.core import entries
from geraft.pb import geraft_pb2 as pb

pytestmark = pytest.mark.slow

MUTATIONS = {"core": 10, "scenario": 5, "file_store": 20, "sqlite_store": 40, "page_command": 50, "frames": 60}
"""The number of mutations for the targets whose inputs take milliseconds. All others get 200."""


@pytest.mark.parametrize("name", TARGETS)
def test_corpus_and_almost_valid_bytes_are_decoded_or_rejected(name: str) -> None:
    """Some hundred inputs beside the corpus. Four times as many reached no lines that the corpus does not reach."""
    mutations = MUTATIONS.get(name, 200)
    outcome = fuzz(TARGETS[name], seed=1, mutations=mutations)
    assert not outcome.broken, outcome.broken
    assert outcome.runs > mutations
    assert outcome.good, "no example is a good one: the fuzzing begins nowhere"


def test_decoder_with_an_undocumented_error_is_detected() -> None:
    """The input is a valid batch, followed by a term that no store can hold."""

    def careless(data: bytes) -> None:
        record = pb.EntryBatch.FromString(data)
        assert record.term <= entries.INDEX_MAX

    careful = TARGETS["log_record"]
    target = Target("careless", careless, careful.allowed, careful.examples)
    found: set[str] = set()
    for seed in range(1, 61):
        found |= {how.partition(":")[0] for how in fuzz(target, seed, mutations=2000).broken}
        if found >= {"DecodeError", "AssertionError"}:
            return
    pytest.fail(f"only {found} came out")
