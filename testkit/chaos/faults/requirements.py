"""States what each fault needs from its target. Commands, runs and scripts all check this before they change anything."""

from collections.abc import Iterable

from quorate.cluster.config.settings import UNSAFE
from quorate.cluster.targets import Capability, Target
from quorate.testkit.chaos.faults import kinds
from quorate.testkit.chaos.faults.kinds import Fault, NotAFault
from quorate.testkit.chaos.faults.vocabulary import CLIENT, check_nodes, nodes_in


def needs(fault: Fault) -> tuple[Capability, ...]:
    """Returns the capabilities that it takes to inject the fault and to repair its consequences."""
    match fault:
        case kinds.LinkFault():
            clients = (Capability.CLIENT_PROXY,) if CLIENT in nodes_in(fault) else ()
            return Capability.PROXY, *clients, *((Capability.FILES,) if kinds.forges_frames(fault) else ())
        case kinds.Kill(lose_unsynced=True) | kinds.Kill(torn_tail=True) | kinds.FullDisk() | kinds.FailDisk():
            return Capability.PROCESSES, Capability.DEVICES
        case kinds.ProcessFault():
            return (Capability.PROCESSES,)
        case kinds.LyingDisk() | kinds.CorruptState():
            return Capability.FILES, Capability.DEVICES
        case kinds.DeviceFault():
            return (Capability.DEVICES,)
        case kinds.Transfer() | kinds.ForcePromotion():
            return ()
        case kinds.Remove() | kinds.Learner():
            return (Capability.MEMBERS,)
    return (Capability.FILES,)


def can_lose_data(fault: Fault) -> bool:
    """Returns True if the fault violates the engines' assumptions, so that it can destroy keys that were written long before it."""
    return isinstance(fault, kinds.LyingDisk) or kinds.forges_frames(fault)


def check_possible(target: Target, faults: Iterable[Fault], *, asks_nodes: bool = True) -> None:
    """Raises BadRequest for the first fault that the target cannot have.

    If `asks_nodes` is False, it is left to the affected nodes to refuse disk and clock faults, so that a paused node causes no delay.
    """
    confirmed = set() if asks_nodes else {Capability.DEVICES}
    for fault in faults:
        for capability in needs(fault):
            if capability not in confirmed:
                target.require(capability, f"`{fault}`")
                confirmed.add(capability)
        check_nodes(fault, target.names)
        if isinstance(fault, kinds.CorruptState) and target.engine in UNSAFE:
            raise NotAFault("corrupt-state needs a consensus engine, because only that can rebuild the state")
        if isinstance(fault, kinds.ForcePromotion) and target.engine not in UNSAFE:
            raise NotAFault(f"promote-by-hand needs the logship engine, but {target.engine} elects its leader; use the fault `transfer`")
