import time

from django.core.cache import cache
from django.http import HttpResponse
from django.urls import include, path
from geraft_django.storage import serve
from shop import views


def write_report():
    time.sleep(1)
    return f"written at {time.strftime('%H:%M:%S')}"


def report(request):
    request.session["visits"] = request.session.get("visits", 0) + 1
    with cache.lock("report"):  # one holder in the whole cluster
        text = cache.get_or_set("report", write_report, timeout=60)
    return HttpResponse(f"Your visit {request.session['visits']}. The report was {text}.\n")


urlpatterns = [
    path("", report),
    path("orders/", views.list_orders),
    path("orders/<int:number>/<slug:name>", views.place_order),
    path("media/<path:name>", serve),  # anybody can download the uploads in public/
    path("health/", include("geraft_django.urls")),
]
