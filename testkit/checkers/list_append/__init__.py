"""List-append transactions: the dependencies between them, and which isolation levels a history contradicts.

Read in this order: `transactions` (the operations), `versions` (what single reads show), `dependencies` and `graph` (who precedes whom),
`cycles`, `isolation` (which anomaly contradicts which level), `checker` (the verdict).
"""
