name: leader-kill-loop
doc: The leader is killed repeatedly. A new leader must be elected each time, and no acknowledged write may be lost.
duration: 20s
schedule:
  - {every: 5s, for: 2.5s, fault: kill leader}
