"""The modules, classes, functions and variables of geraft and its plugins, as their source files define them."""

from __future__ import annotations

import ast
import inspect
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache, cached_property
from itertools import pairwise
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
SOURCES = ("geraft/**/*.py", "geraft_*/**/*.py", "geraft_*.py")
"""The source files below the root, and below the directory of each plugin."""


class Module:
    """A parsed source file."""

    def __init__(self, path: Path) -> None:
        source = path.read_bytes()
        tree = ast.parse(source)
        self.lines = source.splitlines()
        self.doc = ast.get_docstring(tree) or ""
        self.definitions = definitions_in(tree.body, self)
        self.imports = {
            alias.asname or alias.name: f"{node.module}.{alias.name}"
            for node in statements(tree.body)
            if isinstance(node, ast.ImportFrom)
            for alias in node.names
        }

    def find(self, name: str) -> Definition | None:
        """Return the definition of a global name, or None if it is outside geraft."""
        return self.definitions.get(name) or (find(self.imports[name]) if name in self.imports else None)

    def public_names(self) -> list[str]:
        """Return `__all__`, or else the public names that have a docstring or are records."""
        if (exported := self.definitions.get("__all__")) and exported.value:
            return list(ast.literal_eval(exported.value))
        return [name for name, each in self.definitions.items() if each.is_public and (each.doc or each.is_record)]

    def show_value(self, node: ast.expr) -> str:
        """Return the source of a value, or "..." if it has several lines. A named literal is shown as the literal."""
        named = self.find(node.id) if isinstance(node, ast.Name) else None
        match named and named.value:
            case (ast.Constant() | ast.BinOp() as value) | ast.Call(ast.Name("DefaultSeconds"), [value]) if named:
                return named.module.show_value(value)
        match node:
            case ast.Attribute(ast.Call(ast.Name(name), [], []), field) if record := self.find(name):
                return record.fields[field].default  # as in TimeLimits().call_seconds
        if node.lineno != node.end_lineno:
            return "..."
        return self.lines[node.lineno - 1][node.col_offset : node.end_col_offset].decode()


@dataclass(eq=False)
class Definition:
    """A class, a function or an assignment, with its own docstring."""

    name: str
    module: Module
    node: ast.ClassDef | ast.FunctionDef | ast.Assign | ast.AnnAssign
    doc: str

    @property
    def is_public(self) -> bool:
        return self.name.isidentifier() and not self.name.startswith("_")

    @property
    def decorators(self) -> list[str]:
        return [ast.unparse(each) for each in getattr(self.node, "decorator_list", [])]

    @property
    def is_function(self) -> bool:
        return isinstance(self.node, ast.FunctionDef) and not any(each.endswith("property") for each in self.decorators)

    @property
    def is_record(self) -> bool:
        """Whether this is a class whose fields are the arguments of its constructor."""
        return "NamedTuple" in self.bases or any("dataclass" in each for each in self.decorators)

    @property
    def annotation(self) -> str:
        """The type of a variable, or the return type of a function."""
        node = getattr(self.node, "annotation", None) or getattr(self.node, "returns", None)
        match self.value:
            case ast.Call(func=ast.Name("cast"), args=[kind, _]):
                node = kind
        return ast.unparse(node).removeprefix("late.") if node else ""  # geraft_django.late only delays imports

    @property
    def value(self) -> ast.expr | None:
        """The value that is assigned to a variable of a module or class."""
        match self.node:
            case ast.Assign(targets=[ast.Name()]) | ast.AnnAssign(target=ast.Name()):
                return self.node.value
        return None

    @property
    def default(self) -> str:
        """The source of `value`, without a call that only declares a field. Empty if there is no value."""
        match self.value:
            case ast.Call(func=ast.Name("field"), keywords=keywords):
                given = {each.arg: self.module.show_value(each.value) for each in keywords}
                return f"{given['default_factory']}()" if "default_factory" in given else given.get("default", "")
            case ast.Call(func=ast.Name("cast")):  # a proxy, for which only the type matters
                return ""
            case ast.Call(func=ast.Name("_fixed" | "_tunable"), args=[value]):  # the fields of Config
                return self.module.show_value(value)
        return self.module.show_value(self.value) if self.value else ""

    @cached_property
    def bases(self) -> dict[str, Definition | None]:
        names = [ast.unparse(base).partition("[")[0] for base in getattr(self.node, "bases", [])]
        return {name: self.module.find(name) for name in names}

    @cached_property
    def ancestry(self) -> list[Definition]:
        """This class and its ancestors within geraft. Each class precedes its bases."""
        found = [self, *(each for base in self.bases.values() if base for each in base.ancestry)]
        return [each for index, each in enumerate(found) if each not in found[index + 1 :]]

    @cached_property
    def members(self) -> dict[str, Definition]:
        """The definitions in the body of a class, and the documented attributes that its `__init__` assigns."""
        found = definitions_in(self.node.body, self.module) if isinstance(self.node, ast.ClassDef) else {}
        if (init := found.get("__init__")) and isinstance(init.node, ast.FunctionDef):
            found |= {name: each for name, each in definitions_in(init.node.body, self.module).items() if each.doc}
        return found

    @cached_property
    def fields(self) -> dict[str, Definition]:
        """The public fields of a record."""
        return {
            name: each
            for owner in reversed(self.ancestry)
            for name, each in owner.members.items()
            if owner.is_record and isinstance(each.node, ast.AnnAssign)
            if each.is_public and not each.annotation.startswith("ClassVar")
        }

    @property
    def constructor(self) -> Definition | None:
        """The `__init__` of a class, which may be inherited."""
        return next((each.members["__init__"] for each in self.ancestry if "__init__" in each.members), None)

    def parameters(self) -> list[str]:
        """Return the parameters of a function or of a class's constructor, without `self` and `cls`."""
        if isinstance(self.node, ast.FunctionDef):
            shown = parameters_in(self.node.args, self.module)
            if shown and shown[0].partition(":")[0] in ("self", "cls"):
                del shown[0]
            return shown[1:] if shown[:1] == ["/"] else shown
        if self.constructor:
            return self.constructor.parameters()
        star = ["*"] if any("kw_only=True" in each for each in self.decorators) else []
        fields = [each for each in self.fields.values() if "init=False" not in ast.unparse(each.node)]
        return star + [declaration(each.name, each.annotation, each.default) for each in fields]


def declaration(name: str, annotation: str, default: str) -> str:
    return name + (annotation and f": {annotation}") + (default and f" = {default}")


def parameters_in(arguments: ast.arguments, module: Module) -> list[str]:
    positional = arguments.posonlyargs + arguments.args
    defaults = dict(zip(arguments.kwonlyargs, arguments.kw_defaults, strict=True))
    defaults.update(zip(reversed(positional), reversed(arguments.defaults), strict=False))

    def show(argument: ast.arg) -> str:
        annotation = ast.unparse(argument.annotation) if argument.annotation else ""
        default = defaults.get(argument)
        return declaration(argument.arg, annotation, module.show_value(default) if default else "")

    shown = [show(each) for each in positional]
    if arguments.posonlyargs:
        shown.insert(len(arguments.posonlyargs), "/")
    if arguments.vararg or arguments.kwonlyargs:
        shown.append(f"*{show(arguments.vararg)}" if arguments.vararg else "*")
    shown += [show(each) for each in arguments.kwonlyargs if not each.arg.startswith("_")]
    if arguments.kwarg:
        shown.append(f"**{show(arguments.kwarg)}")
    return shown


def statements(body: list[ast.stmt]) -> Iterator[ast.stmt]:
    """Yield the statements of a block, including those below an `if`."""
    for node in body:
        yield from statements(node.body + node.orelse) if isinstance(node, ast.If) else [node]


def definitions_in(body: list[ast.stmt], module: Module) -> dict[str, Definition]:
    """Return the definitions of a block. Of several with one name, the documented one counts, or else the last."""
    found: dict[str, Definition] = {}
    for node, following in pairwise([*statements(body), None]):
        match node:
            case ast.ClassDef(name=name) | ast.FunctionDef(name=name):
                doc = ast.get_docstring(node) or ""
            case ast.Assign(targets=[target]) | ast.AnnAssign(target=target):
                name, doc = ast.unparse(target).removeprefix("self."), docstring_of_variable(node.value, following)
            case _:
                continue
        definition = Definition(name, module, node, doc)
        if f"{name}.setter" not in definition.decorators and not (name in found and found[name].doc):
            found[name] = definition
    return found


def docstring_of_variable(value: ast.expr | None, following: ast.stmt | None) -> str:
    """Return the description of a signal, or the string that follows the assignment of any other variable."""
    match value, following:
        case ast.Call(func=ast.Name("_signal"), args=[_, ast.Constant(str(text))]), _:
            return text
        case _, ast.Expr(ast.Constant(str(text))):
            return inspect.cleandoc(text)
    return ""


@cache
def source_files() -> dict[str, Path]:
    """Return the file of each module. Asking the file system would confuse geraft.Config and geraft.config on macOS."""
    return {
        ".".join(path.relative_to(top).with_suffix("").parts).removesuffix(".__init__"): path
        for top in (ROOT, *ROOT.glob("plugins/*/"))
        for pattern in SOURCES
        for path in top.glob(pattern)
    }


@cache
def load(module: str) -> Module:
    return Module(source_files()[module])


def find(path: str) -> Definition | None:
    """Return the definition behind a name such as geraft.Client, or None if geraft has no such definition."""
    module, _, name = path.rpartition(".")
    return load(module).find(name) if module in source_files() else None


def definition_of(path: str) -> Definition:
    if not (definition := find(path)):
        raise LookupError(f"docs/reference/contents.toml selects {path}, but geraft does not define it")
    return definition


def docstring_of(path: str) -> str:
    """Return the docstring of a module or of a definition."""
    return load(path).doc if path in source_files() else definition_of(path).doc


def literal(path: str) -> Any:
    """Return the value of a constant that consists only of literals."""
    return ast.literal_eval(definition_of(path).value or "None")
