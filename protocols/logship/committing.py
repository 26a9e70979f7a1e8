"""Decides when a write is committed: once it is on the primary's disk, or once it is also on the disks of `acks` replicas.

The semi-synchronous mode follows MySQL's plugin with AFTER_SYNC. A write is logged and shipped, but it is neither applied nor acknowledged
to the client until the replicas have acknowledged it. If the acknowledgements do not arrive within the timeout, the primary falls back to
the asynchronous mode until enough replicas have caught up. It falls back immediately if the group has too few members. During a fallback,
the primary acknowledges writes that are only on its own disk, so the semi-synchronous guarantee holds only until the timeout expires.
"""

from quorate.protocols.logship.roles import Primary
from quorate.protocols.logship.shipping import LogShipper
from quorate.protocols.logship.state import LogshipState
from quorate.protocols.shared.progress import CatchUp


class Committer:
    """Advances a primary's commit index."""

    def __init__(self, state: LogshipState, shipping: LogShipper) -> None:
        self.state = state
        self.shipping = shipping

    def count(self, me: Primary) -> None:
        """Advances the commit index, and switches semi-synchronous replication on or off. It is called once per batch of inputs."""
        state, options = self.state, self.state.options
        waits = me.waiting_since is not None and state.timer - me.waiting_since >= options.ack_timeout_ticks
        if not me.counting_due and not waits:
            return
        me.counting_due = False
        own = state.rules.own_match(state.log)
        index = own
        if options.semisync:
            replicas = [peer for name, peer in me.peers.items() if name in state.configuration.voters]
            acked = state.rules.waits_for([peer.match for peer in replicas], options.acks)
            if not me.semisync:
                me.catch_up.advance(acked, state.log.last, state.timer, options.ack_timeout_ticks)
                if acked >= state.log.last or me.catch_up.fast:
                    me.semisync = True
                    state.note("semisync_on", acked=acked, last=state.log.last)
            elif len(replicas) < options.acks or (waits and acked < own):
                me.semisync = False
                me.catch_up = CatchUp(state.log.last, state.timer)
                state.note("semisync_off", acked=acked, last=state.log.last, waited=options.ack_timeout_ticks)
            index = min(own, acked) if me.semisync else own
        if index > state.commit:
            state.commit = index
            me.waiting_since = None
            me.committed(index)
        if state.commit >= own:
            me.waiting_since = None
        elif me.waiting_since is None:
            me.waiting_since = state.timer
