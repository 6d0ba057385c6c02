"""A Django site in one file, whose state is the RaftApp in stock.py.

    GERAFT_DIRECTORY=~/example-data/django-stock gunicorn --chdir examples/stock_sites -w 2 django_shop:app
    curl -d 5 http://127.0.0.1:8000/stock/tea; curl http://127.0.0.1:8000/stock/tea

This file is also the site's manage.py: with the same variable, `python django_shop.py geraft status` shows the cluster.
"""

from django.conf import settings
from django.core.management import execute_from_command_line
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import include, path
from geraft_django import store
from stock import Stock

settings.configure(
    SECRET_KEY="for this example",
    ALLOWED_HOSTS=["*"],
    ROOT_URLCONF=__name__,
    INSTALLED_APPS=["geraft_django"],
    MIDDLEWARE=["geraft_django.middleware.GeraftMiddleware"],
    GERAFT={"APP": "stock.Stock", "ROLE": "spawn", "EXACTLY_ONCE": True},
)
app = get_wsgi_application()


def count(request, item):
    if request.method == "POST":
        return HttpResponse(store(Stock).apply(item.encode() + b" " + request.body))
    return HttpResponse(store(Stock).read(item.encode()))


urlpatterns = [path("stock/<item>", count), path("geraft/ready", include("geraft_django.urls"))]

if __name__ == "__main__":
    execute_from_command_line()
