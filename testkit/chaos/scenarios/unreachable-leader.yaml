name: unreachable-leader
doc: The clients reach only the followers. Their traffic with the leader is first blocked silently, and then refused. The leader must stay, and every write must succeed.
duration: 20s
load: {timeout: 8s}
expect: {stable_leader: true, writes_succeed: true}
schedule:
  - {at: 0s, for: 10s, fault: cut --link client>leader --link leader>client}
  - {after: 4s, for: 6s, fault: refuse --link client>leader}
