#!/usr/bin/env python3
"""Tests the web console with Chromium, over HTTPS, against a cluster of 3 nodes and a paired one.

ASHLAR names the binary. The cases run in order, and each builds on the previous ones. If ASHLAR_SCREENSHOTS
names a directory, it receives a picture of the end of each case.
"""

import contextlib
import http.client
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from urllib.parse import quote

from browser import ENTER, ESCAPE, TAB, TIMEOUT_SECONDS, chromium, named, process, wait

ROOT = Path(__file__).resolve().parents[2]
HOSTILE = "\"'><img/src=x/onerror=alert(1)><script>alert(2)</script>"
PAGES = ["overview", "volumes", "targets", "nodes", "protection", "sites", "operations", "events"]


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

    def await_health(self):
        wait("the voters", lambda: all(node["voter"] for node in self.query("status")["nodes"]))
        self.control("wait")

    def address_options(self):
        return [f"--address={address}" for address in self.control("address", "api").split()]


@contextlib.contextmanager
def running_cluster(directory, nodes, *options):
    cluster = Cluster(directory)
    cluster.control("create", "--nodes", str(nodes), "--placement", "fixed", *options)
    try:
        cluster.control("start")
        cluster.await_health()
        yield cluster
    finally:
        cluster.control("kill")
    # Fails if a node has panicked.
    cluster.control("stop")


class Cases:
    def __init__(self, page, cluster, directory):
        self.page, self.cluster, self.directory = page, cluster, directory
        self.address = cluster.control("address", "api", "a")
        self.url = f"https://{self.address}/"
        roles = ["viewer", "operator", "admin"]
        self.tokens = {role: cluster.cli(f"token create web-{role} --role {role}") for role in roles}

    def sign_in(self, role):
        if self.page.texts("#role"):
            self.page.click(named("Sign out"))
        self.page.fill("[name=token]", self.tokens[role])
        self.page.press(ENTER)
        self.page.see("#role", role)

    def go(self, section, name=None):
        self.page.click(f'nav a[href="#{section}"]')
        self.page.see("h1", section.capitalize())
        if name:
            self.page.click(f'a[href="#{section}?name={quote(name, safe="")}"]')
            self.page.see("h1", name)

    def submit(self, button, **fields):
        self.page.click("button" + named(button))
        for name, value in fields.items():
            self.page.fill(f"dialog [name={name}]", value)
        self.page.click("dialog .primary")

    def perform(self, button, **fields):
        self.submit(button, **fields)
        self.await_success()

    def await_success(self):
        self.page.see_no("dialog:not(:has([role=alert]))")
        assert not self.page.texts("dialog"), "the request failed"

    def dismiss(self):
        self.page.press(ESCAPE)
        self.page.see_no("dialog")

    def http(self, method, path, **headers):
        with contextlib.closing(
            http.client.HTTPConnection(self.address, timeout=TIMEOUT_SECONDS)
        ) as connection:
            connection.request(method, path, headers=headers)
            response = connection.getresponse()
            return response.status, response.headers

    def case_other_sites_get_no_access(self):
        status, headers = self.http("GET", "/")
        assert status == 200 and "frame-ancestors 'none'" in headers["content-security-policy"]
        assert self.http("GET", "/", host="evil.example")[0] == 421
        assert self.http("GET", "/console/../admin.token")[0] == 404
        status, headers = self.http("OPTIONS", "/v1/volumes", origin="https://evil.example")
        assert status == 401 and "access-control-allow-origin" not in headers

    def case_a_wrong_token_is_refused(self):
        self.page.open(self.url)
        self.page.fill("[name=token]", "ashlar_" + "0" * 64)
        self.page.press(ENTER)
        self.page.see("[role=alert]", "not valid")

    def case_sign_in(self):
        self.sign_in("operator")
        self.page.see(named("Health"), "Healthy", "3 of 3 nodes up")
        self.page.see(named("Used capacity"), "of 12 GiB")
        # A forged request has only the credentials that the browser adds by itself.
        assert (
            self.page.run("return fetch('/v1/whoami', {credentials: 'include'}).then((it) => it.status)")
            == 401
        )
        assert "ashlar_" not in self.page.run(
            "return location + document.cookie + JSON.stringify(localStorage)"
        )

    def case_create_by_keyboard(self):
        self.go("volumes")
        self.page.see("h1:focus")
        self.page.press(TAB * 4 + ENTER)
        self.page.see("dialog [name=name]:focus")
        self.page.press(f"vm/boot{TAB}1{TAB}{TAB}2{TAB}l{TAB * 3}{ENTER}")
        self.await_success()
        self.page.see("tr", "vm/boot", "1 GiB", "2 replicas")
        self.page.see("button:focus", "Create volume")
        assert self.cluster.query("group show vm")["compression"] == "lz4"

    def case_resize_snapshot_and_clone(self):
        self.perform("Resize vm/boot", size="1.5")
        self.submit("Resize vm/boot", size="1")
        self.page.see("dialog [role=alert]", "Cannot")
        self.dismiss()
        assert self.cluster.query("volume show vm/boot")["size_bytes"] == 3 << 29
        self.go("volumes", "vm/boot")
        self.perform("Snapshot vm/boot", name="first")
        self.perform("Clone vm@first", name="vm/copy")
        self.page.see("tr", "vm@first", "vm/copy")
        assert self.cluster.query("volume show vm/copy")["origin"] == "vm@first"

    def case_attach_and_connect(self):
        self.go("targets")
        self.perform("Create target", name="t1")
        self.perform("Add host", name="h1", nqn=f"nqn.2014-08.org.example:{HOSTILE}")
        self.go("volumes")
        self.perform("Attach vm/boot", target="t1")
        self.go("targets", "t1")
        self.perform("Allow host", host="h1")
        self.page.see(named("Target"), "h1")
        for address in self.cluster.control("address", "nvme").split():
            host, port = address.split(":")
            self.page.see("pre", f"nvme connect -t tcp -a {host} -s {port} -n nqn.2026-11.io.ashlar:t1")

    def case_charts_show_io_through_another_node(self):
        self.cluster.cli("target allow t1 --any-host")
        self.go("overview")
        disk = f"iscsi://{self.cluster.control('address', 'iscsi', 'b')}/iqn.2026-11.io.ashlar:t1/1"
        commands = ["-c", "write -q 0 4k", "-c", "sleep 100"] * (10 * TIMEOUT_SECONDS)
        with process(["qemu-io", "-f", "raw", *commands, disk]):
            for title in ["IOPS", "Throughput", "Mean latency"]:
                wait(title, lambda: re.search("[1-9]", "".join(self.page.texts(f"{named(title)} .write"))))
                self.page.see(f"{named(title)} canvas")

    def case_rates_need_comparable_samples(self):
        def sample(seconds, count, unreported=()):
            latency = {"total_us": 50 * count, "buckets": [{"count": count}]}
            io = {"reads": count, "writes": 2 * count, "read_bytes": 512 * count, "written_bytes": 0}
            latencies = {"read_latency": latency, "write_latency": {"total_us": 0, "buckets": []}}
            return {
                "uptime_ms": 1000 * seconds,
                "volumes": 1,
                "io": io,
                "unreported_nodes": unreported,
                **latencies,
            }

        def rates(*samples):
            return self.page.run(
                "return import('/console/charts.js').then((it) => it.rates(...arguments))", *samples
            )

        assert rates(sample(1, 10), sample(3, 30)) == {
            "iops": [10, 20],
            "throughput": [5120, 0],
            "latency": [50, None],
        }
        for earlier in [sample(1, 10, ["b"]), sample(1, 40), sample(5, 10)]:
            assert rates(earlier, sample(3, 30)) is None, earlier

    def case_hostile_names_are_text(self):
        def see_text(selector):
            self.page.see(selector, HOSTILE)
            assert not self.page.texts("body script, img:not(.brand img)")

        self.page.run("location.hash = arguments[0]", f"volumes?name={quote(HOSTILE)}")
        see_text("h1")
        see_text("[role=alert]")
        self.go("targets")
        see_text("td")
        self.cluster.cli("node set c --label", f"rack={HOSTILE}")
        self.go("nodes")
        see_text(".domain h2")
        assert self.page.errors() == []
        assert (
            self.page.run("try { document.body.innerHTML = '<b>' } catch (error) { return error.name }")
            == "TypeError"
        )
        wait("the report of the violation", self.page.errors)

    def case_roles_and_revocation(self):
        self.page.see(named("Node b"), "b.disk")
        assert not self.page.texts(named("Drain b"))
        self.sign_in("viewer")
        self.go("volumes")
        self.page.see("tr", "vm/boot")
        assert self.page.texts("main button") == ["Sign out"]
        self.cluster.cli("token revoke web-viewer --yes")
        self.page.see(".sign-in [role=alert]", "no longer valid")
        assert "ashlar_" not in self.page.run("return JSON.stringify(sessionStorage)")
        self.sign_in("admin")

    def case_events(self):
        self.go("events")
        self.page.see("tr", "create volume vm/boot", "web-operator")

    def case_schedules_and_backups(self):
        self.cluster.cli("schedule set vm --keep-daily 7")
        self.cluster.cli("backup repository add vault --create", self.directory.joinpath("vault").as_uri())
        self.cluster.cli("backup create vm@first")
        self.go("protection")
        self.page.see(named("Snapshot schedules") + " tr", "vm", "7 daily")
        self.page.see(named("Backups") + " tr:has(.good)", "vm", "vault")
        self.page.click(named("List backups vault"))
        self.page.see("dialog tr", "vm@", "1.5 GiB")
        self.dismiss()
        self.go("operations")
        self.page.see(named("Operations") + " tr", "create backup vm@first", "done")

    def case_paired_cluster(self):
        with running_cluster(self.directory / "west", 1) as west:
            token = self.cluster.cli("remote token west", *self.cluster.address_options())
            west.cli("remote add east", token, *west.address_options())
            self.cluster.cli("mirror enable vm --to west --interval 1h")
            self.go("sites")
            self.page.see(named("Paired clusters") + " tr:has(.good)", "west")
            wait("the lag", lambda: re.match(r"\d", "".join(self.page.texts("td[data-label=Lag]"))))
        self.page.see(named("Paired clusters") + " tr", "west", "unreachable")

    def case_every_page_fits_a_phone(self):
        self.page.resize(380, 800)
        for section in PAGES:
            self.go(section)
            wait("the data", lambda: "Loading" not in self.page.texts("main")[0])
            self.page.see_no("[role=alert]")
            assert not re.search(r"\b(undefined|NaN|null)\b|\[object", self.page.texts("main")[0]), section
            assert self.page.run("return document.documentElement.scrollWidth") <= 380, section
        self.page.resize(1360, 900)

    def case_themes(self):
        for theme in ["light", "dark"]:
            self.page.fill(named("Theme"), theme)
            red = re.search(r"\d+", self.page.run("return getComputedStyle(document.body).backgroundColor"))
            assert (int(red[0]) > 128) == (theme == "light")

    def case_a_drain_shows_its_plan_first(self):
        self.cluster.await_health()
        node = max(self.cluster.query("group show vm")["replica_nodes"])
        self.go("nodes")
        self.page.click(named(f"Drain {node}"))
        self.page.see("dialog td[data-label=From]", node)
        assert not self.cluster.query(f"node show {node}")["draining"]
        self.page.click("dialog .primary")
        self.await_success()
        self.page.see(named(f"Node {node}"), "draining", "0 replicas")
        self.perform(f"End drain {node}")
        self.page.see(named(f"Drain {node}"))

    def case_a_killed_node_is_shown(self):
        self.cluster.await_health()
        self.page.see("#health", "ok")
        self.cluster.control("kill", "c")
        self.page.see(named("Node c"), "unreachable", "Used: unknown")
        self.go("overview")
        self.page.see(named("Health"), "Degraded", "2 of 3 nodes up")
        self.page.see(named("Warnings"), "node c")
        self.page.see(named("Used capacity"), "unknown")
        self.page.see(".notice", "do not report: c")

    def case_sign_in_without_a_quorum(self):
        self.cluster.control("kill", "b")
        self.page.see(named("Warnings"), "quorum")
        self.sign_in("operator")
        self.page.see(named("Health"), "Unavailable")

    def case_data_of_a_dead_node_is_stale(self):
        self.cluster.control("kill", "a")
        self.page.see(".notice", "Stale", "does not answer")
        self.page.see("#health", "unknown")
        self.page.see(".stale " + named("Health"), "Unknown")


def run_case(cases, name):
    start = time.monotonic()
    try:
        getattr(cases, name)()
        errors = cases.page.errors()
        assert not errors, errors
        print(f"ok    {name} ({time.monotonic() - start:.1f} s)", flush=True)
    except Exception:
        for log in sorted(cases.directory.glob("*/*/log")):
            print(f"--- {log}", *log.read_text().splitlines()[-10:], sep="\n")
        print(
            f"FAIL  {name}; the page shows:",
            *cases.page.texts("body"),
            *cases.page.errors(),
            sep="\n",
            flush=True,
        )
        raise
    finally:
        if directory := os.environ.get("ASHLAR_SCREENSHOTS"):
            cases.page.screenshot(Path(directory, f"{name}.png"))


def main():
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    # In memory, so that a slow disk cannot cause an election in the middle of a request.
    with tempfile.TemporaryDirectory(dir="/dev/shm", ignore_cleanup_errors=True) as temporary:
        directory = Path(temporary)
        (directory / "vault").mkdir()
        with chromium(directory) as page, running_cluster(directory / "east", 3) as cluster:
            cases = Cases(page, cluster, directory)
            for name in vars(Cases):
                if name.startswith("case_"):
                    run_case(cases, name)


if __name__ == "__main__":
    main()
