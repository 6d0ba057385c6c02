"""The examples of docs/data/structures.md."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from manual_pages import run_python

from geraft.testing.ports import free_addresses

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"


@pytest.mark.slow
@pytest.mark.parametrize("patched", [False, True], ids=["", "patched"])
def test_structures_page_prints_the_results_in_its_comments(tmp_path: Path, patched: bool) -> None:
    page = (DOCS / "data/structures.md").read_text()
    blocks = re.findall(r"```python\n(?!# once\.py)(.*?)```", page, re.DOTALL)  # test_cron_recipe.py runs once.py
    code = "".join(blocks).replace("127.0.0.1:7001", free_addresses(1)[0])
    expected = re.findall(r"print\(.*\) +# (.*)$", code, re.MULTILINE)
    assert len(expected) == code.count("print(") > 5
    first = "from gevent import monkey\nmonkey.patch_all()\n" if patched else ""
    assert run_python(f"{first}{code}store.node.stop()\n", tmp_path).splitlines() == expected
