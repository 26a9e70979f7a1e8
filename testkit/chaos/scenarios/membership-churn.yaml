name: membership-churn
doc: Members are taken out and brought back under load, the leader among them, and the leadership is handed over.
duration: 24s
cluster: {nodes: 5}
schedule:
  - {at: 0s, for: 3s, fault: remove one-follower}
  - {after: 2s, for: 2s, fault: transfer}
  - {after: 1s, for: 3s, fault: remove leader}
  - {after: 2s, for: 3s, fault: learner one-follower}
