"""Every command of the tour shows its topic, in a new checkout that has only the set-up that the page describes."""

import re

import pytest

from quorate.testkit.databases.lock_servers import RedisServer, ZooKeeperServer
from quorate.testkit.databases.servers import PostgreSQL
from tests.support.documentation.newcomer import INSTALL_S, checkout, newcomer, run_and_keep_variables
from tests.support.documentation.pages import blocks, page, rows
from tests.support.documentation.topics import EVIDENCE, PAGE, TOPICS, Topic
from tests.support.documentation.tours import Tour

__all__ = ["checkout", "newcomer"]

pytestmark = pytest.mark.timeout(2 * INSTALL_S)

DEPEND_ON_TIMING = ("2PC: blocking", "DNS")
"""The topics whose lessons a busy machine can keep from being observed."""
SERVERS = {"PostgreSQL": PostgreSQL, "Redis": RedisServer, "ZooKeeper": ZooKeeperServer}


def set_up(shell: Tour, topic: Topic) -> None:
    [activation] = blocks(page(PAGE), "sh")
    run_and_keep_variables(shell, activation.body)
    for need in topic.needs:
        [command] = [advice.split("`")[1] for mark, advice, *_ in rows(page(PAGE)) if mark == f"*Needs {need}.*"]
        if server := SERVERS.get(need):
            assert f"sudo apt-get install {server.package}" == command
            if server.program(server.binary) is None:
                pytest.skip(f"{server.binary} is not installed: {command}")
        else:
            shell.run(command, codes=[0])


@pytest.mark.parametrize("topic", TOPICS, ids=lambda topic: topic.name)
def test_the_command_shows_its_topic(topic: Topic, newcomer: Tour) -> None:
    set_up(newcomer, topic)

    output = newcomer.run(topic.command, codes=[topic.exit_code])

    assert re.search("(?s:.*?)".join(EVIDENCE[topic.name]), re.sub(" +", " ", output), re.MULTILINE), output
    if re.match(r"python scripts/(primitives|transactions)/(?!three_phases)", topic.command):
        lessons = output.partition("What this shows:")[2]
        assert "Observed: " in lessons, output
        assert topic.name in DEPEND_ON_TIMING or "NOT OBSERVED" not in lessons, output
    assert not re.search("Traceback|Warning:", output), output
