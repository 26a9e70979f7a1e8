"""Decides which node is the primary. The first primary is the member with the lowest ID, and an operator chooses each later one.

Roles change only in this module, and a timeout never promotes a node.

A manual promotion (ForcePrimary) makes a replica the primary, even if writes are lost. A former primary that is still running continues
until it learns of the new generation.

In a planned switchover (transfer), the primary stops accepting proposals, waits until the successor has the whole log, steps down durably,
and only then notifies the successor. Nothing is lost. If the successor dies at that moment, there is no primary until an operator promotes
one.
"""

from quorate.protocols.core import NO_ORIGIN, Kind, NodeId, Reason, Token
from quorate.protocols.logship.messages import TakeOver, next_generation
from quorate.protocols.logship.roles import PendingPrimary, Primary, Replica, Retired, Switchover
from quorate.protocols.logship.shipping import LogShipper
from quorate.protocols.logship.state import LogshipState


class RoleTransitions:
    """Moves a node between the replica, pending primary, primary and retired roles."""

    def __init__(self, state: LogshipState, shipping: LogShipper) -> None:
        self.state = state
        self.shipping = shipping

    def begin(self, *, fresh: bool) -> None:
        """Restores the node's role at startup. A node that was the primary remains the primary, and a node that gave up that role in a
        switchover remains retired.
        """
        state = self.state
        if state.primary == state.node:
            if state.heir:
                state.role = Retired(state.heir, state.timer)
            elif state.number:
                state.role = PendingPrimary(by_hand=False)
        elif fresh and state.number and state.number == self._lowest_number():
            self._promote(PendingPrimary(by_hand=False))
        elif state.primary:
            state.role = Replica(state.primary)

    def _lowest_number(self) -> int:
        """Returns the lowest member number among the voters. That member is the first primary of a new cluster."""
        return min((member.number for member in self.state.configuration.members if member.voter), default=0)

    def force_promotion(self, name: NodeId, token: Token) -> None:
        """Promotes this node at an operator's request. The operator is responsible for any lost writes."""
        state = self.state
        match state.role:
            case _ if name != state.node:
                detail = f"this node is {state.node}; send a forced promotion to {name} itself"
                state.refuse(token, Reason.BAD_CHANGE, state.leader, detail)
            case Primary():
                state.out.done.append(token)
            case PendingPrimary() as me:
                me.tokens.append(token)
            case _ if not state.number:
                detail = f"cannot promote {name}, because its latest configuration does not list it as a voter with its current disk"
                state.refuse(token, Reason.BAD_CHANGE, state.leader, detail)
            case _ if state.generation and not state.log.last:
                detail = f"{name} has an empty log; promoting it would make all other nodes discard their data"
                state.refuse(token, Reason.BAD_CHANGE, state.leader, detail)
            case before:
                self._end(before)
                state.note("promoted_by_hand", last=state.log.last, commit=state.commit, former=state.primary or None)
                self._promote(PendingPrimary(by_hand=True, tokens=[token]))

    def on_take_over(self, message: TakeOver) -> None:
        """Takes over from a primary that has stepped down, provided that this node still has all the entries that it acknowledged."""
        state, log = self.state, self.state.log
        if state.number and state.rules.may_take_over(log, message.index, message.term):
            self._promote(PendingPrimary(by_hand=False))
        else:
            state.note("take_over_declined", index=message.index, last=log.last)

    def _promote(self, heir: PendingPrimary) -> None:
        state = self.state
        state.set_tenure(next_generation(state.generation, state.number), state.node)
        state.role = heir
        self.advance()

    def advance(self) -> None:
        """Completes a pending promotion once the new generation is durable. This is called after each sync and on each tick."""
        state, log = self.state, self.state.log
        heir = state.role
        if not isinstance(heir, PendingPrimary) or not state.rules.leads(durable=state.promise_durable):
            return
        opens = log.last_term != state.generation
        first = log.last + 1 if opens else log.last
        me = Primary(state.options.semisync, heartbeat_at=state.now, first_index=first)
        state.role = me
        self.shipping.track_peers(me)
        if opens:
            self._open_generation()
        state.out.done += heir.tokens
        state.note("became_primary", by_hand=heir.by_hand, first=first)

    def _open_generation(self) -> None:
        """Appends the first entry of this primary's generation, which repeats the configuration if the membership has ever changed.

        A node refuses a peer whose disk it does not know, unless the peer's configuration is newer (cluster/peers/handshake.py). After a
        split brain, a history that has to be discarded can contain the newest configuration. Its nodes would then refuse this primary
        forever if the primary's disk was replaced only in the primary's own history.
        """
        state = self.state
        if state.configuration.index:
            state.adopt_configurations([state.log.add(state.generation, NO_ORIGIN, Kind.CONFIGURATION, state.configuration.encode())])
        else:
            state.log.add(state.generation, NO_ORIGIN, Kind.NOOP, b"")

    def follow(self, generation: int, primary: NodeId | None) -> None:
        """Becomes a replica. This happens when the node learns of a newer generation, or first hears from the primary of the
        current one.
        """
        state, before = self.state, self.state.role
        state.set_tenure(generation, primary or "")
        self._end(before, primary)
        state.role = Replica(primary)
        state.note("follows", primary=primary)

    def _end(self, before: Primary | PendingPrimary | Retired | Replica, successor: NodeId | None = None) -> None:
        """Completes or fails the requests that were pending in the previous role."""
        state = self.state
        match before:
            case Primary():
                state.note("stepped_down", last=state.log.last, commit=state.commit)
                for token in before.reads:
                    state.refuse(token, Reason.NOT_LEADER, successor)
                if before.switchover is not None:
                    self._fail(before.switchover.token, "another node became the primary in the meantime")
            case PendingPrimary():
                for token in before.tokens:
                    self._fail(token, "another node was promoted at the same time")
            case Retired(token=token) if token is not None:
                if successor == before.heir:
                    state.out.done.append(token)
                else:
                    self._fail(token, "another node became the primary in the meantime")

    # Planned switchover

    def hand_over(self, to: NodeId, token: Token) -> None:
        state, me = self.state, self.state.role
        if not isinstance(me, Primary):
            state.refuse(token, Reason.NOT_LEADER, state.leader)
        elif to not in state.configuration.voters:
            state.refuse(token, Reason.BAD_CHANGE, state.node, f"{to} is not a voter")
        elif me.switchover is not None:
            state.refuse(token, Reason.TRANSFER_FAILED, state.node, f"a transfer to {me.switchover.to} is already in progress")
        elif to == state.node:
            state.out.done.append(token)
        else:
            me.switchover = Switchover(to, token, state.timer + state.options.silence_ticks, me.round + 1)
            me.heartbeat_at = state.now
            state.note("transfer_started", to=to)

    def advance_hand_over(self, me: Primary) -> None:
        """Steps down once the successor is known to be alive and has the whole log. It is called once per batch of inputs."""
        state, switchover = self.state, me.switchover
        assert switchover is not None, state
        peer = me.peers.get(switchover.to)
        last = state.log.last
        settled = state.commit == last
        if peer is None or peer.acked_round < switchover.round or not settled or not state.rules.may_hand_over(peer.match, last):
            return
        state.set_tenure(state.generation, state.node, switchover.to)
        for token in me.reads:
            state.refuse(token, Reason.NOT_LEADER, None)
        state.role = Retired(switchover.to, state.timer, switchover.token, state.timer + state.options.silence_ticks)
        state.note("retired", heir=switchover.to, last=last)
        self._send_take_over(state.role)

    def _send_take_over(self, me: Retired) -> None:
        """Sends `TakeOver` once the hard state that records the step-down has been synced."""
        state, log = self.state, self.state.log
        me.notified_at = state.timer
        state.send_after_sync(me.heir, TakeOver(state.generation, log.last, log.last_term))

    def tick(self) -> None:
        state = self.state
        match state.role:
            case PendingPrimary():
                self.advance()
            case Primary(switchover=Switchover() as switchover) as me if state.timer >= switchover.deadline:
                me.switchover = None
                self._fail(switchover.token, f"{switchover.to} did not catch up in time; {state.node} remains the primary")
            case Retired() as retired:
                if state.timer - retired.notified_at >= state.options.heartbeat_ticks:
                    self._send_take_over(retired)
                if retired.token is not None and state.timer >= retired.deadline:
                    detail = (
                        f"{state.node} has stepped down, but {retired.heir} has not confirmed that it took over; it may still "
                        f"do so. If it has failed, force a promotion: {state.node} has the complete log"
                    )
                    self._fail(retired.token, detail)
                    retired.token = None

    def _fail(self, token: Token, detail: str) -> None:
        self.state.refuse(token, Reason.TRANSFER_FAILED, self.state.leader, detail)
        self.state.note("transfer_failed", detail=detail)
