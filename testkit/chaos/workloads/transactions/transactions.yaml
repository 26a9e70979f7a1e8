name: transactions
doc: Nodes are killed and paused, one or two at a time, while transactions span databases and groups.
duration: 40s
load: {clients: 12, rate: 300, timeout: 3s}
random:
  every: 1s..4s
  for: 500ms..3s
  stable: 2s
  together: 2
  faults:
    - kill leader
    - kill random
    - kill leader --torn-tail
    - restart random
    - pause leader
    - pause random
    - isolate leader
