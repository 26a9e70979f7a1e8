"""AT mode, as in Seata: plain SQL whose local transactions commit immediately and are undone if the global transaction rolls back.

Each local transaction writes the before and after images of its rows to an undo log.

    resource_manager                    manages each local transaction from its first statement to the end of its undo
    interception, recorder, capturing/  phase one: runs the application's statements and records their changes
    row_locks                           the global locks on the changed rows
    record, undo_table                  the undo record, and the undo log table that stores it
    restoring/                          phase two: restores the before images
    syntax/, explanation                the clauses of a statement, and what AT mode would do with it
    dialects/, sql, catalog, rows       differences between databases, SQL execution, table definitions, and row access by key

Invariant: a local transaction commits only if all of its writes are recorded, and an undo reports a row as restored only after verifying
it.
"""
