"""The part of topics that runs in the nodes: the state machine, and the leader's delivery of messages."""
