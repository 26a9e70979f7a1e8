"""Durable sagas: transactions with a journal, whose function any process of the service can continue.

records.py, commands.py, status.py and log.py are shared with the nodes and with tools. In the application, api.py has the public classes,
runner.py takes runs from the leader, execution.py replays a run's function, attempts.py calls its actions, and journal.py logs its
progress, in the encodings of values.py and failures.py. The nodes' side is in coordinator/sagas.
"""
