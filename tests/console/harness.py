"""The clusters of the console's test, and the steps that a user takes in the browser."""

import contextlib
import functools
import http.client
import json
import os
import re
import subprocess
from pathlib import Path
from urllib.parse import quote

from browser import ENTER, ESCAPE, TIMEOUT_SECONDS, named, process, wait

ROOT = Path(__file__).resolve().parents[2]


class Cluster:
    """A cluster of scripts/local-cluster."""

    def __init__(self, directory):
        self.directory = directory

    def control(self, *words):
        command = [ROOT / "scripts/local-cluster", self.directory, *words]
        done = subprocess.run(
            command, check=True, stdout=subprocess.PIPE, text=True, timeout=2 * TIMEOUT_SECONDS
        )
        return done.stdout.strip()

    def cli(self, words, *more):
        return self.control("ashlar", *words.split(), *more)

    def query(self, words):
        return json.loads(self.cli(f"{words} --output json"))

    def api(self, method, path, body=None):
        """Sends a request with the admin token to node a. It is much faster than the command line."""
        token = (self.directory / "a/data/admin.token").read_text().strip()
        headers = {"authorization": f"Bearer {token}", "content-type": "application/json"}
        connection = http.client.HTTPConnection(self.address(), timeout=TIMEOUT_SECONDS)
        with contextlib.closing(connection):
            connection.request(method, f"/v1/{path}", body and json.dumps(body), headers)
            response = connection.getresponse()
            reply = json.loads(response.read() or "null")
        assert response.status < 300, reply
        return reply

    def names(self, kind, query=""):
        return [item["name"] for item in self.api("GET", f"{kind}?{query}")[kind]]

    @functools.cache
    def address(self, kind="api", node="a"):
        return self.control("address", kind, node)

    def console_url(self, node="a"):
        return f"https://{self.address(node=node)}/"

    def qemu_io(self, node, lun, *commands, read_only=False):
        """Returns the command that runs `commands` on a LUN of target t1, through `node`."""
        disk = f"iscsi://{self.address('iscsi', node)}/iqn.2026-11.io.ashlar:t1/{lun}"
        options = [word for command in commands for word in ("-c", command)]
        return ["qemu-io", "-f", "raw", *["-r"] * read_only, *options, disk]

    def io(self, lun, *commands, read_only=False):
        """Runs `commands`, which must succeed. `read -P` fails unless it finds its pattern."""
        command = self.qemu_io("a", lun, *commands, read_only=read_only)
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL, timeout=TIMEOUT_SECONDS)

    def writer(self, node):
        """Returns a context in which a host keeps writing to LUN 1 through `node`."""
        return process(self.qemu_io(node, 1, *["write -q 1M 4k", "sleep 100"] * (10 * TIMEOUT_SECONDS)))

    def await_health(self):
        wait("the voters", lambda: all(node["voter"] for node in self.query("status")["nodes"]))
        self.control("wait")


@contextlib.contextmanager
def running_cluster(directory, nodes, *options, settings=""):
    """Starts a cluster. `settings` is appended to the configuration file of each node."""
    cluster = Cluster(directory)
    cluster.control("create", "--nodes", str(nodes), "--placement", "fixed", *options)
    for file in directory.glob("*/ashlar.toml"):
        file.write_text(file.read_text() + settings)
    try:
        cluster.control("start")
        cluster.await_health()
        yield cluster
    finally:
        cluster.control("kill")
    # Fails if a node has panicked.
    cluster.control("stop")


class User:
    """A person at the console."""

    def __init__(self, page):
        self.page = page

    def picture(self, name):
        """Takes a screenshot, if ASHLAR_SCREENSHOTS names a directory."""
        if directory := os.environ.get("ASHLAR_SCREENSHOTS"):
            self.page.screenshot(Path(directory, re.sub(r"\W+", "-", name.lower()).strip("-")[:60] + ".png"))

    def sign_in(self, token, role):
        if self.page.texts("#role"):
            self.page.click(named("Sign out"))
        self.page.fill("[name=token]", token)
        self.page.press(ENTER)
        self.page.see("#role", role)

    def go(self, section, name=None):
        self.page.click(f'nav a[href="#{section}"]')
        self.page.see("h1", section.capitalize())
        if name:
            self.page.click(f'a[href="#{section}?name={quote(name, safe="")}"]')
            self.page.see("h1", name)

    def open(self, action):
        """Opens the dialog of a button, or of a pair: the subject of a menu, and its entry."""
        if isinstance(action, str):
            self.page.click("button" + named(action))
            return

        def choose():
            # A menu lacks the entry until the page has the state to which it applies.
            self.page.click(named(f"Actions for {action[0]}"))
            is_offered = self.page.texts(f".menu {named(action[1])}")
            self.page.click(f".menu {named(action[1])}") if is_offered else self.page.press(ESCAPE)
            return is_offered

        wait(f"the menu entry {action}", choose)

    def submit(self, action, says=(), **fields):
        """Opens a dialog, waits until it `says` all these texts, fills it in, and submits it. True checks a box."""
        self.open(action)
        for name, value in fields.items():
            selector = f"dialog [name={name}]"
            self.page.click(selector) if value is True else self.page.fill(selector, value)
        self.page.see("dialog:has(.primary:enabled)", *says)
        self.picture(f"dialog {self.page.texts('dialog h2')[0]}")
        self.page.click("dialog .primary")

    def perform(self, action, says=(), **fields):
        self.submit(action, says, **fields)
        self.await_success()

    def obtain_secrets(self, action, says=(), **fields):
        """Performs an action that shows secrets once, and returns them."""
        self.submit(action, says, **fields)
        self.page.see("dialog:only-of-type", "not shown again")
        secrets = self.page.texts("dialog pre")
        self.picture(f"secrets {self.page.texts('dialog h2')[0]}")
        self.dismiss()
        return secrets

    def await_success(self):
        self.page.see_no("dialog:not(:has([role=alert]))")
        assert not self.page.texts("dialog"), "the request failed"

    def see_error(self, *parts):
        self.page.see("dialog [role=alert]", *parts)
        self.picture(f"error {self.page.texts('dialog h2')[0]}")
        self.dismiss()

    def dismiss(self):
        self.page.press(ESCAPE)
        self.page.see_no("dialog")

    def await_data(self):
        wait("the data", lambda: "Loading" not in self.page.texts("main")[0])
        self.page.see_no("[role=alert]")
        text = self.page.texts("main")[0]
        assert not re.search(r"\b(undefined|NaN|null|false)\b|\[object", text), text
