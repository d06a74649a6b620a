#!/usr/bin/env python3
"""Tests the web console with Chromium, over HTTPS, against a cluster of 3 nodes and a paired one.

ASHLAR names the binary. The cases run in order, and each builds on the previous ones. If ASHLAR_SCREENSHOTS
names a directory, it receives a picture of each page and dialog.
"""

import contextlib
import http.client
import os
import random
import re
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from urllib.parse import quote

from browser import DOWN, ENTER, TAB, TIMEOUT_SECONDS, chromium, named, wait
from bucket import running_bucket
from harness import User, running_cluster

HOSTILE = "\"'><img/src=x/onerror=alert(1)><script>alert(2)</script>"
PAGES = ["overview", "volumes", "groups", "targets", "nodes", "protection", "sites", "operations", "events"]
DETAILS = [("volumes", "vm/boot"), ("groups", "vm"), ("targets", "t1"), ("protection", "vault")]
DESTROYS = "permanently destroys"
# Counts the pixels of the chart arguments[0] that have the colour of writes in the light theme.
WRITE_PIXELS = """
    const canvas = document.querySelector(arguments[0] + " canvas");
    if (!canvas) return 0;
    const { data } = canvas.getContext("2d").getImageData(0, 0, canvas.width, canvas.height * 0.8);
    return data.filter((red, at) => at % 4 === 0 && red > 200 && data[at + 2] < 50 && data[at + 3] > 200).length"""


class Cases(User):
    def __init__(self, page, cluster, directory):
        super().__init__(page)
        self.cluster, self.directory = cluster, directory
        self.address, self.url = cluster.address(), cluster.console_url()
        roles = ["viewer", "operator", "admin"]
        self.tokens = {role: cluster.cli(f"token create web-{role} --role {role}") for role in roles}

    def become(self, role):
        self.sign_in(self.tokens[role], role)

    def volume(self, name):
        return self.cluster.api("GET", f"volumes/{quote(name, safe='')}")

    def attached(self):
        return {it["volume"]: it["nsid"] for it in self.cluster.api("GET", "targets/t1")["namespaces"]}

    def attach(self, volume):
        self.cluster.api("POST", "targets/t1/volumes", {"volume": volume})
        return self.attached()[volume]

    def device_states(self):
        return {Path(it["path"]).name: it["state"] for it in self.cluster.api("GET", "devices")["devices"]}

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
        self.become("operator")
        self.page.see(named("Health"), "Healthy", "3 of 3 nodes up")
        self.page.see(named("Raw capacity used"), "of 12 GiB")
        self.page.see(".tiles > :first-child", "Usable free space", "GiB", "3 replicas")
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
        choices = ["Default", "1 replica", "2 replicas", "3 replicas", "Erasure code 2+1"]
        assert self.page.texts("[name=redundancy] option") == choices, "only what 3 nodes can hold"
        self.page.press(f"vm/boot{TAB}1{TAB}{TAB}2{TAB}l{TAB * 4}{ENTER}")
        self.await_success()
        self.page.see("tr", "vm/boot", "1 GiB", "2 replicas")
        self.page.see("button:focus", "Create volume")
        assert self.cluster.query("group show vm")["compression"] == "lz4"

    def case_menu_by_keyboard(self):
        self.page.press(TAB * 2 + ENTER)
        self.page.see(".menu :focus", "Attach")
        self.picture("menu")
        self.page.press(DOWN + ENTER)
        self.page.see("dialog h2", "Resize vm/boot")
        self.dismiss()
        self.page.see(named("Actions for vm/boot") + ":focus")

    def case_resize_snapshot_and_clone(self):
        self.perform(("vm/boot", "Resize"), size="1.5")
        self.submit(("vm/boot", "Resize"), size="1")
        self.see_error("Cannot", "Hint")
        assert self.cluster.query("volume show vm/boot")["size_bytes"] == 3 << 29
        self.go("volumes", "vm/boot")
        self.perform("Snapshot vm/boot", name="first")
        self.perform(("vm@first", "Clone"), name="vm/copy")
        self.page.see("tr", "vm@first", "vm/copy")
        assert self.cluster.query("volume show vm/copy")["origin"] == "vm@first"

    def case_attach_and_connect(self):
        self.go("targets")
        self.perform("Create target", name="t1")
        self.perform("Add host", name="h1", nqn=f"nqn.2014-08.org.example:{HOSTILE}")
        self.go("volumes")
        self.perform(("vm/boot", "Attach"), target="t1")
        self.go("overview")
        self.page.see(".finding", "target_without_hosts", "Remedy", "ashlar target allow t1 HOST")
        self.picture("page overview finding")
        self.go("targets", "t1")
        self.perform("Allow host", host="h1")
        self.page.see(named("Allowed hosts"), "h1")
        for address in self.cluster.control("address", "nvme").split():
            host, port = address.split(":")
            self.page.see("pre", f"nvme connect -t tcp -a {host} -s {port} -n nqn.2026-11.io.ashlar:t1")

    def case_chap(self):
        def logs_in(credentials=""):
            disk = f"iscsi://{credentials}{self.cluster.address('iscsi')}/{target}/1"
            command = ["iscsi-inq", "--initiator-name", initiator, disk]
            return subprocess.run(command, capture_output=True, timeout=TIMEOUT_SECONDS).returncode == 0

        initiator = "iqn.2026-01.org.example:h2"
        target = self.cluster.api("GET", "targets/t1")["iqn"]
        self.cluster.api("POST", "hosts", {"name": "h2", "iqn": initiator})
        self.cluster.cli("target allow t1 h2")
        self.go("targets")
        user, secret = self.obtain_secrets(("host h2", "Set CHAP secret"))
        assert logs_in(f"{user}%{secret}@") and not logs_in()
        assert len({secret, *self.obtain_secrets(("host h2", "Set CHAP secret"), mutual=True)}) == 4
        self.page.see("tr", "h2", "mutual")
        self.perform(("host h2", "Disable CHAP"), ["Any machine"])
        assert logs_in()
        self.cluster.api("DELETE", "targets/t1/hosts/h2")
        self.cluster.api("DELETE", "hosts/h2")

    def case_limits_redundancy_and_protection_of_a_thick_volume(self):
        self.perform(("host h1", "QoS limits"), iops="500")
        self.page.see("tr", "h1", "500 IOPS")
        self.go("volumes")
        self.perform("Create volume", name="fat", size="16", unit="MiB", thick=True)
        self.page.see("#toast", "3 replicas")
        self.go("volumes", "fat")
        settings = "settings of fat"
        self.perform((settings, "QoS limits"), iops="2000", bandwidth="1.5")
        self.page.see(named("Volume"), "thick", "2k IOPS, 1.5 MiB/s")
        self.perform((settings, "QoS limits"), iops="")
        assert self.volume("fat")["limits"] == {"bandwidth_max_bytes": 3 << 19}
        self.perform((settings, "Change redundancy"), ["1 failure instead of 2"], redundancy="2", confirmation="fat")
        assert self.cluster.api("GET", "groups/fat")["replicas"] == 2
        self.go("groups", "fat")
        self.perform((settings, "Protect from deletion"))
        self.page.see(named("Group"), "protected")
        assert not self.page.texts(named("Delete fat"))
        self.perform((settings, "Allow deletion"))
        self.perform("Delete fat", confirmation="fat")

    def case_charts_show_io_through_another_node(self):
        self.cluster.cli("target allow t1 --any-host")
        self.page.fill(named("Theme"), "light")
        with self.cluster.writer("b"):
            for place in [["overview"], ["volumes", "vm/boot"]]:
                self.go(*place)
                for title in ["IOPS", "Throughput", "Mean latency"]:
                    wait(
                        title, lambda: re.search("[1-9]", "".join(self.page.texts(f"{named(title)} .write")))
                    )
            self.page.see(named("Connected hosts"), "t1", "iSCSI")
            self.picture("page volume with a host")
        self.go("volumes", "vm/copy")
        self.page.see(named("IOPS") + " .write", "write 0")
        assert self.page.run(WRITE_PIXELS, named("Mean latency")) == 0

    def case_another_console_has_the_history_on_opening(self):
        self.page.open(self.cluster.console_url("c") + "#volumes?name=vm%2Fboot")
        self.become("viewer")
        self.page.fill(named("Theme"), "light")
        wait("the past writes", lambda: self.page.run(WRITE_PIXELS, named("Mean latency")))
        self.page.open(self.url)

    def case_restore_a_volume_and_a_group(self):
        copy = self.attach("vm/copy")
        for lun in [1, copy]:
            self.cluster.io(lun, "write -P 1 0 64k")
        self.cluster.api("POST", "snapshots", {"name": "vm@ones"})
        for lun in [1, copy]:
            self.cluster.io(lun, "write -P 2 0 64k")
        self.go("volumes", "vm/boot")
        says = [DESTROYS, "All writes to vm/boot that", "Still attached: vm/boot."]
        self.perform(("vm@ones", "Restore this volume"), says, force=True, confirmation="vm/boot")
        self.cluster.io(1, "read -P 1 0 64k")
        self.cluster.io(copy, "read -P 2 0 64k")
        self.go("groups", "vm")
        self.perform(("vm@ones", "Restore the group"), ["vm/boot, vm/copy"], force=True, confirmation="vm")
        self.cluster.io(copy, "read -P 1 0 64k")

    def case_attach_a_snapshot_and_delete_it(self):
        self.cluster.io(1, "write -P 3 0 64k")
        self.perform(("vm@ones", "Attach read-only"), volume="vm/boot", target="t1")
        self.cluster.io(self.attached()["vm@ones/boot"], "read -P 1 0 64k", read_only=True)
        self.go("targets", "t1")
        self.perform("Detach vm@ones/boot")
        self.go("groups", "vm")
        self.perform(("vm@ones", "Delete"), [DESTROYS, "vm/boot, vm/copy"])
        assert self.cluster.names("snapshots") == ["vm@first"]

    def case_detach_and_delete_a_volume(self):
        self.cluster.api("POST", "snapshots", {"name": "vm@both"})
        self.go("volumes", "vm/copy")
        self.open("Delete vm/copy")
        self.see_error("attached to target t1", "detach it first")
        self.perform("Detach vm/copy", ["Unmount it first"])
        assert list(self.attached()) == ["vm/boot"]
        self.submit("Delete vm/copy", [DESTROYS, "1.5 GiB", "in 1 snapshot"], confirmation="vm/boot")
        self.page.see("dialog [name=confirmation]:focus:invalid")
        self.dismiss()
        self.perform("Delete vm/copy", confirmation="vm/copy")
        self.page.see("h1", "Volumes")
        assert self.cluster.names("volumes") == ["vm/boot"]

    def case_search_paging_labels_and_deleting_a_group(self):
        for number in range(30):
            self.cluster.api("POST", "volumes", {"name": f"many/d{number:02}", "size_bytes": 1 << 20})
        self.page.see(".pager", "1 to 25 of 31 volumes")
        self.picture("page volumes paged")
        self.page.click(named("Next page of volumes"))
        self.page.see(".pager", "26 to 31 of 31 volumes")
        self.page.see("tr", "vm/boot", "ok", "2 replicas")
        self.page.fill(named("Search volumes"), "D1")
        expected = [f"many/d1{digit}" for digit in range(10)]
        wait("the matches", lambda: self.page.texts("td[data-label=Name]") == expected)
        self.go("groups")
        self.perform(("vm", "Edit labels"), labels="app=web, tier=gold")
        assert self.volume("vm/boot")["labels"] == {"app": "web", "tier": "gold"}
        self.perform(("many", "Delete"), [DESTROYS, "30 volumes", "and 20 more"], confirmation="many")
        assert self.cluster.names("groups") == ["vm"]
        self.cluster.api("POST", "volumes", {"name": "db", "size_bytes": 1 << 24})
        self.go("volumes")
        self.page.fill(named("Search volumes"), "app=web")
        wait("the selection", lambda: self.page.texts("td[data-label=Name]") == ["vm/boot"])
        self.page.fill(named("Search volumes"), "")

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

    def case_revocation(self):
        self.page.see(named("Node b"), "b.disk")
        assert self.page.texts("main button:not(.finding button)") == ["Sign out"]
        self.become("viewer")
        self.cluster.cli("token revoke web-viewer --yes")
        self.page.see(".sign-in [role=alert]", "no longer valid")
        assert "ashlar_" not in self.page.run("return JSON.stringify(sessionStorage)")
        self.become("admin")

    def case_tokens(self):
        self.go("tokens")
        [token] = self.obtain_secrets("Create token", name="ci", role="viewer", days="30")
        self.page.see("tr", "ci", "viewer")
        self.picture("page tokens")
        [listed] = [it for it in self.cluster.api("GET", "tokens")["tokens"] if it["name"] == "ci"]
        assert round((listed["expires_at_ms"] - listed["created_ms"]) / 86_400_000) == 30
        assert self.http("GET", "/v1/volumes", authorization=f"Bearer {token}")[0] == 200
        self.perform("Revoke ci")
        assert self.http("GET", "/v1/volumes", authorization=f"Bearer {token}")[0] == 401

    def case_an_append_only_repository_in_s3(self):
        self.go("protection")
        s3 = {"name": "s3", "location": "s3://bucket/prefix", "access_key_id": "id", "secret_access_key": "secret"}
        self.submit("Add repository", **s3, endpoint="no URL")
        self.see_error("endpoint", "ashlar explain")
        with running_bucket("id") as (endpoint, objects):
            self.perform("Add repository", **s3, endpoint=endpoint, create=True, append_only=True)
            assert objects and all(name.startswith("prefix/") for name in objects), list(objects)
            # New credentials are entered like this. The empty box must not allow deletions again.
            self.perform("Add repository", **s3, endpoint=endpoint)
            assert self.cluster.api("GET", "backup/repositories")["repositories"][0]["append_only"]
            self.page.see(named("Backup repositories") + " tr", "s3://bucket/prefix", "never deleted")
            self.picture("page protection s3")
            self.perform("Remove s3", confirmation="s3")

    def case_repositories_and_schedules(self):
        location = self.directory.joinpath("sealed").as_uri()
        self.open("Add repository")
        for name, value in {"name": "sealed", "location": location, "encryption": "new"}.items():
            self.page.fill(f"dialog [name={name}]", value)
        self.page.click("dialog [name=key]")
        self.page.click("dialog [name=create]")
        [key] = self.page.texts("dialog pre")
        self.picture("dialog new repository key")
        self.page.click("dialog .primary")
        self.await_success()
        self.perform("Remove sealed", ["forgets the encryption key"], confirmation="sealed")
        self.perform("Add repository", name="sealed", location=location, encryption="existing", key=key)

        exposed = named("Without a backup or a mirror") + " td[data-label=Group]"
        wait("both groups", lambda: self.page.texts(exposed) == ["db", "vm"])
        self.perform(("db", "Schedule snapshots"))
        self.perform("Schedule backups", group="db", daily="3")
        self.perform(("backups of db in sealed", "Edit schedule"), weekly="2")
        self.page.see(named("Backups") + " tr", "db", "1 d", "3 daily, 2 weekly")
        self.submit("Schedule snapshots", group="db", last="1")
        self.see_error("has such a schedule already")
        self.perform(("snapshots of db", "Edit schedule"), interval="900")
        self.page.see(named("Snapshot schedules") + " tr", "db", "15 min", "24 hourly, 7 daily")
        wait("the scheduled backup", lambda: self.page.texts(exposed) == ["vm"])
        self.picture("page protection scheduled")
        self.perform(("snapshots of db", "Remove schedule"))
        assert self.cluster.api("GET", "schedules")["schedules"] == []
        self.perform(("backups of db in sealed", "Remove schedule"))
        self.page.see(named("Backups") + " tr", "db", "not scheduled")
        wait("the jobs", lambda: all(it.get("ended_ms") for it in self.cluster.api("GET", "operations")["operations"]))
        self.perform("Remove sealed", confirmation="sealed")

    def case_events(self):
        self.go("events")
        self.page.see("tr", "delete group many", "web-operator")

    def case_back_up_and_restore(self):
        self.cluster.cli("schedule set vm --keep-daily 7")
        self.cluster.cli("backup repository add vault --create", self.directory.joinpath("vault").as_uri())
        self.go("groups", "vm")
        self.perform(("vm@both", "Back up"))
        self.go("protection")
        self.page.see(named("Snapshot schedules") + " tr", "vm", "7 daily")
        self.perform("Back up", group="vm")
        self.page.see(named("Backups") + " tr:has(.good)", "vm", "vault")
        self.go("protection", "vault")
        self.page.see("tr", "vm@both", "1.5 GiB")
        self.perform(("vm@both", "Verify"))
        self.perform(("vm@both", "Restore"), ["Nothing is overwritten"], to="again")
        self.cluster.io(self.attach("again/boot"), "read -P 3 0 64k")
        assert self.cluster.api("GET", "groups/again")["compression"] == "lz4"
        self.cluster.api("DELETE", "groups/again?force=true")
        self.go("operations")
        self.page.see(named("Operations") + " tr", "create backup vm@both", "done")

    def case_a_damaged_backup(self):
        # The byte at offset 36 is the kind of an object, and 4 is a pack of data.
        files = [it for it in (self.directory / "vault").rglob("*") if it.is_file()]
        for pack in [it for it in files if it.read_bytes()[36:37] == b"\4"]:
            pack.unlink()
        self.go("protection", "vault")
        self.submit(("vm@both", "Verify"))
        self.see_error("Cannot")
        self.page.see("tr", "vm@both", "damaged")
        self.submit(("vm@both", "Restore"), ["damaged object"], to="rest", redundancy="1", skip=True)
        self.see_error("rest/boot lacks", "byte ranges 0 to")
        assert self.cluster.api("GET", "groups/rest")["replicas"] == 1
        self.cluster.api("DELETE", "groups/rest")
        self.perform(("vm@both", "Delete"), [DESTROYS], confirmation="vm")
        backups = self.cluster.api("GET", "backup/repositories/vault/backups")["backups"]
        assert len(backups) == 1 and backups[0]["name"] != "vm@both"

    def case_progress_and_cancellation(self):
        (self.directory / "slow").mkdir()
        self.cluster.cli(
            "backup repository add slow --create --bandwidth 64KiB", self.directory.joinpath("slow").as_uri()
        )
        noise = self.directory / "noise"
        noise.write_bytes(random.randbytes(16 << 20))
        self.cluster.io(self.attach("db"), f"write -s {noise} 0 16M")
        self.go("groups")
        self.submit(("db", "Back up"), repository="slow")
        self.page.see("dialog [role=status]", "create backup db@", "continues")
        self.picture("dialog progress")
        self.dismiss()
        number = self.cluster.api("GET", "operations")["operations"][-1]["id"]
        self.go("operations")
        self.perform(f"Cancel operation {number}")
        self.page.see("tr", "create backup db@", "cancelled")
        assert self.cluster.api("GET", f"operations/{number}")["state"] == "cancelled"
        self.cluster.api("DELETE", "targets/t1/volumes/db")

    def case_site_failover_and_back(self):
        def roles(cluster):
            return [it["role"] for it in cluster.api("GET", "mirrors")["mirrors"]]

        def visit(cluster):
            self.page.open(cluster.console_url() + "#sites")

        with running_cluster(self.directory / "west", 1) as west:
            self.go("sites")
            addresses = ", ".join(self.cluster.control("address", "api").split())
            [token] = self.obtain_secrets("Create pairing token", name="west", addresses=addresses)
            visit(west)
            self.sign_in(west.cli("token create pairing --role admin"), "admin")
            self.perform("Pair with a token", name="east", addresses=west.address(), token=token)
            visit(self.cluster)
            self.perform("Mirror a group", group="db")
            self.perform("Mirror a group", group="vm", interval="3600")
            self.perform(("db", "Change interval"), interval="3600")
            assert self.cluster.api("GET", "mirrors/db")["interval_ms"] == 3_600_000
            wait("the first transfer", lambda: self.cluster.names("groups", "without_copy=true") == [])
            self.page.see(named("Paired clusters") + " tr:has(.good)", "west")
            wait(
                "the lags",
                lambda: len(re.findall(r"^\d", "\n".join(self.page.texts("td[data-label=Lag]")), re.M)) == 2,
            )
            self.perform(("db", "Pause"))
            assert self.cluster.api("GET", "mirrors/db")["state"] == "paused"
            self.perform(("db", "Resume"))
            self.perform(("db", "Synchronize"))
            self.picture("page sites mirrored")
            self.cluster.io(1, "write -P 4 0 64k")
            self.perform(
                ("cluster west", "Fail over groups"),
                ["volumes of vm are"],
                label="app=web",
                confirmation="west",
            )
            assert roles(self.cluster) == ["primary", "replica"] and not self.attached()

            visit(west)
            self.sign_in(west.cli("token create web --role operator"), "operator")
            self.perform(("vm", "Activate"), ["t1"])
            assert west.api("GET", "targets/t1")["namespaces"][0]["volume"] == "vm/boot"
            self.perform(("db", "Test failover"))
            assert "db-test" in west.names("groups")

            west.control("kill")
            visit(self.cluster)
            self.page.see(named("Paired clusters") + " tr", "west", "unreachable")
            self.perform(
                ("cluster west", "Promote groups"),
                ["Promoted here: vm.", "will be missing"],
                confirmation="west",
            )
            self.cluster.io(self.attached()["vm/boot"], "read -P 4 0 64k")
            west.control("start")
            visit(west)
            self.perform(("vm", "Demote"), ["overwritten"], confirmation="vm")
            assert roles(west) == ["replica", "replica"]
            visit(self.cluster)
            self.tour("page", 1360)
        self.go("sites")
        for group in ["db", "vm"]:
            self.perform((group, "Stop mirroring"), confirmation=group)
        self.perform(("cluster west", "Unpair"))
        assert self.cluster.names("remotes") == []

    def tour(self, prefix, width, check=lambda: None):
        self.page.resize(width, 900)
        for place in [[section] for section in PAGES] + DETAILS:
            self.go(*place)
            self.await_data()
            assert self.page.run("return document.documentElement.scrollWidth") <= width, place
            check()
            self.picture(" ".join([prefix, *place]))
        self.page.resize(1360, 900)

    def case_a_viewer_has_no_action_and_every_page_fits_a_phone(self):
        def check():
            assert set(self.page.texts("main button")) <= {"Sign out", "Copy", "Refresh", "Older"}

        self.sign_in(self.cluster.cli("token create phone --role viewer"), "viewer")
        self.tour("phone", 380, check)

    def case_a_project_sees_only_its_own(self):
        self.cluster.api("POST", "projects", {"name": "acme", "quota_bytes": 5 << 30})
        self.sign_in(self.cluster.cli("token create tenant --role operator --project acme"), "operator")
        self.go("volumes")
        self.open("Create volume")
        self.page.see("dialog [name=name]:focus")
        self.page.press(f"data{TAB}1{ENTER}")
        self.await_success()
        wait("only its volume", lambda: self.page.texts("td[data-label=Name]") == ["acme.data"])
        self.submit(("acme.data", "Resize"), size="4")
        self.see_error("quota")
        charged_bytes = self.cluster.query("project show acme")["charged_bytes"]
        self.cluster.api("PATCH", "projects/acme", {"quota_bytes": charged_bytes + (2 << 30)})
        assert not self.page.texts('nav a[href="#nodes"]')
        for place in [["volumes", "acme.data"], *([it] for it in reversed(PAGES) if it != "nodes")]:
            self.go(*place)
            self.await_data()
            assert "vm/" not in self.page.texts("main")[0], place
        self.page.see(named("Quota left"), "2 GiB")
        self.picture("page overview project")
        self.cluster.api("DELETE", "groups/acme.data")
        self.become("admin")

    def case_a_project_clones_a_template(self):
        self.go("groups", "vm")
        self.perform(("vm@first", "Protect from deletion"))
        self.perform(("vm@first", "Offer as template"), ["read all its data"])
        self.page.see("tr", "vm@first", "protected", "template")
        self.picture("page group with a template")
        self.cluster.api("POST", "projects", {"name": "lab"})
        self.sign_in(self.cluster.cli("token create lab --role operator --project lab"), "operator")
        self.go("volumes")
        self.perform("Clone vm@first", name="lab.boot")
        self.page.see("tr", "lab.boot", "1.5 GiB")
        self.picture("page volumes with a template")
        self.cluster.api("DELETE", "groups/lab.boot")
        self.become("admin")
        self.go("groups", "vm")
        self.perform(("vm@first", "Withdraw template"))
        self.perform(("vm@first", "Allow deletion"))
        snapshot = self.cluster.api("GET", "snapshots/vm@first")
        assert not snapshot.get("template") and not snapshot.get("protected")

    def case_themes(self):
        for theme in ["light", "dark"]:
            self.page.fill(named("Theme"), theme)
            red = re.search(r"\d+", self.page.run("return getComputedStyle(document.body).backgroundColor"))
            assert (int(red[0]) > 128) == (theme == "light")

    def case_add_replace_and_drain_disks(self):
        first, second = (str(self.cluster.directory / name) for name in ["first.disk", "second.disk"])
        self.page.fill(named("Theme"), "light")
        self.go("nodes")
        self.submit(("node b", "Add disk"), path=first)
        self.see_error("Cannot add")
        Path(first).write_bytes(random.randbytes(1 << 20))
        os.truncate(first, 4 << 30)
        self.submit(("node b", "Add disk"), path=first, erase=True)
        self.page.see("dialog:only-of-type .notice.bad", "first.disk")
        assert "first.disk" not in self.device_states()
        self.page.fill("dialog [name=confirmation]", "b")
        self.picture("dialog erase")
        self.page.click("dialog .primary")
        self.await_success()
        assert self.device_states()["first.disk"] == "active"
        self.perform((first, "Drain"))
        self.page.see(".device", "first.disk", "drained")
        self.picture("page nodes drained disk")
        self.perform((first, "Remove from the list"))
        assert "first.disk" not in self.device_states()
        self.perform(
            (str(self.cluster.directory / "b.disk"), "Replace"), ["stay online"], path=second, size="4"
        )
        wait("the old device leaves the list", lambda: "b.disk" not in self.device_states())
        assert self.device_states()["second.disk"] == "active"
        self.cluster.io(1, "read -P 4 0 64k")

    def case_maintenance_with_a_lost_disk(self):
        spare = self.cluster.directory / "spare.disk"
        loose = self.cluster.directory / "loose.disk"
        for path in [spare, loose]:
            self.cluster.api("POST", "devices", {"node": "c", "path": str(path), "size_bytes": 1 << 30})
        self.cluster.await_health()
        with self.cluster.writer("c"):
            wait("the host", lambda: self.cluster.api("GET", "nodes/c/sole-paths")["paths"])
            self.perform(("node c", "Start maintenance"), ["lose their only path", "t1"], accepted=True)
        node = self.cluster.api("GET", "nodes/c")
        assert node["maintenance_until_ms"] and node["owned_groups"] == 0
        self.cluster.control("stop", "c")
        spare.unlink()
        unplugged = loose.rename(loose.with_suffix(".unplugged"))
        self.cluster.control("start", "c")
        self.page.see(".device", "loose.disk", "unavailable")
        returned = unplugged.rename(loose.with_name("returned.disk"))
        self.perform((str(loose), "Reopen"), path=str(returned))
        self.page.see(".device", "returned.disk", "active")
        self.submit((str(spare), "Reopen"))
        self.see_error("Cannot")
        self.page.see(".finding", "device_missing", "ashlar device replace")
        self.picture("page nodes missing disk")
        self.perform((str(spare), "Abandon"), ["No data"], confirmation="c")
        assert "spare.disk" not in self.device_states()
        self.perform(("node c", "End maintenance"))
        assert not self.cluster.api("GET", "nodes/c").get("maintenance_until_ms")

    def case_a_drain_shows_its_plan_first(self):
        self.cluster.api("DELETE", "groups/db")
        self.cluster.await_health()
        node = max(self.cluster.query("group show vm")["replica_nodes"])
        self.open((f"node {node}", "Drain"))
        self.page.see("dialog td[data-label=From]", node)
        self.picture("dialog drain node")
        assert not self.cluster.query(f"node show {node}")["draining"]
        self.page.click("dialog .primary")
        self.await_success()
        self.page.see(named(f"Node {node}"), "draining", "0 replicas")
        self.perform((f"node {node}", "End drain"))
        assert not self.cluster.query(f"node show {node}")["draining"]

    def case_remove_a_host_and_a_target(self):
        self.go("targets", "t1")
        self.perform("Deny h1")
        assert self.cluster.api("GET", "targets/t1")["hosts"] == []
        self.perform("Delete t1", [DESTROYS, "lose vm/boot"], confirmation="t1")
        self.perform(("host h1", "Remove"), [DESTROYS])
        assert self.cluster.names("targets") + self.cluster.names("hosts") == []

    def case_a_killed_node_shows_its_last_known_values(self):
        self.go("nodes")
        self.cluster.await_health()
        self.page.see("#health", "ok")
        self.cluster.control("kill", "c")
        self.page.see(named("Node c"), "unreachable", "as of", "ago")
        self.picture("page nodes one down")
        self.go("overview")
        self.page.see(named("Health"), "Degraded", "2 of 3 nodes up")
        self.page.see(".finding", "Node c", "Remedy")
        self.page.see(named("Usable free space"), "with all nodes, as of")
        self.page.see(named("Raw capacity used"), "iB of", "as of")
        self.page.see(named("Host I/O"), "c is unknown")
        self.page.see(named("IOPS") + " .write", "unknown")

    def case_sign_in_without_a_quorum(self):
        self.cluster.control("kill", "b")
        self.page.see(".finding code", "quorum")
        self.become("operator")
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
        cases.picture(name)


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
