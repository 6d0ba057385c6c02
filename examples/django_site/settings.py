"""Models, sessions and cache live in the processes of the site: there is no database server and no Redis."""

from pathlib import Path

BASE_DIR = Path(__file__).resolve().parent
DEBUG = True
SECRET_KEY = "an example: choose a secret of your own"
ROOT_URLCONF = "urls"
TIME_ZONE = "UTC"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
DATABASES = {"default": {}}
INSTALLED_APPS = ["shop"]
MIDDLEWARE = ["django.contrib.sessions.middleware.SessionMiddleware"]
SESSION_ENGINE = "geraft_django.sessions"  # it needs no table, so the first page works without `migrate`

INSTALLED_APPS = [*INSTALLED_APPS, "geraft_django"]
MIDDLEWARE = ["geraft_django.middleware.GeraftMiddleware", *MIDDLEWARE]
DATABASES["default"].update(ENGINE="geraft_django.db", NAME="default", OPTIONS={})
GERAFT = {"ROLE": "spawn"}

CACHES = {"default": {"BACKEND": "geraft_django.cache.GeraftCache"}}
STORAGES = {
    "default": {"BACKEND": "geraft_django.storage.GeraftStorage"},
    "staticfiles": {"BACKEND": "django.contrib.staticfiles.storage.StaticFilesStorage"},
}
MEDIA_URL = "/media/"
