"""Code that all engine adapters share: the base class of their `View` implementations, and the choice of common options."""

from collections.abc import Callable, Mapping
from types import ModuleType
from typing import Any, ClassVar

from quorate.protocols.core import TAGS, Message, NodeId
from quorate.testkit.engine_simulator.swarm import Settings

# The timeout is short so that a run of 10,000 events has many elections. The ratios between timeouts match the defaults.
ELECTION_TICKS = 20

Pick = Callable[[tuple[int, ...]], int]
Options = dict[str, Any]
"""Keyword arguments for an engine's options class."""
EngineCore = Any
"""The core (protocol state machine) of a built-in engine. Every core has `state.role`, `state.log` and `state.node`, but no common type
declares these attributes.
"""


class RoleView:
    """Implements the `View` methods that depend only on an engine's role classes.

    These methods read the core's state directly, because they run after every event.
    """

    leader: ClassVar[type[Any]]
    candidates: ClassVar[tuple[type, ...]]

    def durable(self, core: EngineCore) -> int:
        durable: int = core.state.log.durable
        return durable

    def role(self, core: EngineCore) -> str:
        if isinstance(core.state.role, self.leader):
            return "leader"
        if isinstance(core.state.role, self.candidates):
            return "candidate"
        member = core.configuration.get(core.state.node)
        return "outsider" if member is None else "follower" if member.voter else "learner"

    def matches(self, core: EngineCore) -> Mapping[NodeId, int]:
        role = core.state.role
        return {name: peer.match for name, peer in role.peers.items()} if isinstance(role, self.leader) else {}


def has_lease(core: EngineCore) -> bool:
    role = core.state.serving
    return role is not None and core.leading.has_lease(role)


class Variant:
    """Chooses an engine's options for one run from the random bits in `Settings.variant`.

    The same bits always give the same options, and every combination of options is possible. Each choice consumes some of the bits, so
    reordering the choices changes the options that every seed produces.
    """

    def __init__(self, settings: Settings) -> None:
        self.bits = settings.variant

    def pick(self, choices: tuple[int, ...]) -> int:
        self.bits, at = divmod(self.bits, len(choices))
        return choices[at]


def limits(pick: Pick) -> Options:
    """Chooses the limits that all consensus engines have. The values are small so that short runs reach them."""
    return {
        "margin_entries": pick((0, 3, 10_000)),
        "transfer_retry_ticks": pick((2, 20)),
        "read_retry_ticks": pick((2, 10)),
        "uncommitted_bytes_max": pick((2_000, 1 << 20)),
        "entry_bytes_max": 1_000,
        "commit_ticks": pick((0, 1, 3)),
    }


def names_of(*modules: ModuleType, but: tuple[type[Message], ...]) -> tuple[str, ...]:
    """Returns the names of the message types that are defined in the given modules, ordered by wire tag.

    The `but` argument lists types to exclude, which are those that are written to disk but never sent.
    """
    speaking = {module.__name__ for module in modules}
    return tuple(one.__name__ for _, one in sorted(TAGS.items()) if one.__module__ in speaking and one not in but)
