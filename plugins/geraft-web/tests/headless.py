"""Headless Chromium, driven by its DevTools protocol: a browser for tests that need one."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import time
from base64 import b64decode
from pathlib import Path
from typing import Any, Self

import pytest

START_SECONDS = 30.0
ANSWER_SECONDS = 30.0
OPTIONS = (
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--disable-dev-shm-usage",  # /dev/shm is small in containers
    "--remote-debugging-port=0",
    "--remote-allow-origins=*",
)
KEYS = {"Tab": 9, "Enter": 13, "Escape": 27}


def chromium() -> str:
    """Return the path of Chromium. Skips the test if it is not installed."""
    for name in ("chromium", "chromium-browser", "google-chrome"):
        if found := shutil.which(name):
            return found
    pytest.skip("there is no Chromium: apt-get install chromium")


class Browser:
    """One tab. complaints: errors that the page has logged to the console, and failed requests."""

    def __init__(self, directory: Path) -> None:
        """directory: an empty one, for the profile of the browser."""
        websocket = pytest.importorskip("websocket", reason="make .venv/dev installs it")
        alone = ["--no-sandbox"] if os.geteuid() == 0 else []
        command = [chromium(), *OPTIONS, *alone, f"--user-data-dir={directory}", "about:blank"]
        self._process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        self.complaints: list[str] = []
        self._number = 0
        try:
            reported = directory / "DevToolsActivePort"
            deadline = time.monotonic() + START_SECONDS
            while not (reported.exists() and len(lines := reported.read_text().split()) == 2):
                assert time.monotonic() < deadline and self._process.poll() is None, "Chromium did not start"
                time.sleep(0.02)
            port, path = lines
            self._socket = websocket.create_connection(f"ws://127.0.0.1:{port}{path}", timeout=ANSWER_SECONDS)
            self._session = ""
            target = self.ask("Target.createTarget", url="about:blank")["targetId"]
            self._session = self.ask("Target.attachToTarget", targetId=target, flatten=True)["sessionId"]
            for domain in ("Runtime", "Log", "Page"):
                self.ask(f"{domain}.enable")
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._process.terminate()
        try:
            self._process.wait(60)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()

    def ask(self, method: str, **parameters: Any) -> dict[str, Any]:
        """Send one command of the protocol, and return its result."""
        self._number += 1
        session = {"sessionId": self._session} if self._session else {}
        self._socket.send(json.dumps({"id": self._number, "method": method, "params": parameters, **session}))
        while True:
            message = json.loads(self._socket.recv())
            self._note(message)
            if message.get("id") == self._number:
                assert "error" not in message, f"{method}: {message['error']}"
                result: dict[str, Any] = message["result"]
                return result

    def _note(self, message: dict[str, Any]) -> None:
        reported = message.get("params", {})
        match message.get("method"):
            case "Runtime.exceptionThrown":
                details = reported["exceptionDetails"]
                self.complaints.append(details.get("exception", {}).get("description") or details["text"])
            case "Runtime.consoleAPICalled" if reported["type"] in ("error", "assert", "warning"):
                self.complaints.append(" ".join(str(one.get("value")) for one in reported["args"]))
            case "Log.entryAdded" if reported["entry"]["level"] in ("error", "warning"):
                self.complaints.append(f"{reported['entry']['text']} {reported['entry'].get('url', '')}")

    # Actions of a user

    def go(self, url: str) -> None:
        self.ask("Page.navigate", url=url)

    def run(self, script: str) -> Any:
        """Return the value of an expression in the page. Waits for a promise."""
        answer = self.ask("Runtime.evaluate", expression=script, awaitPromise=True, returnByValue=True)
        assert "exceptionDetails" not in answer, answer["exceptionDetails"]
        return answer["result"].get("value")

    def wait_until(self, script: str, timeout_seconds: float = 60.0) -> Any:
        """Wait until the expression is true, and return its value."""
        deadline = time.monotonic() + timeout_seconds
        while True:
            try:
                if found := self.run(script):
                    return found
            except AssertionError:  # the page has not loaded yet
                if time.monotonic() > deadline:
                    raise
            assert time.monotonic() < deadline, f"not so in time: {script}; the page says {self.text()!r}"
            time.sleep(0.05)

    def text(self) -> str:
        return str(self.run("document.body.innerText"))

    def press(self, *keys: str) -> None:
        """Press keys by name, or type text."""
        for key in keys:
            if key not in KEYS:
                self.ask("Input.insertText", text=key)
                continue
            event = {"key": key, "code": key, "windowsVirtualKeyCode": KEYS[key]}
            text = {"text": "\r"} if key == "Enter" else {}
            self.ask("Input.dispatchKeyEvent", type="keyDown", **event, **text)
            self.ask("Input.dispatchKeyEvent", type="keyUp", **event)

    def look(self, width: int, height: int = 900, *, dark: bool = False) -> None:
        """Set the size of the screen, and the light or dark mode."""
        self.ask(
            "Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=width < 500
        )
        scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        still = {"name": "prefers-reduced-motion", "value": "reduce"}
        self.ask("Emulation.setEmulatedMedia", features=[scheme, still])

    def picture(self, path: Path) -> None:
        """Save the whole page as a PNG."""
        path.write_bytes(b64decode(self.ask("Page.captureScreenshot", captureBeyondViewport=True)["data"]))
