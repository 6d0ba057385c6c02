"""All mutations of the core, each with the tests that must fail: the proof that these tests detect broken rules.

The mutations of a topic are in TOPIC_mutations.py, and their tests in test_TOPIC_rules.py or test_read_leases.py. A
mutation may also name tests of other topics. test_mutations.py applies each one in a fork and runs its tests there.
`old` must occur exactly once in its file, so update it when that line of the core changes.
"""

from __future__ import annotations

from importlib import import_module
from pathlib import Path

MODULES = sorted({path.stem for path in Path(__file__).parent.glob("*_mutations.py")} - {"test_mutations"})
MUTATIONS = tuple(mutation for module in MODULES for mutation in import_module(module).MUTATIONS)
