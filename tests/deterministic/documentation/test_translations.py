"""The Chinese pages have the commands and programs of the English ones, which other tests run, and no measured figures."""

import re

import pytest

from tests.support.documentation.pages import FENCE, blocks, page
from tests.support.documentation.tours import steps

ORIGINALS = pytest.mark.parametrize("original", ["README.md", "docs/start/tour.md"])


def translation(original: str) -> str:
    return page(original.replace(".md", ".zh-CN.md"))


def code(text: str) -> dict[str, list[str]]:
    return {
        "scripts": [line.partition("  #")[0].strip() for block in blocks(text, "sh") for line in block.body.splitlines()],
        "sessions": [step.program or step.command for step in steps(text)],
        "inline": sorted(re.findall(r"`([^`]+)`", FENCE.sub("", text))),
    }


def numbers(text: str) -> set[str]:
    return set(re.findall(r"\d+(?:[.,]\d+)*", FENCE.sub("", text)))


@ORIGINALS
def test_a_translation_has_the_commands_and_programs_of_its_original(original: str) -> None:
    assert code(page(original)) == code(translation(original))


@ORIGINALS
def test_a_translation_has_no_number_but_those_outside_the_measurements_of_its_original(original: str) -> None:
    unmeasured = re.sub(r"(?s)\n## Performance\n.*?\n## ", "", page(original))

    assert set() == numbers(translation(original)) - numbers(unmeasured)


@ORIGINALS
def test_a_translation_says_that_a_model_made_it(original: str) -> None:
    assert "由语言模型" in translation(original).partition("\n## ")[0]
