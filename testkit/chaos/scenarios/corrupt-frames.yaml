name: corrupt-frames
doc: Bytes are changed in payloads, which their checksums show, and in headers, where the reader loses its place.
duration: 20s
schedule:
  - {at: 0s, for: 6s, fault: corrupt 1%}
  - {after: 1s, for: 6s, fault: corrupt 1% --part header}
  - {after: 1s, for: 5s, fault: tear 1%}
