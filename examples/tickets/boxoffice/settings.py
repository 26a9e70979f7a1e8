"""The Django settings. supervisor.py provides the environment variables."""

import os
from pathlib import Path

DATA = Path(os.environ["BOXOFFICE_DATA"])

SECRET_KEY = "for the example only"
ALLOWED_HOSTS = ["127.0.0.1", "localhost"]
INSTALLED_APPS = ["boxoffice", "quorate.django"]
TIME_ZONE = "UTC"
ROOT_URLCONF = "boxoffice.views"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"log": {"class": "logging.StreamHandler"}},
    "root": {"handlers": ["log"]},
}

if "PGDATABASE" in os.environ:  # The other PG* variables supply the host, the port and the user.
    DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["PGDATABASE"], "CONN_MAX_AGE": 60}}
else:
    SQLITE = {"timeout": 20, "transaction_mode": "IMMEDIATE", "init_command": "PRAGMA journal_mode=WAL"}
    DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": DATA / "shop.db", "OPTIONS": SQLITE}}

QUORATE = {
    "ENDPOINTS": os.environ["QUORATE_ENDPOINTS"],
    "SERVICE": "boxoffice",
    "DATABASES": {"default": {"NAME": "boxoffice"}},
    "OUTBOX": {"PUBLISHER": "boxoffice.tasks.publish", "LEASE": 10},
}

CELERY_BROKER_URL = f"redis+socket://{DATA}/redis.sock"
CELERY_TASK_ACKS_LATE = CELERY_TASK_REJECT_ON_WORKER_LOST = True  # A task whose process is killed runs again.
