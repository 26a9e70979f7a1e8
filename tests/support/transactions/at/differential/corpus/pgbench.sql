-- The built-in scripts of pgbench: tpcb-like, simple-update and select-only. reading.py describes the format.

-- databases: all
UPDATE pgbench_accounts SET abalance = abalance + -1234 WHERE aid = 2;
    SELECT abalance FROM pgbench_accounts WHERE aid = 2;
    UPDATE pgbench_tellers SET tbalance = tbalance + -1234 WHERE tid = 1;
    UPDATE pgbench_branches SET bbalance = bbalance + -1234 WHERE bid = 1;
    INSERT INTO pgbench_history (tid, bid, aid, delta, mtime) VALUES (1, 1, 2, -1234, CURRENT_TIMESTAMP);
UPDATE pgbench_accounts SET abalance = abalance + ${77} WHERE aid = ${3};
    SELECT abalance FROM pgbench_accounts WHERE aid = ${3};
    INSERT INTO pgbench_history (tid, bid, aid, delta, mtime) VALUES (${2}, ${1}, ${3}, ${77}, CURRENT_TIMESTAMP);
SELECT abalance FROM pgbench_accounts WHERE aid = 1;
