"""Prints the types and signatures in rustdoc JSON, without details that callers cannot observe."""

from collections.abc import Callable, Iterable

from crates import Json, tagged


def angled(parts: Iterable[str]) -> str:
    text = ", ".join(parts)
    return f"<{text}>" if text else ""


class Printer:
    def __init__(self, name_of: Callable[[int], str]) -> None:
        self.name_of = name_of

    def type(self, value: Json) -> str:
        kind, inner = tagged(value)
        match kind:
            case "generic" | "primitive" | "lifetime":
                return str(inner)
            case "type":
                return self.type(inner)
            case "const" | "constant":
                return str(inner["expr"])
            case "resolved_path":
                return self.path(inner)
            case "tuple":
                return f"({', '.join(map(self.type, inner))})"
            case "slice":
                return f"[{self.type(inner)}]"
            case "array":
                return f"[{self.type(inner['type'])}; {inner['len']}]"
            case "borrowed_ref":
                lifetime = f"{inner['lifetime']} " if inner["lifetime"] else ""
                return f"&{lifetime}{'mut ' * inner['is_mutable']}{self.type(inner['type'])}"
            case "raw_pointer":
                return f"*{'mut' if inner['is_mutable'] else 'const'} {self.type(inner['type'])}"
            case "impl_trait":
                return f"impl {self.bounds(inner)}"
            case "dyn_trait":
                traits = sorted(self.path(each["trait"]) for each in inner["traits"])
                return f"dyn {' + '.join(filter(None, [*traits, inner['lifetime']]))}"
            case "function_pointer":
                return self.function(inner | {"generics": {"params": inner["generic_params"], "where_predicates": []}})
            case "qualified_path":
                return f"{self.type(inner['self_type'])}::{inner['name']}{self.arguments(inner['args'])}"
        raise ValueError(f"unknown type: {value}")

    def path(self, path: Json) -> str:
        return self.name_of(path["id"]) + self.arguments(path["args"])

    def arguments(self, arguments: Json) -> str:
        if not arguments:
            return ""
        kind, inner = tagged(arguments)
        if kind == "parenthesized":
            return self.call(inner["inputs"], inner["output"])
        parts = list(map(self.type, inner["args"]))
        for constraint in inner["constraints"]:
            kind, value = tagged(constraint["binding"])
            binding = f" = {self.type(value)}" if kind == "equality" else f": {self.bounds(value)}"
            parts.append(constraint["name"] + binding)
        return angled(parts)

    def call(self, inputs: Iterable[Json], output: Json) -> str:
        return f"({', '.join(map(self.type, inputs))})" + (f" -> {self.type(output)}" if output else "")

    def bound(self, bound: Json) -> str:
        kind, inner = tagged(bound)
        if kind == "trait_bound":
            return ("?" if inner["modifier"] == "maybe" else "") + self.path(inner["trait"])
        return f"use<{', '.join(tagged(each)[1] for each in inner)}>" if kind == "use" else str(inner)

    def bounds(self, bounds: list[Json]) -> str:
        return " + ".join(sorted(map(self.bound, bounds)))

    def generic(self, generics: Json, body: str = "") -> str:
        """Returns `<parameters>body where bounds`, regardless of where and in which order the bounds were written."""
        parameters = []
        clauses: set[str] = set()
        for parameter in generics["params"]:
            name = parameter["name"]
            kind, inner = tagged(parameter["kind"])
            if kind == "lifetime":
                parameters.append(name)
                clauses.update(f"{name}: {other}" for other in inner["outlives"])
            elif kind == "const":
                default = f" = {inner['default']}" if inner["default"] else ""
                parameters.append(f"const {name}: {self.type(inner['type'])}{default}")
            elif not inner["is_synthetic"]:
                parameters.append(name + (f" = {self.type(inner['default'])}" if inner["default"] else ""))
                clauses.update(f"{name}: {self.bound(bound)}" for bound in inner["bounds"])

        for kind, inner in map(tagged, generics["where_predicates"]):
            if kind == "lifetime_predicate":
                clauses.update(f"{inner['lifetime']}: {other}" for other in inner["outlives"])
            else:
                clauses.update(f"{self.type(inner['type'])}: {self.bound(bound)}" for bound in inner["bounds"])
        return angled(parameters) + body + (f" where {', '.join(sorted(clauses))}" if clauses else "")

    def function(self, function: Json) -> str:
        header, inputs = function["header"], function["sig"]["inputs"]
        words = [word for word in ("async", "unsafe") if header[f"is_{word}"]]
        if header["abi"] != "Rust":
            words.append(f"extern {tagged(header['abi'])[0]}")
        words.append("method" if inputs and inputs[0][0] == "self" else "fn")
        call = self.call((value for _, value in inputs), function["sig"]["output"])
        return " ".join([*words, self.generic(function["generics"], call)])
