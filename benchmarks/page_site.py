"""The Django site of pages.py: a board that shows the newest post of each user.

The environment variable PAGE_SITE holds the settings for the database, the cache and the sessions, as JSON. gunicorn
serves `page_site:application`. Run as a program with a number, this file creates the tables and that many users.
"""

from __future__ import annotations

import json
import os
import sys
import threading
import uuid
from collections.abc import Callable
from functools import partial
from typing import Any

from django.conf import settings
from django.contrib import auth
from django.core.cache import cache
from django.core.management import call_command
from django.core.wsgi import get_wsgi_application
from django.db import connection, models
from django.http import HttpRequest, HttpResponse
from django.template import Context, Engine
from django.urls import path
from django.utils import timezone

OPTIONS = [f"option-{number}" for number in range(18)]
READS_OF_AN_OPTION = 4
TEMPLATE = """<h1>{{ user.username }}</h1>
<nav>{% for option in options %}<a href="/{{ option|urlencode }}">{{ option|upper }}</a>{% endfor %}</nav>
{% for post in posts %}<h2>{{ post.author }}: {{ post.number }}</h2>{{ post.text|linebreaks }}{% endfor %}"""


class MessageCounter:
    """Counts what this process sends from now on: geraft's frames, PostgreSQL's statements and Redis's commands."""

    def __init__(self) -> None:
        self.count = 0
        self._lock = threading.Lock()
        if uses_geraft:
            from geraft.transport.protocol.blocking_frames import BlockingFrames
            from geraft.transport.protocol.frames import FrameOutbox

            self._count_calls(BlockingFrames, "send")
            self._count_calls(FrameOutbox, "put")
        elif connection.vendor == "postgresql":
            import psycopg
            import redis

            self._count_calls(psycopg.Cursor, "execute")
            self._count_calls(redis.Connection, "send_packed_command")

    def _count_calls(self, owner: type, name: str) -> None:
        method = getattr(owner, name)

        def counted(*arguments: object, **options: object) -> object:
            with self._lock:
                self.count += 1
            return method(*arguments, **options)

        setattr(owner, name, counted)


given = json.loads(os.environ["PAGE_SITE"])
uses_geraft = "GERAFT" in given
settings.configure(
    SECRET_KEY="k" * 50,
    ALLOWED_HOSTS=["127.0.0.1"],
    ROOT_URLCONF=__name__,
    INSTALLED_APPS=[
        "django.contrib.contenttypes",
        "django.contrib.auth",
        "django.contrib.sessions",
        *(["geraft_django"] if uses_geraft else []),
    ],
    MIDDLEWARE=[
        *(["geraft_django.middleware.GeraftMiddleware"] if uses_geraft else []),
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
    ],
    LOGGING={
        "version": 1,
        "disable_existing_loggers": False,
        "handlers": {"stderr": {"class": "logging.StreamHandler", "level": "WARNING"}},
        "root": {"handlers": ["stderr"]},
    },
    **given,
)
messages = MessageCounter()
application = get_wsgi_application()
template = Engine().from_string(TEMPLATE)
User = auth.get_user_model()


class Post(models.Model):
    id = models.BigAutoField(primary_key=True)
    author = models.ForeignKey(User, models.CASCADE)
    number = models.IntegerField()
    text = models.TextField(default="A line of the post.\n" * 10)

    class Meta:
        app_label = "bench"
        unique_together = ("author", "number")


def authors() -> list[int]:
    return list(User.objects.order_by("pk").values_list("pk", flat=True))


def newest_post(author: int) -> dict[str, Any]:
    return Post.objects.filter(author=author).values("author", "number", "text").latest("number")


def cached(key: str, compute: Callable[[], object]) -> Any:
    if (value := cache.get(key)) is None:
        cache.set(key, value := compute())
    return value


def board(request: HttpRequest, mix: str) -> HttpResponse:
    """Show the board, or add a post. The docstring of pages.py describes the mixes."""
    user = request.user
    if mix == "commit":
        User.objects.filter(pk=user.pk).update(last_login=timezone.now())
    if request.method == "POST":
        Post.objects.create(author=user, number=int(request.body))
        cache.delete("version")
        return HttpResponse()
    options = OPTIONS * READS_OF_AN_OPTION
    if mix == "cache":
        options = [cached(name, partial(str, name)) for name in options]
        version = cached("version", lambda: uuid.uuid4().hex)
        posts = [cached(f"{version}-{user.pk}-{one}", partial(newest_post, one)) for one in authors()]
    else:
        posts = [newest_post(one) for one in authors()]
    return HttpResponse(template.render(Context({"user": user, "options": options, "posts": posts})))


def log_in(request: HttpRequest, number: int) -> HttpResponse:
    auth.login(request, User.objects.get(pk=number))
    return HttpResponse()


def create(users: int) -> None:
    call_command("migrate", verbosity=0)
    with connection.schema_editor() as editor:
        editor.create_model(Post)
    for number in range(users):
        Post.objects.create(author=User.objects.create(pk=number + 1, username=f"user {number + 1}"), number=0)


urlpatterns = [
    path("login/<int:number>", log_in),
    path("board/<mix>", board),
    path("messages", lambda request: HttpResponse(str(messages.count))),
]

if __name__ == "__main__":
    create(int(sys.argv[1]))
