"""Durable sagas: transactions with a journal, whose function any process of the service can continue.

api.py has the public classes, worker.py takes runs from the leader, execution.py replays a run's function, attempts.py calls its actions,
and journal.py logs its progress, in the encodings of model/sagas/values.py and failures.py.
"""
