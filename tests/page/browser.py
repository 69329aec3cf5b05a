"""A headless Chromium with one tab, driven through the DevTools protocol on a pipe."""

import base64
import fcntl
import json
import os
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Any

FLAGS = [
    "--headless=new",
    "--disable-gpu",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--no-proxy-server",
    "--remote-debugging-pipe",
]

# Chromium reads commands from the first of these descriptors, and writes to the second.
PIPE_DESCRIPTORS = (3, 4)

TIMEOUT_SECONDS = 45


class Browser:
    def __init__(self) -> None:
        commands_out, commands_in = os.pipe()
        replies_out, replies_in = os.pipe()

        def move_pipes() -> None:
            copies = [fcntl.fcntl(end, fcntl.F_DUPFD, 10) for end in (commands_out, replies_in)]
            for copy, target in zip(copies, PIPE_DESCRIPTORS, strict=True):
                os.dup2(copy, target)

        self._profile = tempfile.TemporaryDirectory(ignore_cleanup_errors=True)
        # Chromium's sandbox does not start as root.
        flags = [*FLAGS, f"--user-data-dir={self._profile.name}", *(["--no-sandbox"] if os.geteuid() == 0 else [])]
        self._process = subprocess.Popen(
            ["chromium", *flags], preexec_fn=move_pipes, close_fds=False, stderr=subprocess.DEVNULL
        )
        os.close(commands_out)
        os.close(replies_in)

        self._commands = commands_in
        self._replies = replies_out
        self._unread = b""
        self._last_id = 0
        self._session: dict[str, str] = {}
        # The page's exceptions, and its violations of the Content Security Policy.
        self.errors: list[str] = []

        tab = self.send("Target.createTarget", url="about:blank")
        self._session = self.send("Target.attachToTarget", targetId=tab["targetId"], flatten=True)
        self.send("Runtime.enable")
        self.send("Log.enable")

    def close(self) -> None:
        self._process.terminate()
        self._process.wait()
        self._profile.cleanup()

    def send(self, method: str, **params: object) -> Any:
        self._last_id += 1
        command = {"id": self._last_id, "method": method, "params": params, **self._session}
        os.write(self._commands, json.dumps(command).encode() + b"\0")

        while (message := self._receive()).get("id") != self._last_id:
            is_violation = message.get("params", {}).get("entry", {}).get("source") == "security"
            if is_violation or message.get("method") == "Runtime.exceptionThrown":
                self.errors.append(json.dumps(message["params"]))

        assert "result" in message, f"{method} failed: {message}"
        return message["result"]

    def _receive(self) -> Any:
        while b"\0" not in self._unread:
            chunk = os.read(self._replies, 1 << 20)
            assert chunk, "Chromium has exited"
            self._unread += chunk

        message, self._unread = self._unread.split(b"\0", 1)
        return json.loads(message)

    def open(self, url: str) -> None:
        self.send("Page.navigate", url="about:blank")
        self.send("Page.navigate", url=url)
        self.wait_for("#updated", "Updated")

    def resize(self, width: int, height: int) -> None:
        self.send("Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=False)

    def evaluate(self, script: str) -> Any:
        reply = self.send("Runtime.evaluate", expression=script, returnByValue=True)
        assert "exceptionDetails" not in reply, f"{script} failed: {reply['result']}"
        return reply["result"].get("value")

    def texts(self, selector: str) -> list[str]:
        """Returns the text of each visible element that matches."""
        matches = f"[...document.querySelectorAll({json.dumps(selector)})]"
        return list(self.evaluate(f"{matches}.filter((node) => node.checkVisibility()).map((node) => node.innerText)"))

    def wait_for(self, selector: str, *wanted: str) -> None:
        """Polls until one visible element that matches contains all of these texts."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not any(all(part in text for part in wanted) for text in self.texts(selector)):
            assert time.monotonic() < deadline, f"{selector} lacks {wanted}: {self.texts(selector)} {self.errors}"
            time.sleep(0.1)

    def press_enter_on(self, selector: str) -> None:
        self.evaluate(f"document.querySelector({json.dumps(selector)}).focus()")
        self.send("Input.dispatchKeyEvent", type="keyDown", key="Enter", windowsVirtualKeyCode=13, text="\r")
        self.send("Input.dispatchKeyEvent", type="keyUp", key="Enter", windowsVirtualKeyCode=13)

    def enter(self, selector: str, text: str) -> None:
        """Replaces the text of an input, and presses Enter."""
        self.evaluate(f"{{ const input = document.querySelector({json.dumps(selector)}); input.focus(); input.select() }}")
        self.send("Input.insertText", text=text)
        self.press_enter_on(selector)

    def is_in_view(self, selector: str) -> bool:
        box = self.evaluate(f"document.querySelector({json.dumps(selector)}).getBoundingClientRect().toJSON()")
        return bool(box["height"] > 0 and 0 <= box["top"] < self.evaluate("innerHeight"))

    def save_picture(self, path: Path) -> None:
        self.evaluate("scrollTo(0, 0)")
        width, height = self.evaluate("[innerWidth, document.documentElement.scrollHeight]")
        clip = {"x": 0, "y": 0, "width": width, "height": height, "scale": 1}
        picture = self.send("Page.captureScreenshot", captureBeyondViewport=True, clip=clip)
        path.write_bytes(base64.b64decode(picture["data"]))
