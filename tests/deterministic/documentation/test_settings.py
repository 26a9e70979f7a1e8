"""docs/reference/configuration.md lists every setting with its default and what it accepts, as the code has them."""

import re
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Literal, get_args, get_origin

from pydantic import BaseModel
from pydantic.fields import FieldInfo

from quorate.cluster.config.loading import load
from quorate.cluster.config.settings import GroupConfig, MemberConfig, NodeConfig
from tests.support.documentation.pages import blocks, page, rows

TABLES: dict[str, type[BaseModel]] = {"members": MemberConfig, "groups": GroupConfig}
"""Settings that hold one section for each name."""
IN_WORDS = ("Required", "None", "Derived", "Inherited")
"""Defaults that are not literal values."""


def settings(section: type[BaseModel] = NodeConfig, prefix: str = "") -> Iterator[tuple[str, FieldInfo]]:
    """Every setting by its dotted name."""
    for name, field in section.model_fields.items():
        kind = field.annotation
        if isinstance(kind, type) and issubclass(kind, BaseModel):
            yield from settings(kind, f"{prefix}{name}.")
            continue
        yield f"{prefix}{name}", field
        if not prefix and name in TABLES:
            yield from settings(TABLES[name], f"{name}.NAME.")


def written(value: object) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)


def accepted(field: FieldInfo) -> str | None:
    """Returns the accepted values as the page writes them, or None if the page describes them in prose."""
    bounds = {name: getattr(item, name) for item in field.metadata for name in ("ge", "le") if hasattr(item, name)}
    if len(bounds) == 2:
        return f"{bounds['ge']:,} to {bounds['le']:,}"
    if get_origin(field.annotation) is Literal:
        return ", ".join(f"`{choice}`" for choice in get_args(field.annotation))
    return "`true`, `false`" if field.annotation is bool else None


def test_every_setting_is_listed_with_its_default_and_what_it_accepts() -> None:
    listed = {
        cells[0].strip("`"): cells[1:3]
        for cells in rows(page("docs/reference/configuration.md"))
        if len(cells) == 4 and cells[0].startswith("`")
    }
    known = dict(settings())

    assert list(known) == list(listed)
    for name, (default, accepts) in listed.items():
        field = known[name]
        assert field.is_required() == (default == "Required"), name
        if default not in IN_WORDS:
            assert written(field.default) == default.strip("`"), name
        if (words := accepted(field)) is not None:
            assert words == accepts, name


def test_the_configuration_file_is_accepted(tmp_path: Path) -> None:
    [block] = blocks(page("docs/reference/configuration.md"), "toml")
    file = tmp_path / "n1.toml"
    file.write_text(block.body, "utf-8")

    assert ("n1", "n2", "n3") == tuple(load(file).members)


def test_the_timings_for_slow_networks_are_accepted(tmp_path: Path) -> None:
    text = page("docs/reference/configuration.md")
    [block] = blocks(text, "toml")
    file = tmp_path / "n1.toml"
    file.write_text(block.body, "utf-8")
    timing = {name: int(value) for name, value in re.findall(r"`(\w+_ms) = (\d+)`", text)}

    assert timing == {name: getattr(load(file, {"timing": timing}).timing, name) for name in timing}


def test_the_sections_for_security_are_those_of_the_configuration_file() -> None:
    [whole], [sections] = (blocks(page(f"docs/{name}.md"), "toml") for name in ("reference/configuration", "operations/security"))

    assert {name: tomllib.loads(whole.body)[name] for name in ("tls", "access")} == tomllib.loads(sections.body)
