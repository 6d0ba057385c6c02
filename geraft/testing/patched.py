"""Patch the standard library with gevent on import, for processes that must do so before all other imports."""

from __future__ import annotations

from gevent import events, monkey

# At each of 25 events during patching, gevent searches all installed packages for plugins, which takes half a second in
# total. This leaves out the search; subscribers are notified as usual.
events.notify_and_call_entry_points = events.notify  # type: ignore[attr-defined]
monkey.patch_all()
