"""Packages as an installer leaves them: modules, and metadata that names their entry points."""

from collections.abc import Mapping
from pathlib import Path


def install(folder: Path, name: str, text: str, entry_points: Mapping[str, Mapping[str, str]]) -> None:
    """A module and its package in `folder`, which has to be on the path."""
    (folder / f"{name}.py").write_text(text, "utf-8")
    describe(folder, name, "1", entry_points)


def describe(folder: Path, name: str, version: str, entry_points: Mapping[str, Mapping[str, str]]) -> None:
    """Writes only the package metadata."""
    information = folder / f"{name}-{version}.dist-info"
    information.mkdir()
    (information / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n")
    lines: list[str] = []
    for group, points in entry_points.items():
        lines += [f"[{group}]", *(f"{key} = {value}" for key, value in points.items())]
    (information / "entry_points.txt").write_text("\n".join(lines) + "\n")
