"""Expressions with a structure have the same results, errors and effects as with the Python type.

Expressions and statements are separated by two spaces. Of several that are joined by "; " the last one is compared.
"""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable
from types import CodeType
from typing import Any

import pytest

from geraft.structures import Structures

DICT = """
x["a"]  x["z"]  x[[]]  x["a"] = 5  x[[]] = 5  del x["a"]  del x["z"]  x["a"] += 1  x["z"] += 1  x[1.0] = 1; x[True]
x.get("a")  x.get("z")  x.get("z", 5)  x.get([])  x.get()  x.get(1, 2, 3)  x.pop("a")  x.pop("z")  x.pop("z", None)
x.pop()  x.pop([])  x.popitem()  x.popitem(1)  x.clear()  x.copy()  x.setdefault("a")  x.setdefault("z")
x.setdefault("z", [])  x.setdefault([])  x.update()  x.update(None)  x.update(5)  x.update([1])  x.update([(1, 2, 3)])
x.update([("k", 1)])  x.update({"k": 1}, k=2)  x.update([([], 1)])  x.update(x)  x.update({"a": 1}, {"b": 2})
x | {"c": 3}  x | [("c", 3)]  [("c", 3)] | x  {"c": 3} | x  x |= [("c", 3)]  x |= 5  x |= None  x < {}  hash(x)
x == {"a": 1, "b": 2}  {"a": 1, "b": 2} == x  x != {"a": 1}  x == [("a", 1)]  x == None  bool(x)  x.clear(); bool(x)
len(x)  "a" in x  [] in x  list(x)  list(reversed(x))  dict(x)  {**x}  sorted(x)  "%(a)s" % x  "{a}".format_map(x)
list(x.keys())  list(x.values())  list(x.items())  len(x.keys())  len(x.values())  len(x.items())
list(x.keys().mapping)  list(reversed(x.keys()))  list(reversed(x.values()))  list(reversed(x.items()))
1 in x.values()  [] in x.values()  ("a", 1) in x.items()  ("a", 2) in x.items()  ("z", 1) in x.items()
("a",) in x.items()  5 in x.items()  ([], 1) in x.items()  "a" in x.keys()  [] in x.keys()  x.keys() & {"a"}
x.keys() | {"c"}  x.keys() - {"a"}  x.keys() ^ {"a"}  x.keys() & ["a"]  {"a", "c"} - x.keys()  x.keys() == {"a", "b"}
x.keys() <= {"a", "b", "c"}  x.keys().isdisjoint({"z"})  x.items() & {("a", 1)}  x.items() - {("a", 1)}
x.items() == {("a", 1), ("b", 2)}
"""
SET = """
x.add(1)  x.add([])  x.add({1})  x.add()  x.discard(1)  x.discard(9)  x.discard([])  x.discard({1})  x.remove(1)
x.remove(9)  x.remove([])  x.remove({1})  x.clear(); x.pop()  x.pop(1)  x.clear()  x.copy()  1 in x  [] in x  {1} in x
x.add(frozenset({1})); {1} in x  x.add(frozenset({1})); x.remove({1})  x.add(frozenset({1})); x.discard({1})  x | {4}
x | [4]  [4] | x  x | "ab"  x & {1}  x & [1]  x & x  x - {1}  x - [1]  x ^ {1}  x ^ [1]  {1, 9} - x  {1, 9} & x
{1, 9} | x  {1, 9} ^ x  [1] - x  [1] & x  frozenset({1}) | x  x | {1: 2}.keys()  x | {1: 2}  x | None  x |= [4]
x |= {4}  x &= [1]  x &= {1}  x -= [1]  x -= {1}  x ^= [1]  x ^= {1, 9}  x |= 5  x -= x  x &= x  x ^= x  x |= x
x.union()  x.union([4], (5,))  x.union(5)  x.union([[]])  x.intersection()  x.intersection([1], [2])
x.intersection(5)  x.difference()  x.difference([1], [2])  x.symmetric_difference([1, 1, 9])  x.symmetric_difference()
x.update()  x.update([4], [5])  x.update(5)  x.update([[]])  x.update("ab")  x.intersection_update()
x.intersection_update([1])  x.intersection_update([1, 2], [2, 3])  x.intersection_update(5)
x.intersection_update([[]])  x.intersection_update(iter([1, 2]))  x.intersection_update(iter([1, 2]), iter([2, 3]))
x.difference_update()  x.difference_update([1], [2])  x.difference_update(5)
x.difference_update([[]])  x.difference_update(x)  x.symmetric_difference_update([1, 1, 9])
x.symmetric_difference_update(5)  x.symmetric_difference_update(x)  x.issubset({1, 2, 3, 4})  x.issubset([1, 2, 3])
x.issubset(5)  x.issuperset([1])  x.issuperset(5)  x.isdisjoint([9])  x.isdisjoint([1])  x.isdisjoint(5)
x.isdisjoint([[]])  x <= {1, 2, 3}  x < {1, 2, 3}  x < {1, 2, 3, 4}  x >= {1}  x > {1}  x > {1, 2, 3}  x <= [1, 2, 3]
x < 5  {1} <= x  {1} < x  {1, 2, 3} >= x  {1, 2, 3} > x  frozenset({1}) <= x  x == {1, 2, 3}  x == [1, 2, 3]
x == frozenset({1, 2, 3})  x != {1}  {1, 2, 3} == x  x == x  x == 5  hash(x)  bool(x)
"""
LIST = """
x[0]  x[-1]  x[9]  x[True]  x["a"]  x[None]  x[1.0]  x[0:2]  x[::2]  x[::-1]  x[::0]  x["a":]  x[1.5:]  x[10:]  x[2:0]
x[0] = 9  x[9] = 9  x["a"] = 9  x[0:2] = [7]  x[0:2] = 5  x[::2] = [7]  x[::2] = [7, 8]  x[::0] = [1]  x["a":] = [1]
x[0:0] = "ab"  x[:] = []  x[5:] = [1]  x[1:1] = x  x[::-1] = [1, 2, 3]  del x[0]  del x[9]  del x["a"]  del x[0:2]
del x[::2]  del x[::0]  del x["a":]  del x[:]  x.append(4)  x.append()  x.append(1, 2)  x.extend("ab")  x.extend(5)
x.extend(x)  x.insert(0, 9)  x.insert(99, 9)  x.insert(-99, 9)  x.insert("a", 9)  x.insert(1.0, 9)  x.insert(None, 9)
x.pop()  x.pop(0)  x.pop(9)  x.pop("a")  x.pop(None)  x.clear(); x.pop()  x.clear(); x.pop(0)  x.remove(1)
x.remove(9)  x.copy()  x.count(1)  x.reverse()  x.sort()  x.sort(reverse=True)  x.sort(None)  x.sort(key=str)
x.sort(key=5)  x.sort(reverse="a")  x.index(1)  x.index(9)  x.index(1, 2)  x.index(1, 0, 1)  x.index(1, -2)
x.index(1, "a")  x.index(1, None)  x.index(1, 0, None)  x + [4]  x + (4,)  [4] + x  (4,) + x  x + x  x * 2  2 * x
x * -1  x * "a"  x * 1.5  x += [4]  x += "ab"  x += 5  x *= 2  x *= 0  x *= "a"  x == [3, 1, 2]  x == (3, 1, 2)
[3, 1, 2] == x  x != [3]  x == x  x < [4]  x <= [3, 1, 2]  x > [1]  x >= [4]  [1] < x  x < (4,)  x < x  hash(x)
bool(x)  1 in x  [] in x  list(reversed(x))
"""
QUEUE = """
x.get()  x.get(False)  x.get(timeout=1)  x.get(False, -1)  x.get(True, -1)  x.get(); x.get(False)
x.get(); x.get(timeout=0)  x.get(); x.get(timeout=0.01)  x.get(); x.get_nowait()  x.put("b")
x.put("b"); x.put("c", False)  x.put()  x.put("b"); x.put("c", False, -1)  x.put("b"); x.put("c", True, -1)
x.put("b"); x.put("c", timeout=0)  x.put("b"); x.put_nowait("c")  x.put(block=False, item=5)  x.put(None); x.get()
x.qsize()  x.empty()  x.full()  x.maxsize  x.put("b"); x.full()  x.get(); x.empty()  x.get(); x.task_done()
x.get(); x.task_done(); x.task_done()  x.get(); x.task_done(); x.join()
x.put("b"); x.get(); x.get(); x.task_done(); x.task_done(); x.join()
"""
LOCK = """
x.acquire()  x.acquire(False)  x.acquire(True, -1)  x.acquire(False, 1)  x.acquire(False, -1)  x.acquire(timeout=0)
x.acquire(timeout=None)  x.acquire(timeout="a")  x.release()  x.acquire(); x.release()  x.acquire(); x.acquire(False)
x.acquire(); x.acquire(timeout=0.01)  x.acquire(); x.release(); x.release()  x.acquire(); x.release(); x.acquire()
"""
SEMAPHORE = """
x.acquire()  x.acquire(False, 1)  x.acquire(False, None)  x.acquire(timeout=-1)
x.acquire(); x.acquire(); x.acquire(False)  x.acquire(); x.acquire(); x.acquire(timeout=0.01)  x.release()
x.acquire(); x.release()  x.acquire(); x.release(2)  x.acquire(); x.acquire(); x.release(2)  x.acquire(); x.release(0)
x.acquire(); x.release("a")
"""
BARRIER = """
x.wait()  x.wait(1)  x.parties  x.n_waiting  x.broken  x.abort(); x.broken  x.abort(); x.wait()
x.abort(); x.reset(); x.wait()  x.reset()
"""
EVENT = """
x.is_set()  x.wait(0)  x.wait(0.01)  x.set(); x.wait()  x.set(); x.is_set()  x.set(); x.clear(); x.is_set()  x.clear()
"""


CASES: dict[str, tuple[str, Callable[..., Any], tuple[int, ...], str, Any]] = {
    "dict": (DICT, dict, (), "update", {"a": 1, "b": 2}),
    "set": (SET, set, (), "update", [1, 2, 3]),
    "list": (LIST, list, (), "extend", [3, 1, 2]),
    "queue": (QUEUE, queue.Queue, (2,), "put", "a"),
    "lock": (LOCK, threading.Lock, (), "", None),
    "rlock": (LOCK, threading.RLock, (), "", None),
    "semaphore": (SEMAPHORE, threading.BoundedSemaphore, (2,), "", None),
    "barrier": (BARRIER, threading.Barrier, (1,), "", None),
    "event": (EVENT, threading.Event, (), "", None),
}
"""For each kind: expressions, the Python type, its arguments, and the method and argument that fill both."""


def outcome(words: str, x: Any) -> Any:
    *first, last = words.split("; ")
    names = {"x": x}
    for statement in first:
        exec(statement, names)
    try:
        result = eval(compiled(last), names)
    except Exception as error:
        kind = next(one for one in type(error).__mro__ if one.__module__ in ("builtins", "queue", "threading"))
        return kind, "" if kind is TypeError else str(error)  # a TypeError names the class
    assert names["x"] is x
    return None if result is x else (type(result), result)


def compiled(words: str) -> CodeType:
    try:
        return compile(words, "expression", "eval")
    except SyntaxError:
        return compile(words, "statement", "exec")


@pytest.mark.parametrize("kind", CASES)
def test_expressions_give_the_same_results_as_with_python_types(store: Structures, kind: str) -> None:
    text, make, arguments, fill, contents = CASES[kind]
    differing = []
    for number, words in enumerate(words for line in text.splitlines() for words in line.split("  ") if words):
        theirs, ours = make(*arguments), getattr(store, kind)(f"x{number}", *arguments)
        for one in (theirs, ours) if fill else ():
            getattr(one, fill)(contents)
        expected, found = outcome(words, theirs), outcome(words, ours)
        if expected != found:
            differing.append((words, expected, found))
        elif isinstance(theirs, dict | set | list) and ours != theirs:
            differing.append((words, theirs, ours.copy()))
    assert not differing
