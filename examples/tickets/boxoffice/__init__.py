"""A ticket shop: a Django project with one app, and its Celery application."""

from celery import Celery

app = Celery("boxoffice")
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()
