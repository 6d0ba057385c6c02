"""ObjectApp changes its parts only through the methods of those parts."""

from __future__ import annotations

import ast
import inspect

from geraft.objects import app


def foreign_assignments(source: str) -> list[str]:
    """Return the attributes and items of anything but `self` that the source assigns or deletes."""
    return [
        ast.unparse(node)
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Attribute | ast.Subscript)
        and not isinstance(node.ctx, ast.Load)
        and ast.unparse(node.value) != "self"
    ]


def test_app_assigns_no_field_of_a_part() -> None:
    assert foreign_assignments(inspect.getsource(app)) == []


def test_every_form_of_assignment_is_detected() -> None:
    source = "self.own = part.read; self.part.a = 1; part.b += 1; local, part.c[0] = 1, 2; del part.d"
    assert sorted(foreign_assignments(source)) == ["part.b", "part.c[0]", "part.d", "self.part.a"]
