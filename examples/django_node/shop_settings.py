"""The settings of the site in shop.py."""

DEBUG = True
SECRET_KEY = "for this example"
ALLOWED_HOSTS = ["*"]
ROOT_URLCONF = "shop"
MIDDLEWARE = ["shop.GeraftErrors"]
