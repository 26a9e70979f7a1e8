name: one-way
doc: The leader can send but not receive, and then it can receive but not send. The same then happens to a follower's link with the leader.
duration: 24s
schedule:
  - {at: 0s, for: 4s, fault: one-way follower / leader}
  - {after: 2s, for: 4s, fault: one-way leader / follower}
  - {after: 2s, for: 4s, fault: one-way one-follower / leader}
  - {after: 2s, for: 4s, fault: one-way leader / one-follower}
