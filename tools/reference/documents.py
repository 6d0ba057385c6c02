"""Composes the Markdown files of the reference. docs/reference/contents.toml selects and orders their names."""

from __future__ import annotations

import ast
import tomllib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

from .listings import listing_blocks
from .prose import anchor, markdown, without_map_of_files, wrap
from .settings import without_settings
from .sources import ROOT, Definition, declaration, definition_of, find, load, source_files

DIRECTORY = ROOT / "docs" / "reference"
NOTICE = """`make reference` generates this file from the source code and from `docs/reference/contents.toml`. To change
the text, edit those sources."""
LINK_TO_INDEX = "The [index of the reference](index.md) lists the other pages, and explains the terms."
SIGNATURE_WIDTH = 100
METHODS_WITHOUT_LIST_MAX = 5
SHOWN_DECORATORS = {"abstractmethod", "classmethod", "staticmethod", "contextmanager", "pytest.fixture"}


@dataclass
class Section:
    """A section of a file. contents.toml describes the fields."""

    title: str
    text: str = ""
    module: str = ""
    names: list[str] | None = None

    def paths(self, omitted: Omitted) -> list[str]:
        paths = []
        for name in [f"{self.module}.*"] if self.names is None else self.names:
            module = name.removesuffix(".*")
            paths += [name] if module == name else [f"{module}.{each}" for each in load(module).public_names()]
        return [path for path in paths if path not in omitted.paths]


class Omitted:
    """The table [omitted] of contents.toml. Raises LookupError if it lists a name that does not exist."""

    def __init__(self, names_by_owner: dict[str, list[str]]) -> None:
        self.paths = {f"{owner}.{name}" for owner, names in names_by_owner.items() for name in names}
        self.members: dict[Definition, list[str]] = {}
        for owner, names in names_by_owner.items():
            if owner in source_files():
                missing = [name for name in names if not load(owner).find(name)]
            else:
                definition = definition_of(owner)
                self.members[definition] = names
                missing = [name for name in names if not any(name in each.members for each in definition.ancestry)]
            if missing:
                raise LookupError(f"docs/reference/contents.toml omits {missing}, which {owner} does not define")


def kind_of(path: str) -> str:
    definition = definition_of(path)
    if isinstance(definition.node, ast.ClassDef):
        return "class"
    if definition.is_function:
        return "function"
    if path.startswith("geraft.signals."):
        return "signal"
    return "constant" if definition.name.isupper() else "variable" if definition.name.islower() else "type"


def heading_of(path: str) -> str:
    """The kind distinguishes the anchors of names that differ only in case, such as Tracer and tracer."""
    return f"{kind_of(path)} `{path}`"


def signature(definition: Definition) -> str:
    """Return a code block that shows how to call a function or class."""
    parameters = definition.parameters()
    returns = definition.annotation and f" -> {definition.annotation}"
    text = f"{definition.name}({', '.join(parameters)}){returns}"
    if len(text) > SIGNATURE_WIDTH:
        text = "\n".join([f"{definition.name}(", *(f"    {each}," for each in parameters), f"){returns}"])
    decorators = "".join(f"@{each}\n" for each in definition.decorators if each in SHOWN_DECORATORS)
    return f"```python\n{decorators}{text}\n```"


def attribute(member: Definition, doc: str, *, is_field: bool) -> str:
    """Return the list item of a field, property or other attribute."""
    details = [f"`{member.annotation}`"] if member.annotation else []
    if member.default not in ("", "..."):
        details.append(f"{'default' if is_field else 'value'} `{member.default}`")
    return markdown(doc, label=f"**`{member.name}`**" + (f" ({', '.join(details)})" if details else ""))


@dataclass
class Document:
    """One file of the reference."""

    name: str
    homes: dict[Definition, tuple[str, str]]
    """The file and the import path under which each definition is described."""
    omitted: Omitted
    opaque: list[str]
    notes: dict[str, str]
    with_settings: set[Definition]
    """The definitions whose settings are described in settings.md, and therefore not here."""
    method_headings: dict[Definition, str] = field(default_factory=dict)
    """The heading of each method that this file has described. Further classes that inherit the method link to it."""

    def link(self, definition: Definition) -> str:
        file, path = self.homes[definition]
        return f"[`{definition.name}`]({'' if file == self.name else file}{anchor(heading_of(path))})"

    def blocks(self, title: str, text: str, sections: list[Section]) -> Iterator[str]:
        yield from (f"# API: {title}", wrap(f"{text} {LINK_TO_INDEX}"), wrap(NOTICE), "## Contents")
        yield "\n".join(map(self.contents_item, sections))
        for section in sections:
            yield f"## {section.title}"
            yield from map(wrap, section.text.split("\n\n"))
            if section.module:
                yield markdown(without_map_of_files(load(section.module).doc))
            for path in section.paths(self.omitted):
                yield f"### {heading_of(path)}"
                yield from self.describe(path)

    def contents_item(self, section: Section) -> str:
        links = ", ".join(self.link(definition_of(path)) for path in section.paths(self.omitted))
        return wrap(f"**[{section.title}]({anchor(section.title)})**" + (links and f": {links}"), "- ")

    def describe(self, path: str) -> Iterator[str]:
        definition, kind = definition_of(path), kind_of(path)
        if self.homes[definition] != (self.name, path):
            module = self.homes[definition][1].rpartition(".")[0]
            yield wrap(f"The same {kind} as {self.link(definition)} in `{module}`.")
            return
        yield wrap(self.notes.get(path, ""))
        if kind == "function" or definition.parameters():
            yield signature(definition)
        elif kind not in ("class", "signal"):
            yield f"```python\n{declaration(definition.name, definition.annotation, definition.default)}\n```"
        if bases := dict.fromkeys(self.public_bases(definition)):
            yield wrap(f"Subclass of {', '.join(bases)}.")
        doc = without_settings(definition.doc) if definition in self.with_settings else definition.doc
        yield markdown(doc, definition.members)
        if path.startswith("geraft.errors."):
            links = [self.link(each) for each in self.homes if definition in each.bases.values()]
            yield wrap(f"Subclasses: {', '.join(links)}.") if links else ""
        if (init := definition.members.get("__init__")) and init.doc:
            yield markdown(f"Constructor: {init.doc}")
        yield from self.describe_members(definition)

    def public_bases(self, definition: Definition) -> Iterator[str]:
        """Yield the bases of a class. A base that the reference lacks is replaced by its own bases."""
        for name, base in definition.bases.items():
            if base:
                yield from [self.link(base)] if base in self.homes else self.public_bases(base)
            elif name not in ("ABC", "Generic"):
                yield f"`{name}`"

    def members(self, definition: Definition) -> dict[str, tuple[Definition, str]]:
        """Return each documented member of a class with its docstring. Both may be inherited."""
        if definition.name in self.opaque:
            return {}
        found: dict[str, tuple[Definition, str]] = {}
        for owner in (each for each in reversed(definition.ancestry) if each.name not in self.opaque):
            for name, member in owner.members.items():
                found[name] = member, member.doc or (found[name][1] if name in found else "")
        omitted = {name for each in definition.ancestry for name in self.omitted.members.get(each, [])}
        if definition in self.with_settings:
            omitted |= definition.fields.keys()
        is_enum = any(base.endswith("Enum") for base in definition.bases)
        return {
            name: (member, doc)
            for name, (member, doc) in found.items()
            if member.is_public and name not in omitted
            if doc or name in definition.fields or (is_enum and member.value)
        }

    def describe_members(self, definition: Definition) -> Iterator[str]:
        members = self.members(definition)
        for base in reversed(definition.ancestry[1:]):
            of_base = self.members(base) if base in self.homes else {}
            same = sorted(name for name in members.keys() & of_base if facts(*members[name]) == facts(*of_base[name]))
            if same:
                yield wrap(f"See {self.link(base)} for {', '.join(f'`{name}`' for name in same)}.")
                members = {name: each for name, each in members.items() if name not in same}
        attributes = [
            attribute(member, doc, is_field=name in definition.fields)
            for name, (member, doc) in members.items()
            if not member.is_function and (doc or name not in definition.fields)  # the signature shows all fields
        ]
        if attributes:
            yield from ("Attributes:", "\n".join(attributes))
        methods = [members[name] for name in sorted(members) if members[name][0].is_function]
        new = {method: doc for method, doc in methods if method not in self.method_headings}
        self.method_headings |= {method: f"`{definition.name}.{method.name}`" for method in new}
        if len(methods) > min(len(new), METHODS_WITHOUT_LIST_MAX):
            links = [f"[`{method.name}`]({anchor(self.method_headings[method])})" for method, _ in methods]
            yield wrap(f"Methods: {', '.join(links)}.")
        for method, doc in new.items():
            yield from (f"#### {self.method_headings[method]}", signature(method), markdown(doc))


def facts(member: Definition, doc: str) -> tuple[object, ...]:
    """Return the properties in which a member must differ from that of a base class to be described again."""
    return doc, member.parameters(), member.default


def index(introduction: str, titles: dict[str, str]) -> str:
    """Return the first page of the reference. `titles` has the title of each other file by its name."""
    links = "\n".join(f"- [{title}]({name})" for name, title in titles.items())
    return "\n\n".join(["# Index of the reference", *map(wrap, introduction.split("\n\n")), links, wrap(NOTICE)]) + "\n"


def joined(blocks: Iterable[str]) -> str:
    return "\n\n".join(filter(None, blocks)) + "\n"


def generate() -> dict[str, str]:
    """Return the text of each file by its name."""
    contents = tomllib.loads((DIRECTORY / "contents.toml").read_text(encoding="utf-8"))
    sections = {file["name"]: [Section(**each) for each in file["section"]] for file in contents["file"]}
    omitted = Omitted(contents["omitted"])
    homes: dict[Definition, tuple[str, str]] = {}
    for name, of_file in sections.items():
        for path in (path for section in of_file for path in section.paths(omitted)):
            homes.setdefault(definition_of(path), (name, path))
    titles = {file["name"]: file["title"] for file in contents["listing"]}
    titles |= {file["name"]: f"API: {file['title']}" for file in contents["file"]}
    texts = {"index.md": index(contents["introduction"], titles)}
    texts |= {file["name"]: joined(listing_blocks(file, NOTICE)) for file in contents["listing"]}
    parts = [part for file in contents["listing"] for part in file.get("section", [])]
    with_settings = {found for part in parts for source in part.get("sources", []) if (found := find(source))}
    for file in contents["file"]:
        document = Document(file["name"], homes, omitted, contents["opaque"], contents["notes"], with_settings)
        texts[document.name] = joined(document.blocks(file["title"], file["text"], sections[document.name]))
    return texts
