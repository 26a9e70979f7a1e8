"""AT mode: plain SQL whose local transactions commit at once, and are undone from images of their rows if the whole is rolled back.

    syntax/                             the clauses of a statement
    dialects/                           what differs between databases
    sql, catalogue, rows                running SQL, definitions of tables, and rows by key
    interception, recorder, capturing/  phase one: run the application's statements and record their changes
    rehearsal                           a trial of the undo before the local commit
    record, record_format_1, undo_table the undo record, and the table that holds it
    rollback, undo, migrations          phase two: find the record, and compare it with the tables and rows as they are now
    restoring, attempts,                write rows back, verify them, and describe what remains
    trigger_columns, differences
    database, sessions                  local transactions from their first statement to the end of their undo

The invariant: a local transaction commits only if all its writes are recorded, and an undo counts only what it has verified.
"""
