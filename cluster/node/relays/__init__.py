"""Relayed connections, through which a client reaches any member from any other (cluster/client/relays.py).

The client opens a further connection to a node that it can reach, and names a member. That node, the relay (forwarding.py), opens a tunnel
to the member's peer port and describes the client. The member, the destination (serving.py), replaces the tunnel with an ordinary client
connection, and the relay then splices the two connections.

| Method | From | Effect |
|---|---|---|
| `can_relay(member)` | a client | Succeeds if the member has just answered this node |
| `relay(member, user, secret)` | a client | After the response, the connection leads to the member, where the client has yet to log in |
| `identify_new_disk(member)` | an operator | Returns the identity of a member that has lost its disk, to which nothing is relayed |
| `serve_relayed(host, port, is_encrypted, certificate)` | a relay | After the response, the tunnel is that client's connection |
| `drain_relayed()` | a stopping relay | The destination finishes the requests of the relay's clients, and asks them to disconnect |
"""
