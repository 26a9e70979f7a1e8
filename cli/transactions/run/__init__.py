"""`quorate transactions run`: runs one distributed transaction and prints its phases.

`command` declares the options, and `plan` validates them. `execution` runs or recovers the transaction, whose participants are in `keys`,
`sql`, `services` and `demo` and implement `participant`. `timeline` prints what happens.
"""
