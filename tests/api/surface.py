"""Conversion of rustdoc's JSON into lines, each one fact about the public API that a program can depend on.

A compatible change only adds lines. That is why an exhaustive type has one line with all its fields or variants, and why
`const` and `dyn` compatibility have lines of their own.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Any

Json = Any

# Unstable or compiler-internal traits, which no program can name.
INTERNAL_TRAITS = {"Freeze", "StructuralPartialEq", "TrivialClone", "UnsafeUnpin"}
STANDARD_CRATES = {"alloc", "core", "std"}
TYPE_KINDS = {"struct", "enum", "trait", "type_alias"}
DECLARATION = re.compile(r"(?:mod|struct|enum|trait|type|const|static|macro|(?:async )?fn) (\w+(?:::\w+)*)")


def tagged(value: Json) -> tuple[str, Json]:
    """Splits one of serde's externally tagged enums into its tag and its content."""
    return (value, None) if isinstance(value, str) else next(iter(value.items()))


def bracketed(parts: Iterable[str]) -> str:
    text = ", ".join(parts)
    return f"<{text}>" if text else ""


def paths_in(lines: Iterable[str]) -> set[str]:
    """Returns the paths under which recorded lines declare their items."""
    return {found[1] for found in map(DECLARATION.match, lines) if found}


class Surface:
    """The visible API of one crate. An item with several paths is described under the one in `recorded_paths`, if any."""

    def __init__(self, crate: Json, recorded_paths: set[str]) -> None:
        self.crate = crate
        self.paths: dict[int, list[str]] = defaultdict(list)
        self.walk(crate["root"], self.item(crate["root"])["name"], ())
        for paths in self.paths.values():
            paths.sort(key=lambda path: (path not in recorded_paths, path.count("::"), path))

    def item(self, number: int) -> Json:
        return self.crate["index"][str(number)]

    def is_visible(self, item: Json) -> bool:
        # rustdoc's own filter would also drop a type that is re-exported from a hidden module.
        return {"other": "#[doc(hidden)]"} not in item["attrs"]

    def walk(self, number: int, path: str, parents: tuple[int, ...]) -> None:
        if not self.is_visible(self.item(number)):
            return
        kind, inner = tagged(self.item(number)["inner"])
        self.paths[number].append(path)
        if kind == "module" and number not in parents:
            for name, child in self.exports(inner):
                self.walk(child, f"{path}::{name}", (*parents, number))

    def exports(self, module: Json) -> Iterator[tuple[str, int]]:
        for number in module["items"]:
            item = self.item(number)
            kind, inner = tagged(item["inner"])
            if item["visibility"] != "public" or not self.is_visible(item):
                continue
            if kind != "use":
                yield item["name"], number
            elif str(inner["id"]) not in self.crate["index"]:
                # A re-export from another crate: only its name is compared.
                yield inner["name"], number
            elif inner["is_glob"]:
                yield from self.exports(self.item(inner["id"])["inner"]["module"])
            else:
                yield inner["name"], inner["id"]

    def types(self) -> set[str]:
        """Returns the path of each struct, enum, trait and type alias."""
        return {paths[0] for number, paths in self.paths.items() if tagged(self.item(number)["inner"])[0] in TYPE_KINDS}

    def lines(self) -> set[str]:
        lines: set[str] = set()
        for number, (path, *others) in self.paths.items():
            lines.update(self.describe(self.item(number), path))
            lines.update(f"use {other} = {path}" for other in others)
        # A signature with a private or hidden type is not public API.
        return {line for line in lines if "{private}" not in line}

    def describe(self, item: Json, path: str) -> Iterator[str]:
        if not self.is_visible(item):
            return
        kind, inner = tagged(item["inner"])
        is_exhaustive = "non_exhaustive" not in item["attrs"]
        match kind:
            case "module":
                yield f"mod {path}"
            case "use":
                yield f"use {path} = {inner['source']}"
            case "struct":
                yield f"struct {path}{self.generics(inner['generics'])}"
                yield from self.fields(inner["kind"], path, is_exhaustive)
                yield from self.impls(inner["impls"], path)
            case "enum":
                yield f"enum {path}{self.generics(inner['generics'])}"
                variants = [self.item(number) for number in inner["variants"]]
                if is_exhaustive and not inner["has_stripped_variants"]:
                    yield f"exhaustive {path} {{ {', '.join(sorted(variant['name'] for variant in variants))} }}"
                for variant in variants:
                    yield from self.describe(variant, f"{path}::{variant['name']}")
                yield from self.impls(inner["impls"], path)
            case "variant":
                yield f"variant {path}"
                yield from self.fields(inner["kind"], path, is_exhaustive)
            case "trait":
                yield from self.trait(inner, path)
            case "function":
                yield self.function(inner, path)
                if inner["header"]["is_const"]:
                    yield f"const-callable {path}"
            case "constant" | "assoc_const":
                yield f"const {path}: {self.type(inner['type'])}"
            case "static":
                yield f"static {path}: {self.type(inner['type'])}"
            case "type_alias":
                yield f"type {path}{self.generics(inner['generics'])} = {self.type(inner['type'])}"
            case "assoc_type":
                bounds = f": {self.bounds(inner['bounds'])}" if inner["bounds"] else ""
                yield f"type {path}{self.generics(inner['generics'])}{bounds}"
            case "macro":
                yield f"macro {path}"
            case _:
                raise NotImplementedError(f"rustdoc item kind {kind}")

    def fields(self, shape: Json, path: str, is_exhaustive: bool) -> Iterator[str]:
        kind, inner = tagged(shape)
        if inner is None:
            numbers, is_complete = [], True
        elif kind == "tuple":
            numbers, is_complete = [number for number in inner if number is not None], None not in inner
        else:
            numbers, is_complete = inner["fields"], not inner["has_stripped_fields"]
        fields = [self.item(number) for number in numbers]
        for field in filter(self.is_visible, fields):
            yield f"field {path}.{field['name']}: {self.type(field['inner']['struct_field'])}"
        if is_exhaustive and is_complete:
            names = ", ".join(sorted(field["name"] for field in fields))
            yield f"exhaustive {path}" + ("" if inner is None else f"({names})" if kind == "tuple" else f" {{ {names} }}")

    def trait(self, trait: Json, path: str) -> Iterator[str]:
        bounds = f": {self.bounds(trait['bounds'])}" if trait["bounds"] else ""
        yield f"trait {path}{self.generics(trait['generics'])}{bounds}"
        if trait["is_dyn_compatible"]:
            yield f"dyn-compatible {path}"
        required = []
        for item in map(self.item, trait["items"]):
            yield from self.describe(item, f"{path}::{item['name']}")
            kind, inner = tagged(item["inner"])
            if not inner[{"function": "has_body", "assoc_type": "type", "assoc_const": "value"}[kind]]:
                required.append(item["name"])
        yield f"required {path} {{ {', '.join(sorted(required))} }}"
        for number in trait["implementations"]:
            yield from self.trait_impl(self.item(number)["inner"]["impl"])

    def impls(self, numbers: list[int], path: str) -> Iterator[str]:
        for block in (self.item(number)["inner"]["impl"] for number in numbers):
            if block["trait"] is None:
                # The block's bounds and type arguments decide where its methods can be called.
                generics, owner = self.generics(block["generics"]), self.type(block["for"])
                context = f" in impl{generics} {owner}" if generics or owner != path else ""
                for item in map(self.item, block["items"]):
                    yield from (line + context for line in self.describe(item, f"{path}::{item['name']}"))
            elif block["blanket_impl"] is None:
                yield from self.trait_impl(block)

    def trait_impl(self, block: Json) -> Iterator[str]:
        trait = self.path(block["trait"])
        if block["is_negative"] or trait in INTERNAL_TRAITS:
            return
        # The compiler infers the bounds of auto traits, and rustdoc's spelling of them differs between toolchains.
        generics = "" if block["is_synthetic"] else self.generics(block["generics"])
        head = f"impl{generics} {trait} for {self.type(block['for'])}"
        yield head
        for item in map(self.item, block["items"]):
            if "assoc_type" in item["inner"]:
                yield f"{head}: {item['name']} = {self.type(item['inner']['assoc_type']['type'])}"

    def function(self, function: Json, path: str) -> str:
        header, signature = function["header"], function["sig"]
        prefix = "async " * header["is_async"] + "unsafe " * header["is_unsafe"]
        inputs = ", ".join("self: " * (name == "self") + self.type(kind) for name, kind in signature["inputs"])
        return f"{prefix}fn {path}{self.generics(function['generics'])}({inputs}){self.output(signature['output'])}"

    def output(self, kind: Json) -> str:
        return f" -> {self.type(kind)}" if kind else ""

    def generics(self, generics: Json) -> str:
        """Returns the parameters with their bounds, the same whether those are written inline or after `where`."""
        names, bounds = [], defaultdict(list)
        for parameter in generics["params"]:
            name, (kind, inner) = parameter["name"], tagged(parameter["kind"])
            if kind == "type" and not inner["is_synthetic"]:
                names.append(name + (f" = {self.type(inner['default'])}" if inner["default"] else ""))
                bounds[name] += inner["bounds"]
            elif kind == "lifetime":
                names.append(name)
                bounds[name] += [{"outlives": lifetime} for lifetime in inner["outlives"]]
            elif kind == "const":
                names.append(f"const {name}: {self.type(inner['type'])}")
        for kind, inner in map(tagged, generics["where_predicates"]):
            if kind == "lifetime_predicate":
                bounds[inner["lifetime"]] += [{"outlives": lifetime} for lifetime in inner["outlives"]]
            else:
                bounds[self.type(inner["type"])] += inner["bounds"]
        clauses = ", ".join(f"{name}: {self.bounds(each)}" for name, each in sorted(bounds.items()) if each)
        text = " ".join(filter(None, [", ".join(names), clauses and f"where {clauses}"]))
        return f"<{text}>" if text else ""

    def bounds(self, bounds: list[Json]) -> str:
        def bound(kind: str, inner: Json) -> str:
            if kind == "trait_bound":
                return "?" * (inner["modifier"] == "maybe") + self.path(inner["trait"])
            return inner if kind == "outlives" else f"use<{', '.join(tagged(each)[1] for each in inner)}>"

        return " + ".join(sorted(bound(*tagged(each)) for each in bounds))

    def path(self, path: Json) -> str:
        if path["id"] in self.paths:
            return self.paths[path["id"]][0] + self.arguments(path["args"])
        summary = self.crate["paths"].get(str(path["id"]))
        if summary is None or summary["crate_id"] == 0:
            return "{private}"
        # The modules between the crate and the name are private and change between versions.
        crate, name = summary["path"][0], summary["path"][-1]
        return (name if crate in STANDARD_CRATES else f"{crate}::{name}") + self.arguments(path["args"])

    def arguments(self, arguments: Json) -> str:
        if arguments is None:
            return ""
        kind, inner = tagged(arguments)
        if kind == "parenthesized":
            return f"({', '.join(map(self.type, inner['inputs']))}){self.output(inner['output'])}"
        parts = [self.term(each) for each in inner["args"]]
        for constraint in inner["constraints"]:
            kind, value = tagged(constraint["binding"])
            parts.append(constraint["name"] + (f" = {self.term(value)}" if kind == "equality" else f": {self.bounds(value)}"))
        return bracketed(parts)

    def term(self, term: Json) -> str:
        kind, inner = tagged(term)
        return self.type(inner) if kind == "type" else inner if kind == "lifetime" else inner["expr"]

    def type(self, type_: Json) -> str:
        kind, inner = tagged(type_)
        match kind:
            case "resolved_path":
                return self.path(inner)
            case "generic" | "primitive":
                return inner
            case "borrowed_ref":
                lifetime = f"{inner['lifetime']} " if inner["lifetime"] else ""
                return f"&{lifetime}{'mut ' * inner['is_mutable']}{self.type(inner['type'])}"
            case "tuple":
                return f"({', '.join(map(self.type, inner))})"
            case "slice":
                return f"[{self.type(inner)}]"
            case "array":
                return f"[{self.type(inner['type'])}; {inner['len']}]"
            case "impl_trait":
                return f"impl {self.bounds(inner)}"
            case "dyn_trait":
                traits = sorted(self.path(each["trait"]) for each in inner["traits"])
                return "dyn " + " + ".join(filter(None, [*traits, inner["lifetime"]]))
            case "qualified_path":
                return f"{self.type(inner['self_type'])}::{inner['name']}{self.arguments(inner['args'])}"
            case "function_pointer":
                inputs = ", ".join(self.type(each) for _, each in inner["sig"]["inputs"])
                return f"fn({inputs}){self.output(inner['sig']['output'])}"
            case _:
                raise NotImplementedError(f"rustdoc type kind {kind}")
