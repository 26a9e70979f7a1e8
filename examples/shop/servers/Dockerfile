# PostgreSQL, MariaDB and RabbitMQ from Debian's packages, with the databases already created. docker-compose.yml selects the server to run.
FROM python:3.15-slim-bookworm
RUN apt-get update \
 && DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends mariadb-server postgresql rabbitmq-server \
 && rm -rf /var/lib/apt/lists/*
RUN echo "host all all all scram-sha-256" >>/etc/postgresql/15/main/pg_hba.conf \
 && pg_ctlcluster 15 main start \
 && su postgres -c "psql -c \"CREATE USER shop PASSWORD 'shop'\" -c 'CREATE DATABASE shop OWNER shop' -c 'CREATE DATABASE bank OWNER shop'" \
 && pg_ctlcluster 15 main stop
RUN mkdir -p /run/mysqld && chown mysql /run/mysqld \
 && printf "CREATE DATABASE warehouse;\nCREATE USER shop@'%%' IDENTIFIED BY 'shop';\nGRANT ALL ON warehouse.* TO shop@'%%';\nSHUTDOWN;\n" >/tmp/first.sql \
 && mariadbd --user=mysql --skip-networking --init-file=/tmp/first.sql
