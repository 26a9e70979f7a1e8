name: leader-kill-loop
doc: The leader is killed, again and again. Each time another must lead, and nothing acknowledged may be lost.
duration: 20s
schedule:
  - {every: 5s, for: 2.5s, fault: kill leader}
