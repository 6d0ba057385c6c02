"""The processes of models.py, grown_site.py, large_database.py and uploads.py: Django with models.

They are run like those of web_processes.py.
"""

from __future__ import annotations

from web_processes import WAIT_SECONDS, main, median_ms, serve, timed, use_proxies  # first: it may patch the process

# isort: split

import gc
import hashlib
import random
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from threading import Event
from typing import Any

import django
from django.conf import settings
from django.core.files.base import ContentFile
from django.core.signals import request_finished, request_started
from django.db import OperationalError, connection, models, transaction

from geraft.errors import NothingHappened

ACCOUNTS = 1000
OPENING_CENTS = 10_000
BRANCHES = 10
PROBE_SECONDS = 0.02
"""Pause between two writes that measure how long writes wait."""
VISIT_SECONDS = 0.05
"""Pause between two commits beside the queries of a grown site."""
WARM_UP_SECONDS = 0.05
ROWS_PER_PAGE = 4
ROWS_PER_UPDATE = 100


def set_up_django(
    database: dict[str, Any], site: dict[str, Any] | None = None, routes: dict[str, str] | None = None
) -> None:
    """Configure Django for this process.

    database: the entry of DATABASES. site: the setting GERAFT, if the database is geraft's.
    routes: maps the addresses of the other machines to their proxies.
    """
    if routes:
        use_proxies(routes)
    options = {} if site is None else {"INSTALLED_APPS": ["geraft_django"], "GERAFT": site}
    settings.configure(SECRET_KEY="k" * 50, DATABASES={"default": database}, **options)
    django.setup()


def make_model(name: str, /, **fields: Any) -> Any:
    """Return a model with the table bench_NAME."""
    meta = type("Meta", (), {"app_label": "bench"})
    key = models.BigAutoField(primary_key=True)
    return type(name, (models.Model,), {"__module__": __name__, "Meta": meta, "id": key, **fields})


class Bank:
    """The work of models.py, which is the same code for every database."""

    def __init__(self) -> None:
        self.Branch = make_model("Branch", city=models.CharField(max_length=50))
        self.Account = make_model(
            "Account",
            branch=models.ForeignKey(self.Branch, models.CASCADE),
            owner=models.CharField(max_length=50, unique=True),
            opened=models.DateTimeField(auto_now_add=True),
            cents=models.BigIntegerField(),
        )
        self.Transfer = make_model(
            "Transfer",
            source=models.ForeignKey(self.Account, models.CASCADE, related_name="+"),
            target=models.ForeignKey(self.Account, models.CASCADE, related_name="+"),
            cents=models.BigIntegerField(),
        )

    def create(self) -> None:
        with connection.schema_editor() as editor:
            for model in (self.Branch, self.Account, self.Transfer):
                editor.create_model(model)
        branches = [self.Branch.objects.create(city=f"city {number}") for number in range(BRANCHES)]
        self.Account.objects.bulk_create(
            self.Account(branch=branches[number % BRANCHES], owner=f"owner {number + 1}", cents=OPENING_CENTS)
            for number in range(ACCOUNTS)
        )
        connection.cursor().execute("ANALYZE")

    def request(self) -> None:
        """Make ten reads between the signals that Django's handlers send."""
        request_started.send(sender=None)
        accounts = self.Account.objects
        for _ in range(2):
            number = random.randint(1, ACCOUNTS - 10)
            assert accounts.get(pk=number).owner == f"owner {number}"
            assert accounts.get(owner=f"owner {number + 1}").pk == number + 1
            assert accounts.select_related("branch").get(pk=number + 2).branch.city
            assert len(accounts.filter(pk__gte=number).order_by("pk")[:10]) == 10
            assert accounts.filter(branch=number % BRANCHES + 1).count() == ACCOUNTS // BRANCHES
        request_finished.send(sender=None)

    def time_requests(self, max_age_seconds: int | None, seconds: float) -> float:
        """Return the median milliseconds of a request with this CONN_MAX_AGE."""
        connection.close()
        connection.settings_dict["CONN_MAX_AGE"] = max_age_seconds
        return median_ms(timed(self.request), seconds)

    def time_requests_on_average(self, seconds: float) -> float:
        """Return the mean milliseconds of a request on a connection that stays open."""
        self.time_requests(None, 0.0)
        began_at = time.monotonic()
        count = 0
        while time.monotonic() < began_at + seconds:
            self.request()
            count += 1
        return (time.monotonic() - began_at) / count * 1000

    def transfer(self, work_seconds: float = 0.0) -> None:
        """Move money between two random accounts, and spend work_seconds within the transaction.

        PostgreSQL locks both rows, in the order of their keys to avoid deadlocks. Django leaves FOR UPDATE out for
        SQLite and geraft, where the transaction begins with the lock of the whole database.
        """
        keys, cents = random.sample(range(1, ACCOUNTS + 1), 2), random.randint(1, 100)
        with transaction.atomic():
            found = {one.pk: one for one in self.Account.objects.select_for_update().filter(pk__in=keys).order_by("pk")}
            source, target = found[keys[0]], found[keys[1]]
            if work_seconds:
                time.sleep(work_seconds)  # stands for a call to another server
            source.cents -= cents
            target.cents += cents
            source.save(update_fields=["cents"])
            target.save(update_fields=["cents"])
            self.Transfer.objects.create(source=source, target=target, cents=cents)

    def time_transfers(self, seconds: float, work_seconds: float) -> list[float]:
        """Transfer for this long, and return the time of the start and of the end of each transfer.

        The times are those of the machine's monotonic clock, which all processes share.
        """
        connection.ensure_connection()
        times = [time.monotonic()]
        while times[-1] < times[0] + seconds:
            self.transfer(work_seconds)
            times.append(time.monotonic())
        return times

    def pace_transfers(self, rate: float, seconds: float) -> int:
        """Make this many transfers a second, or as many as possible, for this long. Return their number."""
        began_at = time.monotonic()
        count = 0
        while time.monotonic() < began_at + seconds:
            self.transfer()
            count += 1
            time.sleep(max(began_at + count / rate - time.monotonic(), 0.0))  # sets the pace
        return count

    def audit(self) -> tuple[int, int]:
        """Return the number of recorded transfers, and of accounts whose balance does not follow from them."""
        expected = dict.fromkeys(range(1, ACCOUNTS + 1), OPENING_CENTS)
        transfers = list(self.Transfer.objects.values_list("source", "target", "cents"))
        for source, target, cents in transfers:
            expected[source] -= cents
            expected[target] += cents
        balances = dict(self.Account.objects.values_list("pk", "cents"))
        return len(transfers), sum(balances.get(key) != cents for key, cents in expected.items())


class GrownSite:
    """The reader and the writer of grown_site.py, which creates the tables of these models."""

    def __init__(self) -> None:
        customer = make_model("Customer", name=models.TextField())
        self.Order = make_model(
            "Order",
            customer=models.ForeignKey(customer, models.CASCADE),
            placed=models.IntegerField(db_index=True),
            cents=models.IntegerField(),
            note=models.TextField(),
        )
        self.Visit = make_model("Visit")
        self._orders = 0
        self._stop = Event()
        self._thread = ThreadPoolExecutor(1)  # one thread for all turns, so that the writer keeps its connection
        self._visits: Future[None] = Future()
        gc.freeze()  # or some queries would include a collection over all objects of Django

    def set_orders(self, count: int) -> None:
        self._orders = count

    def one_row(self) -> list[Any]:
        order = self.Order.objects.get(pk=4711)
        return [order.pk, order.note]

    def page(self) -> list[Any]:
        orders = self.Order.objects.select_related("customer").order_by("-placed")[:100]
        return [(order.pk, order.cents, order.customer.name) for order in orders]

    def count(self) -> int:
        return int(self.Order.objects.count())

    def search(self) -> int:
        return int(self.Order.objects.filter(note__icontains="FACADE").count())

    def total(self) -> int:
        return int(self.Order.objects.filter(placed__lt=self._orders // 10).aggregate(sum=models.Sum("cents"))["sum"])

    def many_rows(self) -> list[Any]:
        return list(self.Order.objects.order_by("pk").values_list()[:5000])

    def warm_up(self) -> None:
        """Read for a moment, since a node gives its read lease up while the other sides have their turns."""
        median_ms(timed(self.one_row), WARM_UP_SECONDS)

    def time_query(self, name: str, is_computing: bool) -> tuple[float, float, str]:
        """Return the wall time and this thread's CPU time of a query in milliseconds, and a digest of its result.

        is_computing: whether another thread computes meanwhile.
        """
        self._stop.clear()
        if is_computing:
            self._thread.submit(self._compute, has_begun := Event())
            has_begun.wait()
        try:
            wall_before = time.perf_counter()
            cpu_before = time.thread_time()
            result = getattr(self, name)()
            cpu_ms = (time.thread_time() - cpu_before) * 1000
            wall_ms = (time.perf_counter() - wall_before) * 1000
        finally:
            self._stop.set()
        return wall_ms, cpu_ms, hashlib.sha256(repr(result).encode()).hexdigest()

    def _compute(self, has_begun: Event) -> None:
        has_begun.set()
        while not self._stop.is_set():
            pass

    def start_visits(self) -> None:
        """Commit one row, and go on committing rows in another thread."""
        self._thread.submit(self.Visit.objects.create).result()
        self._stop.clear()
        self._visits = self._thread.submit(self._visit)

    def _visit(self) -> None:
        while not self._stop.wait(VISIT_SECONDS):
            self.Visit.objects.create()

    def stop_visits(self) -> None:
        """Block until the last commit has ended. Raises the error of a commit that has failed."""
        self._stop.set()
        self._visits.result()


class Uploader:
    """The work of uploads.py."""

    def __init__(self) -> None:
        from geraft_django.storage import GeraftStorage

        self._storage = GeraftStorage()
        self._sizes: list[int] = []

    def _content(self, number: int) -> bytes:
        return random.Random(number).randbytes(self._sizes[number])

    def upload(self, count: int, size_bytes: int) -> None:
        for _ in range(count):
            number = len(self._sizes)
            self._sizes.append(size_bytes)
            self._storage.save(str(number), ContentFile(self._content(number)))

    def audit(self) -> list[int]:
        """Return the numbers of the files whose content is wrong."""
        wrong = []
        for number in range(len(self._sizes)):
            with self._storage.open(str(number)) as file:
                if file.read() != self._content(number):
                    wrong.append(number)
        return wrong


class Shop:
    """The work of large_database.py, which creates the tables of these models."""

    def __init__(self) -> None:
        self.Order = make_model(
            "Order", customer=models.IntegerField(db_index=True), edits=models.IntegerField(), note=models.TextField()
        )
        self.Archive = make_model("Archive", edits=models.IntegerField())
        self.Visit = make_model("Visit")
        self._stop = Event()
        self._probes: dict[str, Future[float]] = {}

    def migrate(self) -> None:
        """Add a column with a default, for which Django copies the table and drops the old one."""
        field = models.IntegerField(default=7)
        field.set_attributes_from_name("priority")
        with connection.schema_editor() as editor:
            editor.add_field(self.Order, field)

    def visit(self) -> None:
        self.Visit.objects.create()

    def update_randomly(self, least_seconds: float, least_rows: int, rows_per_update: int = ROWS_PER_UPDATE) -> int:
        """Change random rows until both limits are reached, and return the number of changes.

        The rows of a transaction are on different pages, and all pages of both tables have the same chance.
        """
        tables = [self.Order, self.Archive]
        last_keys = [table.objects.aggregate(last=models.Max("pk"))["last"] or 0 for table in tables]
        keys = {table: range(1, last + 1, ROWS_PER_PAGE) for table, last in zip(tables, last_keys, strict=True)}
        deadline = time.monotonic() + least_seconds
        count = 0
        while count < least_rows or time.monotonic() < deadline:
            (table,) = random.choices(tables, last_keys)
            chosen = random.sample(keys[table], rows_per_update)
            count += table.objects.filter(pk__in=chosen).update(edits=models.F("edits") + 1)
        return count

    def query(self, sql: str) -> list[Any]:
        return list(connection.cursor().execute(sql).fetchone())

    def wait_until_readable(self, seconds: float) -> None:
        """Block until a linearizable read succeeds. Each attempt waits for the node of this process by itself."""
        deadline = time.monotonic() + seconds
        while True:
            try:
                self.Order.objects.exists()
                return
            except OperationalError as error:
                if not isinstance(error.__cause__, NothingHappened) or time.monotonic() > deadline:
                    raise
            time.sleep(PROBE_SECONDS)  # in case an attempt fails at once

    def start_probes(self, *names: str) -> None:
        """Begin to write in a loop to a "structure" or the "database", each in its own thread."""
        from geraft_django import store

        visits = store().dict("visits")
        writes = {"structure": lambda: visits.update(last=time.time()), "database": self.Visit.objects.create}
        self._stop.clear()
        threads = ThreadPoolExecutor()
        self._probes = {name: threads.submit(self._probe, writes[name]) for name in names}
        threads.shutdown(wait=False)

    def _probe(self, write: Callable[[], object]) -> float:
        times = [timed(write)()]
        while not self._stop.wait(PROBE_SECONDS):
            times.append(timed(write)())
        connection.close()
        return max(times)

    def stop_probes(self) -> dict[str, float]:
        """Return the seconds of the slowest write of each probe. Raises the error of a write that has failed."""
        self._stop.set()
        return {name: probe.result() for name, probe in self._probes.items()}


def serve_methods(work: Callable[[], object]) -> Callable[..., None]:
    def run(*machine: Any) -> None:
        set_up_django(*machine)
        worker = work()
        serve(lambda name, *arguments: getattr(worker, name)(*arguments))

    return run


def run_node(*machine: Any) -> None:
    """Run the node of a site, as its first worker does. Answers with the leader's id and the term."""
    set_up_django(*machine)
    from geraft_django import store

    node = store().node
    serve(lambda: (node.wait_for_leader(WAIT_SECONDS), node.status().term))


if __name__ == "__main__":
    works = {"bank": Bank, "grown site": GrownSite, "shop": Shop, "uploader": Uploader}
    main({"node": run_node} | {kind: serve_methods(work) for kind, work in works.items()})
