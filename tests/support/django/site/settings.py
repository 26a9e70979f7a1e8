"""The settings of the test project. SITE_SETTINGS holds the rest of them as JSON."""

import json
import os
import sys

SECRET_KEY = "only for tests"
INSTALLED_APPS = ["django.contrib.sessions", "shop", "quorate.django"]
MIDDLEWARE = ["django.contrib.sessions.middleware.SessionMiddleware", "quorate.django.TransactionMiddleware"]
ROOT_URLCONF = "shop.urls"
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
USE_TZ = True
globals().update(json.loads(os.environ["SITE_SETTINGS"]))

if "backends.mysql" in os.environ["SITE_SETTINGS"]:
    import pymysql

    pymysql.version_info = (2, 2, 1, "final", 0)  # Django checks the version of mysqlclient.
    pymysql.install_as_MySQLdb()

if os.environ.get("SITE_PSYCOPG2"):  # Django uses psycopg2 only if it cannot import psycopg.
    sys.modules["psycopg"] = None
    import django.db.backends.postgresql.base  # noqa: F401

    del sys.modules["psycopg"]
