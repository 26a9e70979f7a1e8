"""Validates a set of faults (the body of PUT /faults) and computes the resulting fault of each link, without applying anything. No running
proxy is required.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import permutations

from quorate.errors import BadRequest
from quorate.testkit.engine_simulator.faults.shapes import Pair
from quorate.testkit.proxy.api.payloads import FaultPayload
from quorate.testkit.proxy.fault import Fault, Mode
from quorate.testkit.proxy.network import CLIENT
from quorate.testkit.proxy.selectors import Selection, ShapeSchedule

STEPS_MAX = 20_000


def default_modes(nodes: Sequence[str]) -> dict[Pair, Mode]:
    """Returns the default mode of every link between the given nodes and their clients."""
    modes = dict.fromkeys(permutations(nodes, 2), Mode.MESSAGE)
    return modes | {pair: Mode.STREAM for name in nodes for pair in ((CLIENT, name), (name, CLIENT))}


def plan_faults(
    payloads: Sequence[FaultPayload], selection: Selection, modes: Mapping[Pair, Mode]
) -> tuple[dict[Pair, Fault], list[ShapeSchedule]]:
    """Returns a pair: the fault for each link, and the schedules of the partitions that change over time.

    Raises `BadRequest` if a fault is invalid.
    """
    faults: dict[Pair, Fault] = {}
    schedules: list[ShapeSchedule] = []
    for payload in payloads:
        if payload.shape is not None:
            pairs, schedule = selection.shape(payload.shape)
            schedules += [schedule] if schedule is not None else []
        else:
            pairs = selection.all_links(payload.links or ())
        if not pairs:
            raise BadRequest(
                "this partition shape does not cut any links in a cluster of this size; for example, a ring needs at least four nodes"
            )
        for pair in pairs:
            name = ">".join(pair)
            if pair in faults:
                raise BadRequest(f"link {name} appears twice in this fault transaction; combine its settings in one fault")
            payload.check_link(name, modes[pair], is_peer_link=CLIENT not in pair)
            fault = payload.fault(modes[pair])
            faults[pair] = replace(fault, rule=replace(fault.rule, cut=True)) if payload.shape is not None and fault.is_none else fault
    if (steps := sum(len(schedule.steps) for schedule in schedules)) > STEPS_MAX:
        raise BadRequest(f'a fault transaction must have at most {STEPS_MAX} steps, got {steps}; reduce the "count" field')
    return faults, schedules
