"""The scripted node that the tests of the etcd port share."""

import pytest

from tests.deterministic.cluster.etcd.scripted import ScriptedNode


@pytest.fixture
async def node(tmp_path):
    node = await ScriptedNode(tmp_path).open()
    yield node
    await node.close()
