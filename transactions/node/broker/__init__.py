"""The part of the message broker that runs in the nodes: the state machine, and the leader's delivery of messages."""
