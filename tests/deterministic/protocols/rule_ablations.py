"""Switches off one rule of Raft or KRaft, to show that the test of that rule fails without it."""

import pytest

from quorate.protocols import kraft, raft
from quorate.protocols.core import InvalidMessage
from tests.deterministic.protocols.raft.raft_cluster import Cluster

RAFT = {
    "term_to_persist": lambda self, term: 0,
    "vote_to_persist": lambda self, vote: "",
    "acks_after_sync": lambda self: False,
    "own_match": lambda self, log: log.last,
    "asks_after_sync": lambda self: False,
    "own_vote_counts": lambda self, durable: True,
    "is_stale": lambda self, message_term, term: False,
    "may_grant": lambda self, vote, candidate: True,
    "is_up_to_date": lambda self, theirs, ours: True,
    "count_votes": lambda self, votes, configuration: sum(votes.values()),
    "asks_before_campaigning": lambda self: False,
    "sticks_to_leader": lambda self, ticks_since_heard, election_ticks: False,
    "keeps_promise": lambda self, now, promised_until: False,
    "promised_at_start": lambda self, restarted, promise_ticks: 0,
    "backs_off": lambda self: False,
    "leaves_without_quorum": lambda self, ticks_since_quorum, election_ticks: False,
    "governing": lambda self, configurations, commit: next(one for one in reversed(configurations) if one.index <= commit),
    "previous_matches": lambda self, log, index, term: index <= log.last,
    "first_new": lambda self, log, entries: 0,
    "commits_by_counting": lambda self, entry_term, term: True,
    "opens_term_with_noop": lambda self: False,
    "commit_to_believe": lambda self, commit, matched: commit,
    "may_read": lambda self, commit, first_index: True,
    "read_round": lambda self, last_round: last_round,
    "lease_holds": lambda self, now, lease_from, lease_ticks: True,
    "lease_start": lambda self, sent_at, now: now,
    "drops_lease_before_hand_over": lambda self: False,
    "change_is_alone": lambda self, latest, commit: True,
    "own_term_committed": lambda self, commit, first_index: True,
    "may_install": lambda self, snapshot_index, commit: True,
}
"""The replacement that switches off each of Raft's rules."""

KRAFT = {
    "acknowledged": lambda self, log: log.last,
    "counts_offset": lambda self, *, meets: True,
    "meets": lambda self, log, offset, epoch: offset <= log.last,
    "continues": lambda self, log, offset: True,
    "concerns": lambda self, log, offset, epoch: True,
    "truncation_point": lambda self, log, diverging_epoch, end_offset: end_offset,
}
"""The replacements for the rules that KRaft does not share with Raft."""


def fails_without(rule):
    """Runs the decorated test twice: unchanged, and with this rule switched off, when it must fail."""

    def decorate(test):
        @pytest.mark.parametrize("is_ablated", [False, True], ids=["all rules", f"fails without {rule}"])
        def both(is_ablated, monkeypatch):
            if not is_ablated:
                return test()
            if rule in KRAFT:
                monkeypatch.setattr(kraft.Rules, rule, KRAFT[rule])
            else:
                rules = type(f"Without_{rule}", (raft.Rules,), {rule: RAFT[rule]})
                monkeypatch.setattr(Cluster, "kind", type("Broken", (raft.Raft,), {"rules": rules()}))
            with pytest.raises(AssertionError if rule in KRAFT else (AssertionError, LookupError, InvalidMessage)):
                return test()

        return both

    return decorate
