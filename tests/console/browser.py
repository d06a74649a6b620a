"""Drives headless Chromium through ChromeDriver (W3C WebDriver)."""

import base64
import contextlib
import http.client
import json
import os
import re
import shutil
import signal
import subprocess
import time

# Only a failing test waits this long.
TIMEOUT_SECONDS = 180
TAB, ENTER, ESCAPE, DOWN = "\ue004", "\ue007", "\ue00c", "\ue015"


def wait(what, condition):
    """Returns the first true result of `condition`."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.15)
    return result


def named(label):
    """Returns the selector for an accessible name."""
    return f"[aria-label={json.dumps(label)}]"


@contextlib.contextmanager
def process(command, **options):
    """Runs a command in the background, and kills it with its children on exit."""
    child = subprocess.Popen(command, start_new_session=True, **options)
    try:
        yield child
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(child.pid, signal.SIGKILL)
        child.wait()


@contextlib.contextmanager
def chromium(directory):
    """Starts a browser that has all its files in `directory`."""
    log = directory / "chromedriver.log"
    environment = os.environ | {"HOME": str(directory), "TMPDIR": str(directory), "LC_ALL": "C.UTF-8"}
    with log.open("w") as output, process(["chromedriver", "--port=0"], stdout=output, env=environment):
        started = wait("ChromeDriver", lambda: re.search(r"successfully on port (\d+)\.", log.read_text()))
        yield Browser(int(started[1]), directory / "profile")


class Browser:
    """One tab. Methods that take a CSS selector wait for the element."""

    def __init__(self, port, profile):
        flags = """headless disable-gpu disable-quic no-first-run disable-background-networking disable-sync
            disable-component-update disable-dev-shm-usage no-proxy-server hide-scrollbars""".split()
        if os.geteuid() == 0:
            flags.append("no-sandbox")
        capabilities = {
            "acceptInsecureCerts": True,
            "timeouts": {"script": TIMEOUT_SECONDS * 1000},
            "goog:loggingPrefs": {"browser": "SEVERE"},
            "goog:chromeOptions": {
                "binary": shutil.which("chromium"),
                "args": [*flags, f"user-data-dir={profile}"],
                "browserStartupTimeout": TIMEOUT_SECONDS * 1000,
                "prefs": {"credentials_enable_service": False},
            },
        }
        self.port, self.prefix = port, "/session"
        self.prefix += "/" + self.call("", capabilities={"alwaysMatch": capabilities})["sessionId"]
        self.resize(1360, 900)

    def call(self, path, **body):
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=2 * TIMEOUT_SECONDS)
        with contextlib.closing(connection):
            connection.request("POST", self.prefix + path, json.dumps(body))
            response = connection.getresponse()
            value = json.load(response)["value"]
        assert response.status == 200, f"{path}: {value['message']}"
        return value

    def devtools(self, command, **parameters):
        return self.call("/goog/cdp/execute", cmd=command, params=parameters)

    def run(self, script, *arguments):
        return self.call("/execute/sync", script=script, args=arguments)

    def open(self, url):
        self.call("/url", url=url)

    def resize(self, width, height):
        self.devtools(
            "Emulation.setDeviceMetricsOverride",
            width=width,
            height=height,
            deviceScaleFactor=1,
            mobile=False,
        )

    def texts(self, selector):
        """Returns the rendered text of each element that matches now."""
        return self.run(
            "return [...document.querySelectorAll(arguments[0])].map((it) => it.innerText)", selector
        )

    def see(self, selector, *parts):
        """Waits until one element contains all `parts`."""
        wait(
            f"{parts} in {selector}",
            lambda: any(all(p in text for p in parts) for text in self.texts(selector)),
        )

    def see_no(self, selector):
        wait(f"the removal of {selector}", lambda: not self.texts(selector))

    def _interact(self, selector, statement, *arguments):
        # One script finds, hit-tests and uses the element, so that a refresh cannot move it in between.
        script = f"""
            const element = document.querySelector(arguments[0]);
            if (!element || element.disabled) return false;
            element.scrollIntoView({{ block: "center" }});
            const box = element.getClientRects()[0];
            const top = box && document.elementFromPoint(box.x + box.width / 2, box.y + box.height / 2);
            if (!element.contains(top ?? null)) return false;
            element.focus();
            {statement};
            return true;"""
        wait(f"a usable {selector}", lambda: self.run(script, selector, *arguments))

    def click(self, selector):
        self._interact(selector, "element.click()")

    def fill(self, selector, value):
        """Sets a text field, or chooses an option."""
        statement = """element.value = arguments[1];
            if (element.value !== arguments[1]) return false;
            for (const type of ["input", "change"]) element.dispatchEvent(new Event(type))"""
        self._interact(selector, statement, value)

    def press(self, keys):
        """Sends real key events to the focused element."""
        events = [{"type": kind, "value": key} for key in keys for kind in ("keyDown", "keyUp")]
        self.call("/actions", actions=[{"type": "key", "id": "keyboard", "actions": events}])

    def errors(self):
        """Returns the script errors and policy violations since the last call."""
        return [
            entry["message"] for entry in self.call("/se/log", type="browser") if entry["source"] != "network"
        ]

    def screenshot(self, path):
        """Saves a picture of the whole page, or of the viewport if a dialog is open."""
        options = {}
        if not self.texts("dialog"):
            clip = self.devtools("Page.getLayoutMetrics")["cssContentSize"] | {"scale": 1}
            options = {"captureBeyondViewport": True, "clip": clip}
        path.write_bytes(base64.b64decode(self.devtools("Page.captureScreenshot", **options)["data"]))
