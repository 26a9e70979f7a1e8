name: corrupt-frames
doc: Bytes are corrupted in payloads, where checksums detect them, and in headers, where the reader loses the frame boundary.
duration: 20s
schedule:
  - {at: 0s, for: 6s, fault: corrupt 1%}
  - {after: 1s, for: 6s, fault: corrupt 1% --part header}
  - {after: 1s, for: 5s, fault: tear 1%}
