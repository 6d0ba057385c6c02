"""The views of the site in these tests."""

from __future__ import annotations

from django.http import HttpRequest, HttpResponse
from django.urls import include, path
from geraft_django import store

from geraft.errors import OutcomeUnknown, Refused

RAISES = {
    "refused": Refused("the balance is 3"),
    "unknown": OutcomeUnknown("n1 did not answer"),
    "bug": KeyError("a"),
}


def count(request: HttpRequest) -> HttpResponse:
    request.session["visits"] = request.session.get("visits", 0) + 1
    return HttpResponse(f"{request.session['visits']} of {store().counter('visits').add()}")


def total(request: HttpRequest) -> HttpResponse:
    return HttpResponse(str(store().counter("visits").value))


def enter(request: HttpRequest, name: str) -> HttpResponse:
    request.session["name"] = name
    return HttpResponse()


def who(request: HttpRequest) -> HttpResponse:
    return HttpResponse(request.session.get("name", "a stranger"))


def fail(request: HttpRequest, how: str) -> HttpResponse:
    raise RAISES[how]


urlpatterns = [
    path("", count),
    path("total", total),
    path("enter/<name>", enter),
    path("who", who),
    path("fail/<how>", fail),
    path("health/", include("geraft_django.urls")),
]
