"""A file that cannot be examined is reported, and is never taken for a missing one."""

import pytest

from tests.support.terminal import Terminal

COMMANDS = {
    "a client's key": ("user.key", "--endpoints 127.0.0.1:1 --authority {0}/authority.pem --certificate {0}/user.pem get a"),
    "an authority": ("authority.pem", "certificates create {0} --user user"),
    "an authority's key": ("authority.key", "certificates create {0}/new --user user --signed-by {0}"),
    "an embedded node's identity": ("identity.json", "transactions locks --data {0}"),
    "a chaos run's history": ("history.jsonl", "chaos run leader-kill-loop --out {0}"),
}


@pytest.mark.parametrize("case", COMMANDS)
def test_a_command_names_the_file_that_it_cannot_examine(tmp_path, case):
    name, command = COMMANDS[case]
    (tmp_path / name).symlink_to(name)  # Unlike a denied permission, a loop also stops root.

    done = Terminal(tmp_path)(*command.format(tmp_path).split())

    assert done.code and name in done.err and "symbolic links" in done.err, done.err
