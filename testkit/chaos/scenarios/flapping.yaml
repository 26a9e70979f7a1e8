name: flapping
doc: The leader's links go down and come back up several times a second, which interrupts every election and every stream.
duration: 20s
schedule:
  - {at: 0s, for: 5s, fault: "flapping 150ms --link leader>*"}
  - {after: 2s, for: 5s, fault: "flapping 400ms --link *"}
  - {after: 2s, for: 5s, fault: swizzle 300ms}
