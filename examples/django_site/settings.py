"""Models, sessions and cache live in the processes of the site: there is no database server and no Redis."""

import os
from pathlib import Path

BASE_DIR = Path(__file__).resolve().parent
DEBUG = True
SECRET_KEY = "an example: choose a secret of your own"
ROOT_URLCONF = "urls"
TIME_ZONE = "UTC"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS = ["shop"]
MIDDLEWARE = ["django.contrib.sessions.middleware.SessionMiddleware"]

INSTALLED_APPS += ["geraft_django"]
MIDDLEWARE.insert(0, "geraft_django.middleware.GeraftMiddleware")
DATABASES = {"default": {"ENGINE": "geraft_django.db"}}
CACHES = {"default": {"BACKEND": "geraft_django.cache.GeraftCache"}}
SESSION_ENGINE = "geraft_django.sessions"
STORAGES = {
    "default": {"BACKEND": "geraft_django.storage.GeraftStorage"},
    "staticfiles": {"BACKEND": "django.contrib.staticfiles.storage.StaticFilesStorage"},
}
MEDIA_URL = "/media/"
GERAFT = {"ROLE": "spawn", "CONSISTENCY": "lease"}
GERAFT["DIRECTORY"] = os.environ.get("GERAFT_DIRECTORY", BASE_DIR / "data" / "n1")
