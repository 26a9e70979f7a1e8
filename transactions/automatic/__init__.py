"""AT mode: plain SQL whose local transactions commit at once, and are undone from images of their rows if the whole is rolled back.

    tokens, analysis, statement     the clauses of a statement, or why it is refused
    dialect, postgresql, mariadb,   what differs between databases
    sqlite
    sql, catalogue, rows, audit     running SQL, definitions of tables, rows by key, and the database's own count of writes
    interception, recorder          phase one: run the application's statements and record their changes
    capture, inserts, new_rows,     how the images of each kind of statement are obtained
    modifications, dependents,
    locking_reads
    record, record_format_1,        the undo record, and the table that holds it
    undo_table
    rollback, undo, restoring,      phase two: compare, write back, verify, and describe what remains
    trigger_columns, differences
    database, sessions              local transactions from their first statement to the end of their undo

The invariant: a local transaction commits only if all its writes are recorded, and an undo counts only what it has verified.
"""
