"""Generates a program that imports every released path, so that the compiler confirms what rustdoc reports."""

import subprocess
from collections.abc import Iterable
from pathlib import Path

from listing import Listing


def generate(released: Listing, roots: list[str]) -> str:
    paths = set()
    for subject, text in released:
        if subject.split("::")[0] in roots:
            paths.add(subject.rstrip("()!"))
            member, *words = text.split(" ")
            if words[:1] == ["variant"]:
                paths.add(f"{subject}::{member[1:]}")
    return "".join(f"use {path.replace('::', '::r#')} as _;\n" for path in sorted(paths))


def compile_errors(source: Path, libraries: dict[str, Path], search_path: Iterable[Path] = ()) -> list[str]:
    """Type-checks `source` as a crate that depends only on `libraries`, whose own dependencies are in `search_path`."""
    command = ["rustc", "--edition=2024", "--crate-type=lib", "--emit=metadata", "--cap-lints=allow"]
    command += [f"--extern={name}={file}" for name, file in libraries.items()]
    command += [f"-Ldependency={directory}" for directory in search_path]
    command += ["--error-format=short", f"--out-dir={source.parent}", str(source)]
    result = subprocess.run(command, capture_output=True, text=True)
    return [*result.stderr.splitlines(), f"rustc exited with {result.returncode}"] if result.returncode else []
