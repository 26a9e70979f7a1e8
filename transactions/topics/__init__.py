"""A message broker with topics, transactional messages and consumer groups. The broker has its own replicated log.

broker/ runs in the nodes and client/ in the application. Neither imports the other, and they share only the modules in this package.
"""
