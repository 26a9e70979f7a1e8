"""The consensus invariants, which are checked throughout a simulator run.

Each check is incremental, looks only at the node that changed and costs O(1), so the checks are always enabled. A full check runs
periodically. The engine's `View` supplies the terms, votes and match indexes.
"""

from collections.abc import Mapping

from quorate.protocols.core import Configuration, Core, Effects, Entry, Kind, Member, Message, NodeId, first_term
from quorate.testkit.engine_simulator.engines.traits import EngineTraits
from quorate.testkit.engine_simulator.invariants.committed_log import COMMITTED_PREFIXES, CommittedLog, Violation
from quorate.testkit.engine_simulator.invariants.exactly_once import ExactlyOnce
from quorate.testkit.engine_simulator.workload import Operation
from quorate.testkit.engine_simulator.world.machine import Image
from quorate.testkit.engine_simulator.world.observed import ObservedNode
from quorate.testkit.engine_simulator.world.policy import mix

ONE_LEADER = "each term has at most one leader, even across restarts"
QUORUM_DURABLE = "every committed entry is durable on a quorum"
LOG_MATCHING = "two logs that share an entry are identical up to that entry"
VOTE_DURABLE = "a vote is durable before it is sent"
ASKED_DURABLE = "a candidate's term, vote and log are durable before it requests votes"
ELECTED = "a leader is elected by a majority of the voters"
ONE_LEASE = "no later term has a leader while a leader lease is in use"
LEADER_APPENDS = "a leader never overwrites its own log"
LEADER_COMPLETE = "a leader's log holds every entry committed in earlier terms"
OWN_TERM = "a leader commits by counting replicas only for entries of its own term"
TERM_GROWS = "a node's term never decreases"
ONE_VOTE = "a node grants one vote per term"
COMMIT_GROWS = "the commit index never decreases and never passes the end of the log"
MATCH_GROWS = "a follower's match index never decreases"
ONE_CHANGE = "membership changes happen one at a time, and successive quorums overlap"
MATCHING_KEPT = "a matching or committed suffix is never truncated"
SNAPSHOT_STATE = "a snapshot matches a replay of the log up to its index"
DURABLE_TRUE = "everything that an engine considers durable is on disk"
FROZEN_DURABLE = "a node takes a snapshot only at an index that is durable on its own disk"
FRESH_READ = "a read sees every write that was acknowledged before the read began"
FRESH_LEASE_READ = "a lease read sees every write that was acknowledged before the read began"
ANSWER_TRUE = "an acknowledged write matches the committed entry"
REAL_TIME = "a write is ordered after every operation that was acknowledged before the write began"

# The number of leader steps between checks of the match indexes. The check is not run on every step because it visits all peers.
MATCH_CHECK_STEPS = 16


class InvariantChecker:
    """Checks every action of the nodes in one simulated cluster, and raises `Violation` if an invariant is broken."""

    def __init__(self, engine: EngineTraits, bootstrap: Configuration, nodes: Mapping[NodeId, ObservedNode]) -> None:
        self._engine = engine
        self._view = engine.view
        self._nodes = nodes
        self.committed_log = CommittedLog(bootstrap)
        self._invariants = None if engine.invariants is None else engine.invariants(nodes, self.committed_log)
        self.exactly_once = ExactlyOnce()
        self.acknowledged = 0
        """The highest index whose effect any client has observed."""
        self._leaders: dict[int, tuple[NodeId, int]] = {}
        self._newest = 0
        """The highest term that has had a leader."""
        self._votes: dict[tuple[str, int], NodeId] = {}
        self._identities: dict[tuple[int, int], tuple[int, int, bytes, int]] = {}
        self._matches: dict[NodeId, tuple[int, dict[int, int]]] = {}
        self._steps = 0
        self.fingerprint = 0
        """A digest of every step of every node. If two runs of the same seed diverge in any way, their digests differ."""

    # --- hooks, in the order in which a node calls them ---

    def started(self, node: ObservedNode, core: Core) -> None:
        """Called when the node starts a new incarnation from the state on its disk."""
        term, _, commit, _ = self._view.summary(core)
        if node.disk.durable.promise is not None:
            durable, vote = node.promised = self._view.promised(node.disk.durable.promise)
            if term < durable:
                raise Violation(TERM_GROWS, f"{node} starts in term {term}, but its disk records the later term {durable}")
            self._voted(node.storage, durable, vote)
        node.term, node.commit = term, commit
        self._matches.pop(node.name, None)

    def took(self, node: ObservedNode, core: Core, effects: Effects) -> None:
        """Called after the node has collected a batch of effects from its core and before it executes any of them."""
        term, leads, commit, last = self._view.summary(core)
        state = (
            (((term << 20) ^ commit) << 24) ^ (len(effects.sends) << 16) ^ (len(effects.sends_after_sync) << 8) ^ (last << 4) ^ node.number
        )
        self.fingerprint = mix(self.fingerprint ^ state, effects.serial)
        if term < node.term:
            raise Violation(TERM_GROWS, f"{node} goes back from term {node.term} to term {term}")
        if commit < node.commit or commit > last:
            raise Violation(
                COMMIT_GROWS,
                f"{node} moves its commit index from {node.commit} to {commit}, but the commit index must neither decrease nor "
                f"exceed the last log index ({last})",
            )
        if effects.truncate is not None:
            self._truncates(node, effects, leads and term == node.leads)
        if effects.snapshot is not None and effects.snapshot.index > self.committed_log.end:
            raise Violation(
                SNAPSHOT_STATE, f"{node} has a snapshot at index {effects.snapshot.index}, beyond the commit index {self.committed_log.end}"
            )
        for refused in effects.refused:
            self.committed_log.refused(refused.token, str(node))
        if effects.snapshot is not None:
            node.taken = max(node.taken, effects.snapshot.index)
        node.term, node.commit = term, commit
        if effects.committed:
            self._committed(node, core, effects.committed, leads)

    def wrote(self, node: ObservedNode, core: Core, effects: Effects) -> None:
        """Called when the node's batch is in its log but not yet durable."""
        if self._invariants is not None:
            self._invariants.wrote(node, core, effects)
        term, leads, commit, _ = self._view.summary(core)
        if effects.promise is not None:
            self._promises(node, effects.promise)
        if effects.entries:
            if not self._engine.slots:
                self._identify(node, effects.entries)
            for entry in effects.entries:
                if entry.kind == Kind.CONFIGURATION and leads and entry.term == term:
                    self._changes(node, entry, commit)
        if not leads:
            node.leads = 0
            return
        if node.leads != term:
            self._begins_to_lead(node, core, term)
        lease = self._engine.lease
        # A core that was paused does not know the current time until it handles its next batch of inputs, and it serves no read before
        # then.
        if term < self._newest and lease is not None and node.on_time and lease(core):
            raise Violation(
                ONE_LEASE,
                f"{node} still considers its leader lease from term {term} valid, but {self._leaders[self._newest]} is the leader "
                f"of the later term {self._newest}",
            )
        self._steps += 1
        if not self._steps % MATCH_CHECK_STEPS:
            self._compare_matches(node, core, term)

    def synced(self, node: ObservedNode, core: Core) -> None:
        """Called when the core has been notified of a completed sync and has no other input pending."""
        index = self._view.durable(core)
        entry = node.written.entries.get(index)
        if entry is not None and not node.disk.durable.holds(index, first_term(entry)):
            raise Violation(
                DURABLE_TRUE,
                f"{node} considers index {index} of term {entry.term} durable, but its disk holds {node.disk.durable.entries.get(index)}",
            )

    def sends(self, node: ObservedNode, to: NodeId, message: Message) -> None:
        """Called when the node sends a message."""
        grant = self._view.granted(message)
        if grant is not None:
            term, candidate = grant
            candidate = to if candidate is None else candidate
            self._voted(node.storage, term, candidate)
            if not self._has_promised(node, term, candidate):
                raise Violation(
                    VOTE_DURABLE,
                    f"{node} sends a vote for {candidate} in term {term} before that vote is durable; its disk holds "
                    f"{node.disk.durable.promise}",
                )
        if self._engine.asks is not None and (asked := self._engine.asks(message)) is not None:
            term, index, last_term = asked
            # The request may refer to entries that the node has since truncated.
            lost = node.written.holds(index, last_term) and not node.disk.durable.holds(index, last_term)
            if lost or not self._has_promised(node, term, node.name):
                raise Violation(
                    ASKED_DURABLE,
                    f"{node} requests votes in term {term} too early: its own vote, or its log up to index {index}, is not yet durable",
                )

    def _has_promised(self, node: ObservedNode, term: int, vote: NodeId) -> bool:
        """Returns whether the node's disk records this vote or a later term."""
        promise = node.disk.durable.promise
        kept = vote if self._engine.keeps_votes else None
        return promise is not None and (self._view.promised(promise) == (term, kept) or self._view.promised(promise)[0] > term)

    def applied(self, node: ObservedNode, entry: Entry, result: bytes) -> None:
        """Called when the node's state machine has applied one entry."""
        machine = node.machine
        if machine.digest != self.committed_log.digests[machine.applied]:
            raise Violation(
                COMMITTED_PREFIXES, f"the entries that {node} has applied up to index {machine.applied} differ from the committed log"
            )
        if entry.kind == Kind.COMMAND and machine.tracker is not None:
            self.exactly_once.applied(node, entry, result, machine.tracker.index == entry.index)

    def freezes(self, node: ObservedNode, image: Image) -> None:
        """Called when the node takes a snapshot of its own state."""
        index, term = image.snapshot.index, image.snapshot.term
        if not node.disk.durable.holds(index, term):
            raise Violation(
                FROZEN_DURABLE,
                f"{node} takes a snapshot at index {index} of term {term}, but its durable log ends at {node.disk.durable.last}",
            )
        self.snapshot(node, image)

    def snapshot(self, node: ObservedNode, image: Image) -> None:
        """Called when a snapshot image has been created or is about to be restored."""
        index = image.snapshot.index
        if (
            index > self.committed_log.end
            or image.digest != self.committed_log.digests[index]
            or image.snapshot.term != self.committed_log.terms[index]
        ):
            raise Violation(SNAPSHOT_STATE, f"{node} has the snapshot {image}, which does not match a replay of the committed log")

    def answers(self, node: ObservedNode, operation: Operation) -> None:
        """Called when the node serves a read from its current state."""
        applied = node.machine.applied
        if applied < operation.floor:
            invariant = FRESH_LEASE_READ if operation.kind == "lease" else FRESH_READ
            raise Violation(
                invariant, f"{node} serves a stale read at index {applied}; index {operation.floor} was acknowledged before the read began"
            )
        self.acknowledged = max(self.acknowledged, applied)

    def floor(self, node: ObservedNode) -> int:
        """Returns the highest index that has been acknowledged to any client. A request that arrives at `node` now must observe
        this index.
        """
        return self.acknowledged

    def goal(self) -> int:
        """Returns the index up to which all members must converge."""
        return self.committed_log.end

    def members(self) -> list[Member]:
        """Returns the members that must converge."""
        return list(self.committed_log.configuration.members)

    def agreed(self, node: ObservedNode) -> int:
        """Returns how far the node has converged, which is the last index of the common history that it has applied."""
        return node.machine.applied

    def acknowledges(self, node: ObservedNode, operation: Operation, index: int) -> None:
        """Called when the node acknowledges a write to its client."""
        if self.committed_log.origin(index) != operation.token:
            raise Violation(
                ANSWER_TRUE,
                f"{node} acknowledges {operation.data!r} at index {index}, but proposal {self.committed_log.origin(index):x} is "
                "committed there",
            )
        if index <= operation.floor:
            raise Violation(
                REAL_TIME,
                f"{node} commits a write at index {index}, but the write must come after index {operation.floor}, which was "
                "acknowledged before the write began",
            )
        self.acknowledged = max(self.acknowledged, index)

    def full_check(self) -> None:
        """Checks that the durable logs together still hold every committed entry. The incremental checks cannot verify this."""
        # Suppose that an entry was committed under a configuration that was itself never committed. The entry is then stored on a quorum of
        # that configuration. Every quorum of the previous configuration intersects that quorum, and so includes a node that holds the
        # entry. A node that lost its disk has no vote, so it cannot help to elect a leader that lacks the entry.
        end, configuration = self.committed_log.end, self.committed_log.configuration
        able = [node for node in self._nodes.values() if node.votes_in(configuration)]
        lacking = sum(not node.disk.durable.holds(end, self.committed_log.terms[end]) for node in able)
        if 2 * lacking > len(configuration.voters):
            raise Violation(QUORUM_DURABLE, self._holders(end))
        for node in self._nodes.values() if not self._engine.slots else ():
            log = node.disk.durable
            if len(log.entries) != log.last - log.base:
                raise Violation(
                    LOG_MATCHING,
                    f"{node} has a gap in its durable log, which starts after index {log.base} and holds the indexes {sorted(log.entries)}",
                )

    # --- individual checks ---

    def _committed(self, node: ObservedNode, core: Core, committed: list[Entry], leads: bool) -> None:
        committed_log, first = self.committed_log, False
        if committed[0].index != node.taken + 1 or committed[-1].index != node.taken + len(committed):
            raise Violation(
                COMMITTED_PREFIXES,
                f"{node} commits indexes {[entry.index for entry in committed]}, but the indexes must be consecutive and start "
                f"at {node.taken + 1}",
            )
        for entry in committed:
            new = committed_log.commit(entry, str(node), node.term)
            if new and self._engine.slots and not self._quorum_holds(entry.index, [committed_log.governing(entry.index)]):
                raise Violation(QUORUM_DURABLE, f"{node} commits {self._holders(entry.index)}")
            first = new or first
        node.taken = committed[-1].index
        if not first or self._engine.slots:
            return
        last = committed[-1]
        if self._engine.own_term and leads and last.term != node.term:
            raise Violation(
                OWN_TERM, f"{node} commits index {last.index} of term {last.term} by counting replicas, but its own term is {node.term}"
            )
        # A leader may have counted acknowledgements and then appended the next configuration within the same batch of inputs.
        configurations = [core.configuration, node.written_configuration()] if leads else self._configurations(core.configuration)
        if not self._quorum_holds(last.index, configurations):
            raise Violation(QUORUM_DURABLE, f"{node} commits {self._holders(last.index)}")
        for other in self._nodes.values():
            if other.leads > node.term and other.core is not None and not other.written.holds(last.index, last.term):
                raise Violation(
                    LEADER_COMPLETE,
                    f"{other} leads term {other.leads} but lacks the committed entry at index {last.index} of term {last.term}",
                )

    def _quorum_holds(self, index: int, configurations: list[Configuration]) -> bool:
        term = self.committed_log.terms[index]
        for configuration in configurations:
            voters = [self._nodes[name] for name in configuration.voters if name in self._nodes]
            count = sum(node.disk.durable.holds(index, term) or not node.votes_in(configuration) for node in voters)
            if 2 * count > len(configuration.voters):
                return True
        return False

    def _configurations(self, own: Configuration) -> list[Configuration]:
        """Returns the configurations that could be in effect.

        These are the last committed configuration and any later configuration in the log of any node, including stopped nodes.
        """
        found = [self.committed_log.configuration]
        for configuration in (
            own,
            *(node.core.configuration if node.core is not None else node.written_configuration() for node in self._nodes.values()),
        ):
            if configuration.index > self.committed_log.configuration.index:
                found.append(configuration)
        return found

    def _holders(self, index: int) -> str:
        term = self.committed_log.terms[index]
        held = [name for name, node in self._nodes.items() if node.disk.durable.holds(index, term)]
        voters = sorted(self.committed_log.configuration.voters)
        return f"index {index} of term {term}, which is durable only on {held} (the voters are {voters})"

    def _truncates(self, node: ObservedNode, effects: Effects, leading: bool) -> None:
        assert effects.truncate is not None
        index = effects.truncate + 1
        here = node.written.entries.get(index)
        if here is None:
            return
        if leading:
            raise Violation(LEADER_APPENDS, f"{node} truncates its own log after index {effects.truncate} while it is the leader")
        self._drops(node, index, here.term)
        if effects.entries and effects.entries[0].index == index and effects.entries[0].term == here.term:
            raise Violation(MATCHING_KEPT, f"{node} truncates index {index} of term {here.term} and then writes the same entry again")

    def _drops(self, node: ObservedNode, index: int, term: int) -> None:
        """Checks the truncation of the node's log from `index` onwards."""
        if index <= self.committed_log.end and term == self.committed_log.terms[index]:
            raise Violation(MATCHING_KEPT, f"{node} truncates index {index} of term {term}, which is committed")

    def _promises(self, node: ObservedNode, promise: Message) -> None:
        term, vote = self._view.promised(promise)
        before, voted = node.promised
        if term < before:
            raise Violation(TERM_GROWS, f"{node} writes term {term} to disk after it has already written the later term {before}")
        if term == before and voted is not None and vote != voted:
            raise Violation(ONE_VOTE, f"{node} writes a vote for {vote} in term {term} after voting for {voted}")
        node.promised = (term, vote)

    def _voted(self, voter: str, term: int, candidate: NodeId | None) -> None:
        if candidate is not None and self._votes.setdefault((voter, term), candidate) != candidate:
            raise Violation(ONE_VOTE, f"{voter} votes for both {self._votes[voter, term]} and {candidate} in term {term}")

    def _identify(self, node: ObservedNode, entries: list[Entry]) -> None:
        """Checks the Log Matching property by induction. In all logs, an (index, term) pair must identify the same entry and the same term
        for the previous entry.
        """
        identities, log = self._identities, node.written
        before = entries[0].index - 1
        previous = log.entries.get(before)
        term = previous.term if previous is not None else log.snapshot.term if log.snapshot is not None and before == log.base else 0
        for entry in entries:
            known = identities.setdefault((entry.index, entry.term), (entry.origin, entry.kind, entry.data, term))
            if known != (entry.origin, entry.kind, entry.data, term):
                raise Violation(
                    LOG_MATCHING,
                    f"{node} writes {entry} after an entry of term {term}, but another log has a different entry at the same "
                    f"index and term; that entry's proposal ID, kind, data and previous term are {known}",
                )
            term = entry.term

    def _begins_to_lead(self, node: ObservedNode, core: Core, term: int) -> None:
        who = (node.name, node.incarnation)
        if self._leaders.setdefault(term, who) != who:
            raise Violation(ONE_LEADER, f"{node} becomes the leader of term {term}, but {self._leaders[term]} has already led that term")
        self._voted(node.storage, term, node.name)
        node.leads, self._newest = term, max(self._newest, term)
        if self._engine.votes:
            voters = core.configuration.voters
            disks = {one.name: one.storage for one in core.configuration.members if one.voter}
            granted = sorted(voter for voter, disk in disks.items() if self._votes.get((disk, term)) == node.name)
            if 2 * len(granted) <= len(voters):
                raise Violation(
                    ELECTED, f"{node} leads term {term} without a majority; of the voters {sorted(voters)}, only {granted} voted for it"
                )
        end = self.committed_log.end if not self._engine.slots else 0
        while end and self.committed_log.decided_in[end] >= term:
            end -= 1
        if not node.written.holds(end, self.committed_log.terms[end]):
            raise Violation(LEADER_COMPLETE, f"{node} leads term {term} but lacks {self._holders(end)}")

    def _changes(self, node: ObservedNode, entry: Entry, commit: int) -> None:
        """Checks that a leader starts a membership change only after it has committed both the previous change and an entry of its own
        term.

        See Ongaro's Raft thesis, section 4.1, and its 2015 correction.
        """
        former = node.written_configuration(below=entry.index)
        if former.index > commit:
            raise Violation(
                ONE_CHANGE,
                f"{node} starts a membership change at index {entry.index} while the change at index {former.index} is "
                f"uncommitted (the commit index is {commit})",
            )
        if self._engine.own_term and commit <= self.committed_log.end and self.committed_log.terms[commit] != entry.term:
            raise Violation(
                ONE_CHANGE,
                f"{node} starts a membership change at index {entry.index} before it has committed an entry in term {entry.term}",
            )
        now = Configuration.decode(entry.data, entry.index)
        if len(now.voters ^ former.voters) > 1:
            raise Violation(
                ONE_CHANGE, f"{node} changes more than one voter in a single step, from {sorted(former.voters)} to {sorted(now.voters)}"
            )

    def _compare_matches(self, node: ObservedNode, core: Core, term: int) -> None:
        members = core.configuration
        # The key is the member's numeric ID, because a node that rejoins under the same name gets a new ID and starts with a new match
        # index.
        now = {member.number: match for name, match in self._view.matches(core).items() if (member := members.get(name)) is not None}
        known_term, known = self._matches.get(node.name, (0, {}))
        if known_term == term:
            for peer, match in now.items():
                if match < known.get(peer, 0):
                    raise Violation(MATCH_GROWS, f"{node} lowers the match index of member {peer} from {known[peer]} to {match}")
        self._matches[node.name] = (term, now)
