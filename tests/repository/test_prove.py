"""`make prove` runs all checks that it reports, and any failure makes it fail."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

pytestmark = pytest.mark.extended

ROOT = Path(__file__).resolve().parents[2]

PRETENDER = """
import sys
verb, *rest = sys.argv[1:]
flag = rest.pop() if rest[-1] in ("--quiescent", "--state-checks") else None
options = dict(zip(rest[::2], rest[1::2]))
if verb == "simulate":
    first, last = map(int, options["--seeds"].split(":"))
    kind = flag or options["--nodes"]
    bad = sum(seed == {bad_seed} for seed in range(first, last + 1)) if kind == "{bad_kind}" else 0
    if bad:
        print("seed {bad_seed}: two leaders in term 4")
    print(f"seeds {{last - first + 1}}, violations {{bad}}, simulated 1 s, cpu 1.0 s")
    sys.exit(bool(bad))
bad = options["--seed"] == "{bad_chaos}"
print(f"chaos seed {{options['--seed']}}: {{'FAILED' if bad else 'ok'}}, {{options['--seconds']}} s")
sys.exit(bad)
"""


DIFFERENTIAL_PRETENDER = """
import os, sys
surroundings = " ".join([os.environ.get("LD_PRELOAD", "own library"), os.environ.get("WRAPPED", "own python")])
print(f"sql: seeds 1 to 2, {{surroundings}}, {{' '.join(sys.argv[1:])}}")
sys.exit({bad!r} in surroundings)
"""


def prove(*arguments: str, **environment: str) -> tuple[int, str]:
    """Run the tool; without the differential tests, unless the arguments ask for them."""
    done = subprocess.run(
        [sys.executable, str(ROOT / "tools" / "prove"), "--entries", "0", "--examples", "0", *arguments],
        env={**os.environ, **environment},
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert not done.stderr
    return done.returncode, done.stdout


def pretend(tmp_path: Path, *, bad_seed: int = 0, bad_kind: str = "3", bad_chaos: int = 0) -> str:
    path = tmp_path / "pretender.py"
    path.write_text(PRETENDER.format(bad_seed=bad_seed, bad_kind=bad_kind, bad_chaos=bad_chaos))
    return f"{sys.executable} {path}"


def test_prove_runs_every_seed_once_and_chaos_for_the_requested_time(tmp_path: Path) -> None:
    code, said = prove("--geraft", pretend(tmp_path), "--seeds", "1234", "--chaos-seconds", "250")
    summary = said.partition("\nprove: ok")[2]
    assert code == 0
    assert "seeds 1234 of 1234, violations 0" in summary
    assert all(f"chaos seed {seed}: ok, {seconds} s" in summary for seed, seconds in ((1, 120), (2, 120), (3, 10)))
    assert summary.count("chaos seed") == 3


@pytest.mark.parametrize(("options", "seeds", "chaos_runs"), [((), 400, 1), (("--long", "--seeds", "5"), 5, 5)])
def test_prove_is_short_unless_the_long_run_is_requested(
    tmp_path: Path, options: tuple[str, ...], seeds: int, chaos_runs: int
) -> None:
    code, said = prove("--geraft", pretend(tmp_path), *options)
    summary = said.partition("\nprove: ok")[2]
    assert (code, summary.count("chaos seed")) == (0, chaos_runs)
    assert f"seeds {seeds} of {seeds}," in summary


@pytest.mark.parametrize(
    ("bad", "failed"),
    [
        ({"bad_seed": 435}, "failed: geraft simulate --seeds 401:440 --nodes 3"),
        ({"bad_seed": 77, "bad_kind": "5"}, "failed: geraft simulate --seeds 1:200 --nodes 5"),
        ({"bad_seed": 77, "bad_kind": "--quiescent"}, "failed: geraft simulate --seeds 1:110 --nodes 3 --quiescent"),
        (
            {"bad_seed": 7, "bad_kind": "--state-checks"},
            "failed: geraft simulate --seeds 1:110 --nodes 3 --state-checks",
        ),
        ({"bad_chaos": 2}, "failed: geraft chaos --seconds 30 --seed 2"),
    ],
)
def test_one_failure_fails_prove_and_is_reported(tmp_path: Path, bad: dict[str, Any], failed: str) -> None:
    code, said = prove("--geraft", pretend(tmp_path, **bad), "--seeds", "1100", "--chaos-seconds", "150")
    summary = said.partition("\nprove: FAILED")[2]
    assert code == 1
    assert failed in summary
    assert "bad_seed" not in bad or "two leaders in term 4" in said


def test_part_that_can_not_run_fails_prove(tmp_path: Path) -> None:
    code, said = prove("--geraft", f"{sys.executable} {tmp_path}/nowhere.py", "--seeds", "3", "--chaos-seconds", "10")
    assert code == 1
    assert "prove: FAILED" in said and "failed: geraft simulate" in said and "failed: geraft chaos" in said


def test_prove_parses_the_output_of_the_simulator() -> None:
    geraft = f"{sys.executable} -m geraft"
    code, said = prove("--geraft", geraft, "--seeds", "10", "--chaos-seconds", "0", "--jobs", "2")
    assert code == 0, said
    assert "seeds 10 of 10, violations 0" in said


def prove_differential(tmp_path: Path, bad: str, *sizes: str) -> tuple[int, str]:
    """Run a pretended differential test that fails where its surroundings have the words `bad`."""
    program, python = tmp_path / "differential.py", tmp_path / "python"
    program.write_text(DIFFERENTIAL_PRETENDER.format(bad=bad))
    python.write_text(f'#!/bin/sh\nWRAPPED="newer python" exec {sys.executable} "$@"\n')
    python.chmod(0o755)
    options = "--seeds", "0", "--chaos-seconds", "0", "--entries", "400", "--differential", str(program)
    return prove(*options, *sizes, NEWER_PYTHON=str(python), NEWER_SQLITE="libm.so.6")


@pytest.mark.linux
def test_prove_runs_the_differential_tests_also_with_the_newer_sqlite_and_python(tmp_path: Path) -> None:
    code, said = prove_differential(tmp_path, "nowhere", "--long")
    assert code == 0
    assert said.partition("\nprove: ok")[2].splitlines()[1:] == [
        "  differential: sql: seeds 1 to 2, own library own python, --entries 400",
        "  differential: sql: seeds 1 to 2, libm.so.6 own python, sql --entries 100",
        "  differential: sql: seeds 1 to 2, libm.so.6 newer python, --entries 100",
        "  differential: sql: seeds 1 to 2, libm.so.6 newer python, --entries 100 --level 3"
        f" --other-python {sys.executable}",
    ]


@pytest.mark.linux
def test_short_run_of_prove_has_short_logs_in_each_pass(tmp_path: Path) -> None:
    code, said = prove_differential(tmp_path, "nowhere")
    assert (code, said.partition("\nprove: ok")[2].count(" --length 400\n")) == (0, 4)


@pytest.mark.linux
@pytest.mark.parametrize("bad", ["own library", "libm.so.6 own python", "newer python"])
def test_a_difference_in_any_surroundings_fails_prove(tmp_path: Path, bad: str) -> None:
    code, said = prove_differential(tmp_path, bad)
    assert code == 1
    assert said.partition("\nprove: FAILED")[2].count("  failed: ") == (2 if bad == "newer python" else 1)


def test_prove_parses_the_output_of_the_differential_tests(tmp_path: Path) -> None:
    program = tmp_path / "short.py"
    program.write_text(
        "import runpy, sys\n"
        "sys.argv[1:] = ['kv', '--level', '1', '--length', '100']\n"
        f"runpy.run_path({str(ROOT / 'tests' / 'differential')!r}, run_name='__main__')\n"
    )
    options = "--seeds", "0", "--chaos-seconds", "0", "--entries", "1", "--differential", str(program)
    code, said = prove(*options, NEWER_PYTHON="", NEWER_SQLITE="")
    assert code == 0, said
    assert "differential: kv: seeds 1 to 1, entries 103, logs with differences 0" in said


@pytest.mark.parametrize("bad_seed", [0, 2])
def test_prove_compares_databases_with_one_seed_for_each_process(tmp_path: Path, bad_seed: int) -> None:
    program = tmp_path / "against.py"
    program.write_text(
        "import sys\n"
        "_, examples, _, seed = sys.argv[1:]\n"
        f"if seed == '{bad_seed}': sys.exit('other rows')\n"
        "print(f'geraft.db: seed {seed}, examples {examples}')\n"
    )
    code, said = prove("--seeds", "0", "--chaos-seconds", "0", "--examples", "2100", "--against-sqlite3", str(program))
    assert (code, "other rows" in said) == (bool(bad_seed), bool(bad_seed))
    assert said.partition("\nprove: ")[2].splitlines()[1:] == [
        "  geraft.db: seed 1, examples 1000",
        "  geraft.db: seed 2, FAILED" if bad_seed else "  geraft.db: seed 2, examples 1000",
        "  geraft.db: seed 3, examples 100",
        *([f"  failed: {sys.executable} {program} --examples 1000 --seed 2"] if bad_seed else []),
    ]


def test_prove_parses_the_output_of_the_comparison_with_sqlite3() -> None:
    code, said = prove("--seeds", "0", "--chaos-seconds", "0", "--examples", "1")
    assert code == 0, said
    assert "geraft.db: seed 1, examples 1, steps " in said
