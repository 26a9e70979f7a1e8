"""Private PostgreSQL, MariaDB, Redis and ZooKeeper servers for tests, demonstrations and measurements."""
