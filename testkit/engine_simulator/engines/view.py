"""What the views of all engines have in common."""

from types import ModuleType

from quorate.protocols.core import TAGS, Core, Message, NodeId
from quorate.testkit.engine_simulator.swarm import Settings


class Variant:
    """Chooses an engine's options for one world: equal variants choose the same options, and all variants together cover every choice."""

    def __init__(self, settings: Settings) -> None:
        self.bits = settings.variant

    def pick(self, choices: tuple[int, ...]) -> int:
        self.bits, at = divmod(self.bits, len(choices))
        return choices[at]


def names_of(*modules: ModuleType, but: tuple[type[Message], ...]) -> tuple[str, ...]:
    """The messages that these modules define, by tag; `but` are those that are persisted and never sent."""
    speaking = {module.__name__ for module in modules}
    return tuple(one.__name__ for _, one in sorted(TAGS.items()) if one.__module__ in speaking and one not in but)


def place(core: Core, node: NodeId) -> str:
    """The role of a node that neither leads nor campaigns."""
    member = core.configuration.get(node)
    return "outsider" if member is None else "follower" if member.voter else "learner"
