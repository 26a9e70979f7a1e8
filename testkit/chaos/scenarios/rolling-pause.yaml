name: rolling-pause
doc: One node after another stands still for longer than an election takes, and then goes on as if nothing had happened.
duration: 20s
schedule:
  - {at: 0s, for: 2.5s, fault: pause n1}
  - {after: 1s, for: 2.5s, fault: pause n2}
  - {after: 1s, for: 2.5s, fault: pause n3}
  - {after: 1s, for: 2.5s, fault: pause leader}
  - {after: 1s, for: 2.5s, fault: pause leader}
