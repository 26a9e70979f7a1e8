"""The same transfer by every kind of transaction, for `quorate compare --transactions` and the benchmarks in scripts/.

transfers       one class for each kind
application     a process that transfers until it is killed
observations    what is looked at, from outside: rates, locks, what others read, what a crash leaves
measuring       one run: servers, rounds, results
rows            the rows of the table, and the claims
"""
