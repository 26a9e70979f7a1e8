"""AT mode: plain SQL whose local transactions commit at once, and are undone from images of their rows if the whole is rolled back.

    resource_manager                    local transactions, from their first statement to the end of their undo
    interception, recorder, capturing/  phase one: run the application's statements and record their changes
    record, undo_table                  the undo record, and the table that holds it
    restoring/                          phase two: write the recorded rows back
    syntax/, explanation                the clauses of a statement, and what AT mode would do with it
    dialects/, sql, catalogue, rows     differences between databases, running SQL, definitions of tables, and rows by key

The invariant: a local transaction commits only if all its writes are recorded, and an undo counts only what it has verified.
"""
