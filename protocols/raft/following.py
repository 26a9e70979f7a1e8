"""Raft follower: append the leader's entries, acknowledge them once they are durable, and install snapshots.

This is AppendEntries with the log matching check and conflict hints (Raft thesis 3.5). A matching suffix is never truncated.
"""

from quorate.protocols.core import InvalidMessage, NodeId
from quorate.protocols.raft.messages import Append, Appended, Commit, Heartbeat, HeartbeatReply, Rejected
from quorate.protocols.raft.roles import Follower, RaftState
from quorate.protocols.shared.log import unpack_run
from quorate.protocols.shared.snapshots import Snapshots
from quorate.protocols.shared.voting import core


class RaftFollowerHandler(core.FollowerHandler):
    """Keeps a follower's log in sync with the leader's log."""

    def __init__(self, state: RaftState, snapshots: Snapshots) -> None:
        self.state = state
        self.snapshots = snapshots

    def on_append(self, me: Follower, sender: NodeId, message: Append, own_terms: set[int]) -> None:
        state, log = self.state, self.state.log
        previous = message.previous_index
        if previous < log.base:
            # These entries are already committed here. Report the commit index so that the leader continues from there.
            self._acknowledge(me, state.commit, message.round)
            return
        if not state.rules.previous_matches(log, previous, message.previous_term):
            self._reject_append(sender, message)
            return
        matched = previous
        if message.entries:
            entries = unpack_run(message.entries, previous, message.previous_term, state.term)
            matched = entries[-1].index
            known = state.rules.first_new(log, entries)
            if known < len(entries):
                new = entries[known:] if known else entries
                if new[0].index <= state.commit:
                    raise InvalidMessage(f"{sender} tried to replace entry {new[0].index}, but the log is committed up to {state.commit}")
                if new[0].index <= log.last:
                    self.snapshots.truncate(new[0].index - 1, own_terms)
                self.snapshots.blobs.keep(b"" if known else message.entries, new[0].index, matched)
                log.extend(new)
                state.adopt_configurations(new)
        commit = state.rules.commit_to_believe(message.commit, matched)
        if commit > state.commit:
            state.commit = min(commit, log.last)
        self._acknowledge(me, matched, message.round)

    def _acknowledge(self, me: Follower, match: int, round_: int) -> None:
        """Schedules one acknowledgement for all appends in the current batch of inputs. The acknowledgement is sent once the entries are
        durable.
        """
        if me.ack is None or match > me.ack:
            me.ack = match
        if round_ > me.ack_round:
            me.ack_round = round_

    def _reject_append(self, sender: NodeId, message: Append) -> None:
        """Rejects an append that does not match the log.

        The reply names the conflicting term and its first index, so that the leader can skip back one term at a time (3.5).
        """
        state, log = self.state, self.state.log
        previous = message.previous_index
        term = log.term_at(previous)
        if term is None:
            reply = Rejected(state.term, previous, 0, log.last + 1, message.round)
        else:
            reply = Rejected(state.term, previous, term, max(log.first_of_term(previous), state.commit + 1), message.round)
        state.send_after_sync(sender, reply)

    def on_heartbeat(self, sender: NodeId, message: Heartbeat) -> None:
        """Replies to a heartbeat immediately. The reply acknowledges no entries, so it does not have to wait for the disk (10.2.1)."""
        state = self.state
        self._adopt_commit(message.commit)
        reply = HeartbeatReply(state.term, message.round, state.log.last)
        state.send_after_promise(sender, reply)

    def on_commit(self, message: Commit) -> None:
        self._adopt_commit(message.index)

    def _adopt_commit(self, commit: int) -> None:
        """Adopts the leader's commit index, which the leader has capped at the last index that this node acknowledged.

        If the local log ends before that index, this node has lost entries that it had acknowledged. The index is then ignored, because the
        remaining entries may differ from the committed ones.
        """
        state = self.state
        if state.commit < commit <= state.log.last:
            state.commit = commit

    def flush(self) -> None:
        """Sends one acknowledgement for all entries that were received in the current batch of inputs."""
        state = self.state
        me = state.following
        if me is None or me.ack is None or me.leader is None:
            return
        reply = Appended(state.term, me.ack, me.ack_round)
        if state.rules.acks_after_sync():
            state.send_after_sync(me.leader, reply)
        else:
            state.send(me.leader, reply)
        me.ack = None

    def installed(self) -> None:
        """Acknowledges the commit index after a snapshot was installed or rejected as outdated.

        This is safe because every later leader also has the committed entries.
        """
        following = self.state.following
        if following is not None and following.leader is not None:
            self._acknowledge(following, self.state.commit, 0)
