"""Search for seeds that find the mutations of test_found_mutations.py, and write found_by.json: a few minutes.

--all: include mutations that only many seeds find, another ten minutes. A seed in the file is kept if it still works;
with --quickest only if no other one is faster. That takes a quarter of an hour, and makes each run of the tests
shorter.
"""

from __future__ import annotations

import json
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent / "helpers"))

from test_found_mutations import FOUND_BY, FOUND_BY_MANY_SEEDS, MUTATIONS, all_campaigns, campaigns, jobs_of

SEARCH_SECONDS = 10.0
"""CPU time for each mutation, with --quickest."""


def main() -> None:
    search_seconds = SEARCH_SECONDS if "--quickest" in sys.argv else 0.0
    with tempfile.TemporaryDirectory() as directory:
        outcome = all_campaigns(Path(directory), search_seconds)
        if "--all" in sys.argv:
            outcome |= campaigns(Path(directory), jobs_of(FOUND_BY_MANY_SEEDS), search_seconds)
    seeds: dict[str, int | None] = json.loads(FOUND_BY.read_text())
    seeds |= {name: seed for name, (seed, _) in outcome.items()}
    known = {name: seed for name, seed in sorted(seeds.items()) if name in MUTATIONS and seed is not None}
    FOUND_BY.write_text(json.dumps(known, indent=1) + "\n")
    for name, (seed, reason) in outcome.items():
        if seed is None:
            print(f"not found: {name}. {reason}")


if __name__ == "__main__":
    main()
