"""Picks the safe value for each slot from a quorum's reports. Coordinators use this, and so do acceptors in uncoordinated recovery.

Fast Paxos, section 2.2, rule O4 ("Observation 4"): let k be the highest round in which any member of the quorum Q has voted in the slot. A
value v may have been chosen in k only if there is a k-quorum R such that every acceptor in both Q and R voted for v in k. At most one value
satisfies this, because quorums intersect. If there is such a v, it is proposed. Otherwise any value is safe.

In a log, the rule is applied to many slots at once with the same Q, and a value must also win at most one slot. An acceptor votes for a
value once per fast round, which leads to two further rules:

- If a value has votes in several slots, only the votes of the highest round may have chosen it (see "One slot per value" in the package
  docstring).
- If rule O4 leaves a free choice, a value is picked only if it cannot be chosen in any other slot. To check this, count the acceptors that
  voted for the value in the slots being decided. The remaining acceptors must be too few to form a fast quorum. If no value qualifies, the
  slot gets a no-op, and the values that had votes in it are proposed again.
"""

from collections import Counter
from collections.abc import Container, Mapping

from quorate.protocols.core import NodeId
from quorate.protocols.fastpaxos.rules import FastRules
from quorate.protocols.fastpaxos.votes import CLASSIC, Round, Value, Vote

Reports = Mapping[NodeId, Mapping[int, Vote]]
"""The votes of each acceptor in the quorum, by slot."""


def pick(slots: range, reports: Reports, count: int, taken: Container[int], rules: FastRules) -> dict[int, Value]:
    """Returns the value to propose for each slot. A slot that is missing from the result gets a no-op.

    `count` is the number of acceptors that decide the slots, and `taken` contains the IDs of the values that already have another slot.
    """
    reports = dict(sorted(reports.items()))  # The result must not depend on the order of the reports, even with broken rules.
    latest, voters = _origins(slots, reports)

    def is_void(value: Value, round_: Round) -> bool:
        origin = value[1]
        return bool(origin) and rules.wins_one_slot(latest[origin] > round_ or origin in taken)

    picked: dict[int, Value] = {}
    free: list[tuple[int, Counter[Value]]] = []
    for slot in slots:
        votes = [report[slot] for report in reports.values() if slot in report]
        if not votes:
            continue
        highest = max(vote.round for vote in votes)
        counts = Counter(vote.value for vote in votes if vote.round == highest)
        for value in [value for value in counts if is_void(value, highest)]:
            del counts[value]
        if highest[1] == CLASSIC:
            forced = next(iter(counts), None)
        else:
            forced = rules.may_be_chosen(counts, len(reports), count)
        if forced is not None:
            picked[slot] = forced
        elif counts:
            free.append((slot, counts))
    used = {origin for _, origin in picked.values()}
    for slot, counts in free:
        for value, _ in sorted(counts.items(), key=lambda item: (-item[1], item[0])):
            origin = value[1]
            if origin not in used and rules.is_elsewhere_impossible(len(voters.get(origin, ())), count):
                picked[slot] = value
                used.add(origin)
                break
    return picked


def _origins(slots: range, reports: Reports) -> tuple[dict[int, Round], dict[int, set[NodeId]]]:
    """Returns two mappings that are keyed by value ID. The first gives the highest round in which the value has a vote. The second gives
    the acceptors that voted for the value in that round, in any of the given slots.
    """
    latest: dict[int, Round] = {}
    voters: dict[int, set[NodeId]] = {}
    for acceptor, report in reports.items():
        for slot, vote in report.items():
            origin = vote.value[1]
            if vote.round > latest.get(origin, (-1, 0)):
                latest[origin] = vote.round
                voters[origin] = set()
            if vote.round == latest[origin] and slot in slots:
                voters[origin].add(acceptor)
    return latest, voters
