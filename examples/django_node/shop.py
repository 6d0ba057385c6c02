"""A Django site that runs a RaftNode in its only web worker. PUT /tea stores a value, and GET /tea returns it.

gunicorn --chdir examples/django_node -w 1 --threads 8 shop_wsgi:application
"""

from django.http import HttpResponse
from django.urls import path

from geraft import PerProcess, RaftNode, SqliteStorage
from geraft.errors import NothingHappened, OutcomeUnknown
from geraft.kv import KeyValueApp, commands


def start_node():
    return RaftNode(
        KeyValueApp(),
        SqliteStorage("data/log.db"),
        id="n1",
        bootstrap={"n1": "127.0.0.1:7001"},
    ).start()


node = PerProcess(start_node)


def stock(request, item):
    if request.method == "PUT":
        node.get().apply(commands.put(item, request.body))
        return HttpResponse(status=204)
    value = commands.decode_value(node.get().read(commands.get(item)))
    return HttpResponse(value, "text/plain") if value is not None else HttpResponse(status=404)


class GeraftErrors:
    """A middleware: what the errors of geraft mean in HTTP."""

    def __init__(self, get_response):
        self.get_response = get_response

    def __call__(self, request):
        return self.get_response(request)

    def process_exception(self, request, error):
        if isinstance(error, NothingHappened):
            return HttpResponse(str(error), "text/plain", status=503, headers={"Retry-After": "1"})
        if isinstance(error, OutcomeUnknown):
            return HttpResponse(str(error), "text/plain", status=504)
        return None


urlpatterns = [path("<str:item>", stock)]
