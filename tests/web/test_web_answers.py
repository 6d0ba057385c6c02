"""HTTP answers for errors, and the readiness check for load balancers."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from geraft import MemoryStorage, RaftNode, errors, to_raft_app, web
from geraft.errors import GeraftError, NodeStopped, NothingHappened, Refused, WrongKind
from geraft.kv import KeyValueApp, get
from geraft.web import answer_to, readiness, status_of

PAGE = Path(__file__).resolve().parents[2] / "docs" / "sites/web-servers.md"
CLASSES = [value for value in vars(errors).values() if isinstance(value, type)]


def test_http_status_of_each_error_is_documented() -> None:
    rows = re.findall(r"^\| (`\w+`.*?) \| (\d+)[^|]* \|", PAGE.read_text(), re.MULTILINE)
    documented = {name: int(status) for names, status in rows for name in re.findall(r"`(\w+)`", names)}
    assert len(documented) > 5
    for kind in CLASSES:
        answer = answer_to(kind("why"))
        (nearest, *_) = [one.__name__ for one in kind.__mro__ if one.__name__ in documented]
        assert (answer.status if answer else 500) == documented[nearest], kind.__name__


@pytest.mark.parametrize("kind", CLASSES, ids=lambda kind: kind.__name__)
def test_only_errors_that_changed_nothing_have_retry_after(kind: type[GeraftError]) -> None:
    answer = answer_to(kind("n1 at 10.0.0.1:7001"))
    again = answer is not None and answer.headers.get("Retry-After") == str(web.RETRY_SECONDS)
    assert again == issubclass(kind, NothingHappened)
    assert answer is None or kind is Refused or "10.0.0.1" not in answer.message


def test_refusal_is_answered_with_the_message_of_the_app() -> None:
    answer = answer_to(Refused("the balance is <20>"))
    assert answer is not None
    content_type, problem = answer.body("*/*")
    assert content_type == "application/problem+json"
    assert json.loads(problem) == {"title": "Conflict", "status": 409, "detail": "the balance is <20>"}
    content_type, page = answer.body("text/html,application/xhtml+xml,*/*;q=0.8")
    assert content_type.startswith("text/html") and "&lt;20&gt;" in page
    assert answer.body("application/json, text/html;q=0.5")[0] == "application/problem+json"


def test_bug_in_the_program_has_no_http_answer() -> None:
    for mistake in (WrongKind("'jobs' is a queue"), errors.ArgumentRefused("cents"), KeyError("ann")):
        assert answer_to(mistake) is None


def test_readiness_reveals_its_reason_only_to_the_log(caplog: pytest.LogCaptureFixture) -> None:
    def fail() -> RaftNode:
        raise errors.ConfigError("the site 9f3ab2 has no node at db7")

    assert readiness(fail) == (503, {"ready": False})
    assert "the site 9f3ab2 has no node at db7" in caplog.text


def test_a_node_is_ready_once_it_answers_reads() -> None:
    app = to_raft_app(KeyValueApp())
    node = RaftNode(app, MemoryStorage(), id="n1", listen="127.0.0.1:0", bootstrap={"n1": "127.0.0.1:0"})
    with node:
        node.read(get("key"), None, 30)
        assert readiness(node) == (200, {"ready": True})
        assert json.loads(json.dumps(status_of(node)))["leader_id"] == "n1"
    status, body = readiness(node)
    assert (status, body["ready"]) == (503, False)
    with pytest.raises(NodeStopped):
        status_of(node)
