"""The WSGI application that gunicorn serves."""

from importlib import import_module

from django.conf import settings
from django.core.wsgi import get_wsgi_application

application = get_wsgi_application()
import_module(settings.ROOT_URLCONF)  # With --preload, the views and their locks and limiters are created once, before gunicorn forks.
