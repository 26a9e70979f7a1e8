name: everything
doc: The seed chooses from all faults that three nodes can survive, one or two at a time.
duration: 30s
random:
  every: 1s..4s
  for: 1s..4s
  stable: 2s
  together: 2
  faults:
    - kill leader
    - kill random
    - kill all
    - kill leader --torn-tail
    - kill random --lose-unsynced
    - stop leader
    - restart random
    - pause leader
    - pause random
    - isolate leader
    - isolate random
    - minority
    - partition n1 / n2 / n3
    - bridge leader,*
    - one-way leader / follower
    - one-way follower / leader
    - cut --link leader>one-follower
    - flapping 200ms
    - swizzle 300ms
    - delay 20ms
    - jitter 10ms±10ms --dist pareto
    - reorder 20% 30ms
    - drop 10%
    - duplicate 20%
    - corrupt 1%
    - corrupt 1% --part header
    - tear 1%
    - bandwidth 1MB/s
    - slicer 64B 1ms
    - slow-close 2s
    - limit-data 100kB
    - reset --link leader>*
    - half-open --link leader>*
    - refuse --link one-follower>*
    - black-hole --link leader>one-follower
    - clock random +5s
    - clock leader -5s
    - slow-disk random 50ms
    - stall-disk leader
    - damage-snapshot leader
    - full-disk random
    - fail-disk leader
    - flip-bit random
    - shorten-log random
    - roll-back-disk random
    - clone random
    - wipe-disk random
    - remove one-follower
    - learner one-follower
    - transfer
    - corrupt-state one-follower
