"""Topics on their own replicated log, with transactional messages and consumer groups.

broker/ runs in the nodes and client/ in the application. Neither imports the other, and they share only the modules in this package.
"""
