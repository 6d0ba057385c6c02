"""Sessions and cache live in the processes of the site: there is no Redis and no database."""

from pathlib import Path

DEBUG = True
SECRET_KEY = "an example: choose a secret of your own"
ROOT_URLCONF = "urls"
TIME_ZONE = "UTC"
MIDDLEWARE = [
    "geraft_django.middleware.GeraftMiddleware",
    "django.contrib.sessions.middleware.SessionMiddleware",
]

INSTALLED_APPS = ["geraft_django"]
GERAFT = {"DIRECTORY": Path(__file__).with_name("data") / "n1"}
CACHES = {"default": {"BACKEND": "geraft_django.cache.GeraftCache"}}
SESSION_ENGINE = "geraft_django.sessions"
