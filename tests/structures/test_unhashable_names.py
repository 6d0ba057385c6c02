"""An unhashable name fails with the same text on every node, although the text of Python names the container."""

from __future__ import annotations

import pytest

from geraft.structures import Structures


@pytest.mark.parametrize("is_hashed", [False, True])
def test_deletion_of_an_unhashable_name_has_one_error(is_hashed: bool) -> None:
    state = Structures()
    if is_hashed:
        state.state_hash(True)  # from now on, the state records the names that change
    with pytest.raises(TypeError, match=r"^unhashable type: 'list'$"):
        Structures.delete.run(state, ["name"])
