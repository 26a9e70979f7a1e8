"""Every topic of the tour has a command that exists. tests/full/documentation/test_topics.py runs the commands."""

import shlex

from tests.support.documentation.pages import page, rows
from tests.support.documentation.topics import EVIDENCE, PAGE, TOPICS
from tests.support.paths import ROOT


def test_the_tour_has_exactly_the_topics_whose_output_is_checked() -> None:
    assert list(EVIDENCE) == [topic.name for topic in TOPICS]


def test_every_script_of_the_tour_exists() -> None:
    """test_commands.py parses the `quorate` commands."""
    commands = [shlex.split(topic.command) for topic in TOPICS]

    assert {"python", "quorate"} == {program for program, *_ in commands}
    assert [] == [script for program, script, *_ in commands if program == "python" and not (ROOT / script).is_file()]


def test_the_set_up_explains_every_mark() -> None:
    explained = {mark for mark, *_ in rows(page(PAGE)) if mark.startswith("*Needs")}

    assert explained == {f"*Needs {need}.*" for topic in TOPICS for need in topic.needs}


def test_exactly_the_scripts_that_start_postgresql_are_marked() -> None:
    scripts = {topic.name: ROOT / topic.command.split()[1] for topic in TOPICS if topic.command.startswith("python")}
    starting = [name for name, script in scripts.items() if "from bank_and_shop import" in script.read_text("utf-8")]

    assert starting == [topic.name for topic in TOPICS if "PostgreSQL" in topic.needs]
