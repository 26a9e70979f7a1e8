"""Topics on a replicated log of their own: messages that become visible with a transaction, or never, and groups of consumers.

broker/ runs in the nodes and client/ in the application. Neither imports the other; they share only the modules directly in this package.
"""
