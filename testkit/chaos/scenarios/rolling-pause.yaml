name: rolling-pause
doc: Each node in turn is paused for longer than an election takes, and then resumes unaware of the pause.
duration: 20s
schedule:
  - {at: 0s, for: 2.5s, fault: pause n1}
  - {after: 1s, for: 2.5s, fault: pause n2}
  - {after: 1s, for: 2.5s, fault: pause n3}
  - {after: 1s, for: 2.5s, fault: pause leader}
  - {after: 1s, for: 2.5s, fault: pause leader}
