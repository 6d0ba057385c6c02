"""A job that is due every two seconds, and runs once, in however many processes this script runs.

Run it from the root of the clone, in several terminals:

    python examples/job/report.py

Ctrl-C ends one of them, and the others continue.
"""

from pathlib import Path

import geraft
from geraft.structures import Slot, Structures

DATA = Path(__file__).with_name("data")


def write_report(slot: Slot) -> None:
    print(f"{slot.time:%H:%M:%S}: this process writes the report", flush=True)


with geraft.open(DATA / "n1", Structures, id="n1", members={"n1": "127.0.0.1:7001"}) as store:
    try:
        store.once("report", 2).run(write_report)
    except KeyboardInterrupt:
        print("stopped")
