"""Writes small backups into the working directory, and the configuration of a node that can restore them."""

from dataclasses import replace

from msgpack import packb

from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.kv_api import commands
from quorate.cluster.node.services import groups_of_services, make_machine
from quorate.cluster.replica.group_machine import GroupMachine, create_group_envelope, version_mark
from quorate.cluster.replicated_log import ACCESS_GROUP, COMMANDS_VERSION
from quorate.cluster.security.access.changes import Change
from quorate.cluster.storage.backups import BackupHeader, BackupWriter, GroupHeader
from quorate.protocols.core import Configuration, Entry, Kind
from quorate.protocols.shared.sessions import plain

CONFIG = """
cluster = "new"
node = "n1"
data = "{data}"
peer.listen = "127.0.0.1:7101"
client.listen = "127.0.0.1:7001"
members.n1 = {{ number = 1, peer = "127.0.0.1:7101", client = "127.0.0.1:7001" }}
"""
HEADER = BackupHeader("shop", "raft", "", "1.0", 0, is_of_disk=True, cluster_id="a")


def write_backup(*, created_groups: tuple[str, ...], held: tuple[str, ...]) -> None:
    logs = {"default": [version_mark(COMMANDS_VERSION, 0), *(create_group_envelope(group, Configuration()) for group in created_groups)]}
    logs |= {group: [plain(packb([Change.ADD_USER, "shop", []]))] if group == ACCESS_GROUP else [] for group in held}
    with open("file", "wb") as file:
        writer = BackupWriter(file.write, BackupHeader("shop", "raft", "n1", "1.0", 0, is_of_disk=False))
        for group, log in logs.items():
            name = groups_of_services().get(group, "keyvalue")
            machine = GroupMachine(make_machine(name))
            for index, envelope in enumerate(log, 1):
                machine.apply(Entry(index, 1, 0, Kind.COMMAND, envelope))
            writer.begin(GroupHeader(group, name, len(log), 1))
            writer.add(b"".join(machine.freeze()()))
            writer.end()
        writer.finish()


def survivor(node: str, header: BackupHeader = HEADER, machine: str = "keyvalue", value: str = "v", **groups: tuple[int, int]) -> None:
    """Writes the file `node`, whose groups are at these terms and indices."""
    with open(node, "wb") as file:
        writer = BackupWriter(file.write, replace(header, node=node))
        for group, (term, last) in groups.items():
            state = GroupMachine(KeyValueMachine())
            for index in range(1, last + 1):
                state.apply(Entry(index, term, 0, Kind.COMMAND, plain(commands.encode(commands.put(group, value)))))
            writer.begin(GroupHeader(group, machine, last, term))
            writer.add(b"".join(state.freeze()()))
            writer.end()
        writer.finish()
